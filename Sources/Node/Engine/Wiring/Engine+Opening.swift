import CRDT
import Gossip

/// Starting a durable node from its data directory.
extension Engine {
    /// Recovers a durable node from its data directory, or creates a new node if that is empty. `settings.replica` and
    /// `epoch` come from the directory. `progress` periodically receives the bytes read and the total. Both clocks
    /// are read together, because the node derives all later wall times from their difference. `now` is read again at the end.
    ///
    /// The node sends nothing, not even a datagram, until the first segment of this start is on the disk. The first
    /// `tick` requests that write.
    package static func open(
        _ settings: NodeSettings, _ declarations: Declarations, _ directory: inout some DataDirectory,
        _ opening: DataOpening, wallMilliseconds: @autoclosure () -> UInt64,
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
        (kernel.settings.replica, kernel.settings.epoch) = (node, epoch)
        _ = kernel.cluster.assume(
            Cluster.Settings(kernel.settings, affiliation, nonce: kernel.rng.next(), remembered: remembered), now: now,
            rng: SeededRandom(seed: kernel.rng.next()))
        kernel.wal = wal
        kernel.conditions.isProvisional = affiliation.isProvisional
        if kernel.admission == .founding { joining.listenForMembers(now: now, kernel) }
        store.noteOpened(as: kernel.admission)
        // The node has forgotten which members it had reached before it stopped.
        if case .copying = kernel.admission {
            kernel.conditions.historySources = Set(
                remembered.filter { $0.isDurable && $0.replica != node }.map(\.replica))
        }
        let hasPeers = remembered.contains { $0.replica != node }
        let awayMs = kernel.cluster.stampMs(now) - kernel.cluster.hybrid.last >> 16
        let wasLongAway = hasPeers && awayMs > Staleness.longAbsenceMs
        staleness.beginSearch(hasPeers: hasPeers, wasLongAway: wasLongAway, now: now, &kernel)
        kernel.recordSeal = kernel.settings.secrets.map { RecordSeal($0) }
        kernel.documents.leads = kernel.cluster.log.leads
        noteEverything()
        kernel.wal?.noted = kernel.cluster.log.end
        kernel.cluster.syncedDigest = kernel.cluster.log.digest
        learning.retractCopies(&kernel)
        store.beginSegment(&kernel)
    }
}
