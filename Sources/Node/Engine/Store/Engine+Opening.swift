import CRDT
import Gossip

/// Starting a durable node from its data directory.
extension Engine {
    /// Options for opening a data directory.
    package struct Opening: Sendable {
        /// Where the data in the directory come from.
        package enum Source: Sendable {
            /// This node has written them.
            case own
            /// A backup or a copy. The node takes a new id, and joins its cluster.
            case restored
            /// Like `restored`, but the node founds a new generation of the cluster, because all members are lost.
            case newCluster
        }

        /// The id of this start's log. It is also the node's id if the directory is new, restored or damaged.
        package var freshReplica: ReplicaID
        package var source = Source.own
        /// The version of the last `Effect.requireVersion` for this directory.
        package var requiredVersion = ClusterVersion.first
        /// Continue even if data is damaged and no known peer could have it.
        package var acceptsLoss = false
        /// The command that sets `acceptsLoss`, for error messages.
        package var commandToAcceptLoss = "hypha serve --data DIR --accept-loss"

        package init(freshReplica: ReplicaID) { self.freshReplica = freshReplica }
    }

    /// Recovers a durable node from its data directory, or creates a new node if that is empty. `settings.replica` and
    /// `epoch` come from the directory. `progress` periodically receives the bytes read and the total. Both clocks
    /// are read together, because the node derives all later wall times from their difference. `now` is read again at the end.
    ///
    /// The node sends nothing, not even a datagram, until the first segment of this start is on the disk. The first
    /// `tick` requests that write.
    package static func open(
        _ settings: NodeSettings, _ declarations: Declarations, _ directory: inout some DataDirectory,
        _ opening: Opening, wallMilliseconds: @autoclosure () -> UInt64,
        now: @autoclosure () -> Instant, rng: SeededRandom, progress: (_ done: UInt64, _ of: UInt64) -> Void
    ) throws(StoreError) -> Engine {
        var recovery = try Recovery(
            settings, declarations, &directory, opening, wallMs: wallMilliseconds(), now: now(), rng: rng)
        try recovery.read(&directory, progress)
        try recovery.finish(&directory, opening, now: now())
        return recovery.takeEngine()
    }

    // MARK: - Recovery

    /// An empty durable node, for recovery to fill.
    package init(
        durable settings: NodeSettings, _ declarations: Declarations, wallMs: UInt64, now: Instant, rng: SeededRandom
    ) {
        var settings = settings
        settings.isDurable = true
        self.init(settings, declarations, wallMilliseconds: wallMs, now: now, rng: rng)
    }

    /// Ends recovery: the engine takes the given node id, and starts a new write-ahead log segment.
    mutating func begin(
        _ wal: WriteAheadLog, node: ReplicaID, epoch: UInt64, _ affiliation: Affiliation, remembered: [Member],
        now: Instant
    ) {
        (settings.replica, settings.epoch) = (node, epoch)
        _ = cluster.assume(
            Cluster.Settings(settings, affiliation, nonce: rng.next(), remembered: remembered), now: now,
            rng: SeededRandom(seed: rng.next()))
        self.wal = wal
        joining.isProvisional = affiliation.isProvisional
        if admission == .founding {
            let listeningMs = JoinProgress.listeningIntervals * settings.profile.announceIntervalMs
            joining.aloneAt = now.advanced(milliseconds: listeningMs)
        }
        store.syncedAdmission = admission
        // The node has forgotten which members it had reached before it stopped.
        if case .copying = admission {
            joining.sources = Set(remembered.filter { $0.isDurable && $0.replica != node }.map(\.replica))
        }
        let hasPeers = remembered.contains { $0.replica != node }
        let awayMs = cluster.stampMs(now) - cluster.hybrid.last >> 16
        let wasLongAway = hasPeers && awayMs > Staleness.longAbsenceMs
        staleness = Staleness(
            until: now.advanced(milliseconds: settlingMs), isStale: hasPeers, refusesReads: wasLongAway,
            wasLongAway: wasLongAway)
        store.recordSeal = settings.secrets.map { RecordSeal($0) }
        documents.leads = cluster.log.leads
        noteEverything()
        self.wal?.noted = cluster.log.end
        cluster.syncedDigest = cluster.log.digest
        retractCopies()
        beginSegment()
    }
}
