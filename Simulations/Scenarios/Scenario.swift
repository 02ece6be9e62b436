import Gossip

/// A simulated test case: the options of a cluster, a sequence of faults and requests, and the invariant that must
/// hold. To add one, implement this protocol and list the type in `Scenarios.all`.
protocol Scenario: SendableMetatype {
    /// The name on the command line.
    static var name: String { get }
    /// The guarantee that the scenario tests, in one sentence.
    static var invariant: String { get }
    /// Whether the scenario is too slow for a sweep, and runs only when it is requested by name.
    static var isLong: Bool { get }
    init()
    /// Generates the plan from the seed, or adopts `keep`. Scripted scenarios do nothing here.
    mutating func prepare(seed: UInt64, keep: Plan?)
    /// The generated fault schedule, which can be shrunk; nil for a scripted scenario.
    var plan: Plan? { get }
    /// Chooses the options of the cluster.
    func options(_ rng: inout SeededRandom) -> Options
    /// Runs the scenario. The harness checks the safety invariants, such as `DeliveryInvariants`, throughout.
    func run(_ cluster: Cluster) throws(Violation)
}

extension Scenario {
    static var isLong: Bool { false }
    mutating func prepare(seed: UInt64, keep: Plan?) {}
    var plan: Plan? { nil }
}

/// The registry of all scenarios.
enum Scenarios {
    static let all: [any Scenario.Type] = [
        ValuesMerge.self,
        TwoPeers.self,
        LonePeer.self,
        PartitionAndHeal.self,
        OneWayCut.self,
        BridgePartition.self,
        LostSeed.self,
        CrashRestart.self,
        LeaveWithBacklog.self,
        RollingRestart.self,
        GracefulLeave.self,
        LateJoiner.self,
        QuietNewcomer.self,
        LossyLAN.self,
        ClockSkew.self,
        BrokenClock.self,
        FutureStamps.self,
        StoppedProcess.self,
        SuspendedMachine.self,
        SameIDAtTwoPeers.self,
        ManyPeers.self,
        Restarts.self,
        HastyRestarts.self,
        ManyRestarts.self,
        ManyRestartsByDefault.self,
        CrashLoop.self,
        PowerLoss.self,
        RestartOfAll.self,
        FullDisk.self,
        StuckDisk.self,
        BitRot.self,
        BitRotAlone.self,
        SetBack.self,
        ShareOfALeaver.self,
        ClonedResults.self,
        ClonedGrants.self,
        RenewedLeases.self,
        LapsedStrictLease.self,
        StrandedProposal.self,
        RenewedAndClaimed.self,
        PassedTurn.self,
        CreditShares.self,
        ClonedShare.self,
        ClonedReward.self,
        LostSpending.self,
        BudgetChanges.self,
        BudgetOnBothSides.self,
        BudgetWithoutItsCreator.self,
        BudgetThroughRestarts.self,
        ModelLimits.self,
        RevokedDuringAbsence.self,
        RevokedWhileOff.self,
        RestartedCoordinator.self,
        StuckCoordinator.self,
        CutOffCoordinator.self,
        StrictAtTheCut.self,
        HoppingClients.self,
        ResumeAtNewcomer.self,
        FieldOnBothSides.self,
        RoleOfRemoved.self,
        TurnOnBothSides.self,
        TaskOnBothSides.self,
        RetiredAndChatting.self,
        EvictedNode.self,
        KeyAmongNeighbours.self,
        WithheldDatagrams.self,
        RevokedOnOneSide.self,
        ExecutionsUnderFaults.self,
        RandomWorkflows.self, CallsUnderFaults.self,
        IdleSideEnding.self,
        StepAfterConflict.self,
        StrandedStep.self,
        IdleSideCancellation.self,
        LateResult.self,
        IdleAuction.self,
        IdleSideTimeouts.self,
        IdleSideChildren.self,
        IdleSideParents.self,
        IdleSideClaims.self,
        IdleSideEvent.self,
        IdleSideVote.self,
        RandomPartialMesh.self,
        LongAbsence.self,
        LoneMajority.self,
        WaitingShare.self,
        GroupBacklog.self,
        GroupRetries.self,
        GroupTakeover.self,
        SoormaCopies.self,
        MailboxOrder.self,
        ReplacedWriter.self,
        LateDisk.self,
        RetiredWhileAway.self,
        DistantReturn.self,
        DistantCopy.self,
        MailboxReceivers.self,
        GroupCatchUp.self,
        ConsumerInOldEpoch.self,
        ConsumerInSameEpoch.self,
        MailboxHandover.self,
        MailBelowFloor.self,
        BatchCatchUp.self,
        MergedDocuments.self,
        MergedRemoval.self,
        RelayedDeletion.self,
        MergedSignals.self,
        MergedCopies.self,
        MergedHistory.self,
        MergedDates.self,
        FinishedWhileOff.self,
        FinishedAtTheLimit.self,
        ReusedTaskID.self,
        DeletedSchedule.self,
        OverlappingRuns.self,
        LostWrite.self,
        OldBackup.self,
        RosterChanges.self,
        RosterOfStrangers.self,
        JoinAtTheCut.self,
        CopiesAtTheCut.self,
        ManyAdmissions.self,
        DamagedHistory.self,
        HoleInRetiredLog.self,
        FullCoordinator.self,
        BackloggedPeer.self,
        ForgottenHolder.self,
        StaleReports.self,
        PartialSurvey.self,
        CursorAfterRestore.self,
        PinnedBacklog.self,
        DurablePinnedBacklog.self,
        RetentionPowerCuts.self,
        ArchiveRepair.self,
        SpilledBacklog.self,
        ErasedEverywhere.self,
        RandomRun.self,
    ]

    static func named(_ name: String) -> (any Scenario.Type)? { all.first { $0.name == name } }
}
