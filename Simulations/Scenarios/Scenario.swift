import Gossip

/// A simulated test case: the options of a cluster, a sequence of faults and requests, and the invariant that must
/// hold. To add one, implement this protocol and list the type in `Scenarios.groups`.
protocol Scenario: Sendable {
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
    /// The command that repeats a run, without its seed.
    var command: String { get }
    /// Chooses the options of the cluster.
    func options(_ rng: inout SeededRandom) -> Options
    /// Runs the scenario. The harness checks the safety invariants, such as `DeliveryInvariants`, throughout.
    func run(_ cluster: Cluster) throws(Violation)
}

extension Scenario {
    static var isLong: Bool { false }
    mutating func prepare(seed: UInt64, keep: Plan?) {}
    var plan: Plan? { nil }
    var command: String { "swift run -c release simulate run \(Self.name)" }
}

/// The registry of all scenarios.
enum Scenarios {
    /// The scenarios of one subject, as `simulate list` shows them.
    struct Group {
        let title: String
        let scenarios: [any Scenario.Type]

        init(_ title: String, _ scenarios: [any Scenario.Type]) { (self.title, self.scenarios) = (title, scenarios) }
    }

    static let groups: [Group] = [
        Group(
            "Partitions: signals, manifests and chats",
            [
                DivergeAndAgree.self, PartitionAndHeal.self, OneWayCut.self, BridgePartition.self,
                FieldOnBothSides.self, RoleOfRemoved.self, RetiredAndChatting.self, TurnOnBothSides.self,
                PassedTurn.self, ValuesMerge.self, SameIDAtTwoPeers.self, LearningSwarm.self, CrashedSpeaker.self,
                SpeakerBeyondTheCut.self, OneIDTwoChats.self, RankingsThroughMerges.self,
            ]),
        Group(
            "Random fault schedules",
            [
                RandomRun.self, RandomWorkflows.self, RandomBlobs.self, RandomKeys.self,
                RandomJournal.self, RandomSwarm.self, RandomLiveTopics.self,
                SagasOnBothSides.self,
            ]),
        Group(
            "Membership and gossip",
            [
                TwoPeers.self, LonePeer.self, ManyPeers.self, LossyLAN.self, LostSeed.self, LateJoiner.self,
                QuietNewcomer.self, GracefulLeave.self, LeaveWithBacklog.self, BackloggedPeer.self, RosterChanges.self,
                RosterOfNewcomers.self, JoinAtTheCut.self, CopiesAtTheCut.self,
                RemovedByMinority.self, RemovedByBothHalves.self, ReturnAfterForce.self,
            ]),
        Group(
            "Founding, joining and replacing",
            [
                FoundingBySize.self, FoundingAtTheCut.self, LastMemberLost.self, ClustersStayApart.self, LossOfAll.self,
                EmptyNodeWaits.self, FirstNodeEmpty.self, ReplacedInTurn.self, SourceGoesDown.self,
                RestartsWhileJoining.self, StartWithoutDisk.self, ReturningVoter.self, CopyingOnBothSides.self,
            ]),
        Group(
            "Health",
            [
                InboundBlackHole.self, OutboundBlackHole.self, BlockedLinks.self, BlackHoleEverywhere.self,
                SlowNode.self, AllNodesSlow.self,
            ]),
        Group(
            "Crashes and restarts",
            [
                CrashRestart.self, RollingRestart.self, RestartOfAll.self, Restarts.self, HastyRestarts.self,
                ManyRestarts.self, ManyRestartsByDefault.self, CrashLoop.self, SafeMode.self, SafeModeBesidePeers.self,
                StoppedProcess.self,
                SuspendedMachine.self, StoppedWhileWaiting.self,
            ]),
        Group("Upgrades", [UpgradeUnderFaults.self, UpgradeRace.self, OutdatedNodes.self, BackupsAcrossUpgrade.self]),
        Group(
            "Clocks",
            [ClockSkew.self, BrokenClock.self, CorrectedClocks.self, FutureStamps.self]),
        Group(
            "Disks and backups",
            [
                PowerLoss.self, FullDisk.self, StuckDisk.self, BitRot.self, BitRotAlone.self, SetBack.self,
                LostWrite.self, OldBackup.self, DamagedHistory.self, HoleInRetiredLog.self,
            ]),
        Group(
            "Long absences and merges",
            [
                LongAbsence.self, LoneMajority.self, ReplacedWriter.self, LateDisk.self, RetiredWhileAway.self,
                DistantReturn.self, DistantCopy.self, BatchCatchUp.self, MergedDocuments.self, MergedRemoval.self,
                RelayedDeletion.self, MergedSignals.self, MergedCopies.self, MergedHistory.self, MergedDates.self,
                LateWrite.self, CopyOnAbsentDisk.self,
            ]),
        Group(
            "Subscriptions and cursors",
            [
                HoppingClients.self, ResumeAtNewcomer.self, ForgottenHolder.self, StaleReports.self,
                CursorAfterRestore.self, CursorThroughAbsence.self, CursorOfAbsentMember.self, FirstLogLost.self,
            ]),
        Group(
            "Queue groups and mailboxes",
            [
                GroupBacklog.self, GroupRetries.self, DelayThroughRestarts.self, GroupTakeover.self, GroupCatchUp.self,
                ConsumerInOldEpoch.self,
                ConsumerInSameEpoch.self, SoormaCopies.self, MailboxOrder.self, MailboxReceivers.self,
                MailboxHandover.self, MailBelowFloor.self,
            ]),
        Group(
            "Retention and the archive",
            [
                PinnedBacklog.self, DurablePinnedBacklog.self, SpilledBacklog.self, RetentionPowerCuts.self,
                ArchiveRepair.self, ErasedEverywhere.self, BacklogWithoutArchive.self, BacklogWithoutHistory.self,
                LateGroup.self, LateGroupTakeover.self, LateGroupConsumer.self, ArchivedWait.self, ReusedEventID.self,
                WaitWithoutArchive.self, EvictedOriginal.self, LateGroupOfEndedLog.self, LateGroupOfLeaver.self,
            ]),
        Group(
            "Blobs",
            [
                BlobOfWipedNode.self, BlobsOnBothSides.self, BlobsReplacedInTurn.self, BlobRepair.self,
                BlobsInHistory.self, BlobGrace.self, BlobOfLeaver.self,
            ]),
        Group(
            "Tasks, leases and coordinators",
            [
                KeysThroughRestarts.self, IDsThroughRestarts.self, StrictKeys.self,
                TaskOnBothSides.self, RenewedLeases.self, LapsedStrictLease.self, StrandedProposal.self,
                StrictTwins.self,
                RenewedAndClaimed.self, IdleAuction.self, RestartedCoordinator.self, StuckCoordinator.self,
                CutOffCoordinator.self, FullCoordinator.self, StrictAtTheCut.self, ClonedResults.self,
                ClonedGrants.self, ReusedTaskID.self, CountersThroughRestarts.self, StrictThroughCrashes.self,
                PendingHandshake.self,
            ]),
        Group(
            "Workflows, schedules and votes",
            [
                UndoOnOneSide.self, EndingAfterShortFaults.self, OutputAfterShortPartition.self,
                ApprovalOfOtherQuestion.self,
                JournalWithoutFaults.self, JournalFailover.self, JournalOnBothSides.self, JournalUnderFaults.self,
                StrictRestart.self,
                ExecutionsUnderFaults.self, IdleSideEnding.self, StepAfterConflict.self,
                StrandedStep.self, IdleSideCancellation.self, LateResult.self, IdleSideTimeouts.self,
                IdleSideChildren.self, IdleSideParents.self, IdleSideClaims.self, IdleSideEvent.self, IdleSideVote.self,
                FinishedWhileOff.self, FinishedAtTheLimit.self, DeletedSchedule.self, OverlappingRuns.self,
                PausedSchedule.self, ChangedSchedule.self, ScheduleChangedOnIdleSide.self,
            ]),
        Group(
            "Credits and budgets",
            [
                CreditShares.self, ShareOfALeaver.self, WaitingShare.self, ClonedShare.self, ClonedReward.self,
                LostSpending.self, BudgetChanges.self, BudgetOnBothSides.self, BudgetAtTheCut.self,
                BudgetWithoutItsCreator.self, BudgetThroughRestarts.self, BudgetAtNewcomer.self,
                FirstBudgetInMinority.self, BudgetAfterRestore.self, RandomBudgets.self, ModelLimits.self,
                PaidTwice.self, InterruptedReversal.self,
            ]),
        Group(
            "Keys and tokens",
            [
                EvictedNode.self, OldKeyDropped.self, WithheldDatagrams.self, RevokedOnOneSide.self,
                RevokedDuringAbsence.self, RevokedWhileOff.self,
            ]),
    ]

    static let all: [any Scenario.Type] = groups.flatMap { $0.scenarios }

    static func named(_ name: String) -> (any Scenario.Type)? { all.first { $0.name == name } }
}
