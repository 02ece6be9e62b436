import Gossip

/// A story: the weather, step by step, and what is promised to hold in it.
protocol Scenario: SendableMetatype {
    /// What to type.
    static var name: String { get }
    /// What holds, in one sentence.
    static var promise: String { get }
    /// Too long for every sweep: played when it is asked for by name.
    static var isLong: Bool { get }
    init()
    /// Draws from the seed what is decided before the world begins, or takes `keep` for it; most stories draw nothing.
    mutating func prepare(seed: UInt64, keep: Plan?)
    /// The weather, where it is drawn and can be made smaller; nil for a story told by hand.
    var plan: Plan? { get }
    /// The world it plays in; may draw from the seed.
    func options(_ dice: inout Dice) -> Options
    /// The story. Safety is checked all the while by `Always`.
    func run(_ cluster: Cluster) throws(Violation)
}

extension Scenario {
    static var isLong: Bool { false }
    mutating func prepare(seed: UInt64, keep: Plan?) {}
    var plan: Plan? { nil }
}

/// Every story there is.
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
        FullHands.self,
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
        ThrownOut.self,
        KeyAmongNeighbours.self,
        WithheldDatagrams.self,
        RevokedOnOneSide.self,
        ExecutionsInWeather.self,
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
        NeighboursInWeather.self,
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
        Storm.self,
    ]

    static func named(_ name: String) -> (any Scenario.Type)? { all.first { $0.name == name } }
}
