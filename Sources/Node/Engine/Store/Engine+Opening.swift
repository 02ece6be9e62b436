import CRDT
import Gossip

extension Engine {
    /// How a data directory is opened.
    package struct Opening: Sendable {
        /// The id of this start's log. It is also the node's id if the directory is new, restored or damaged.
        package var freshReplica: ReplicaID
        /// The directory is a restored or copied one: it belongs to a new node.
        package var renewsReplica = false
        /// Go on although something is damaged that no known peer could have.
        package var acceptsLoss = false
        /// What to type to go on like that, for the error that says so.
        package var commandToAcceptLoss = "hypha serve --data DIR --accept-loss"

        /// Opens under this id, if the directory has none yet.
        package init(freshReplica: ReplicaID) { self.freshReplica = freshReplica }
    }

    /// A durable node from what its data directory holds; an empty one makes a new node. `settings.replica` and `epoch`
    /// come from the directory. `progress` is told now and then how many bytes of how many were read; `now` is asked again
    /// when all is read.
    ///
    /// Nothing leaves the node, not even a datagram, before the first segment of this start is on the disk: its first
    /// `tick` asks for that.
    package static func open(
        _ settings: NodeSettings, _ declarations: Declarations, _ directory: inout some DataDirectory,
        _ opening: Opening, wallMilliseconds: UInt64,
        now: @autoclosure () -> Instant, dice: Dice, progress: (_ done: UInt64, _ of: UInt64) -> Void
    ) throws(StoreError) -> Engine {
        var recovery = try Recovery(
            settings, declarations, &directory, opening, wallMs: wallMilliseconds, now: now(), dice: dice)
        try recovery.read(&directory, progress)
        try recovery.finish(&directory, opening, now: now())
        return recovery.takeEngine()
    }

    // MARK: - What recovery does to a node

    /// A durable node before anything was read.
    package init(durable settings: NodeSettings, _ declarations: Declarations, wallMs: UInt64, now: Instant, dice: Dice)
    {
        var settings = settings
        settings.isDurable = true
        self.init(settings, declarations, wallMilliseconds: wallMs, now: now, dice: dice)
    }

    /// Takes part from here on as this node, with a new log.
    mutating func begin(
        _ journal: Journal, node: ReplicaID, epoch: UInt64, remembered: [Member], now: Instant
    ) {
        (settings.replica, settings.epoch) = (node, epoch)
        _ = cluster.assume(
            Cluster.Settings(settings, nonce: dice.next(), remembered: remembered), now: now,
            dice: Dice(seed: dice.next()))
        self.journal = journal
        let hasPeers = remembered.contains { $0.replica != node }
        let awayMs = cluster.stampMs(now) - cluster.hybrid.last >> 16
        let wasLongAway = hasPeers && awayMs > Staleness.longAbsenceMs
        staleness = Staleness(
            until: now.advanced(milliseconds: settlingMs), isStale: hasPeers, refusesReads: wasLongAway,
            wasLongAway: wasLongAway)
        store.recordSeal = settings.secrets.map { RecordSeal($0) }
        documents.leads = cluster.log.leads
        noteEverything()
        self.journal?.noted = cluster.log.end
        cluster.syncedDigest = cluster.log.digest
        cluster.syncedRoster = cluster.rosterHash()
        retractCopies()
        beginSegment()
    }
}
