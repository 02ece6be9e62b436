import CRDT
import Gossip

extension Engine {
    /// How a data directory is opened.
    package struct Opening: Sendable {
        /// The id of the log, where the directory has none yet or must not go on under the one it has.
        package var freshReplica: ReplicaID
        /// The directory is a restored or copied one: its log is closed, and a new one begun.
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

    /// Indexes an entry that was read from the disk, and lets it act unless it is in the state already.
    package mutating func readAgain(_ position: Int) {
        index.drop(held: cluster.log.start, remembered: cluster.log.remembered)
        guard isInSnapshot(position) else { return reapply(position) }
        let stamp = cluster.log.stamp(at: position)
        let (kind, body) = head(of: position)
        if EventKind(kind) != nil { indexOnly(position, body, at: stamp) }
        if index.end == position { index.skip() }
    }

    /// Does once more what `reset` did, up to the entries that were kept.
    package mutating func restoreReset(
        _ replica: ReplicaID, known: VersionVector, remembered: [Member], now: Instant
    ) {
        let last = cluster.hybrid.last
        (settings.replica, settings.epoch) = (replica, 1)
        cluster = Cluster(
            settings, nonce: dice.next(), remembered: remembered,
            wallMs: cluster.clock.milliseconds(monotonicMs: now.milliseconds), now: now, dice: Dice(seed: dice.next()))
        cluster.observe(last)
        forgetState()
        snapshotVector = nil
        beginRejoin([], known: known, now: now)
    }

    /// Takes over the end of a peer's snapshot, of which these parts came before.
    package mutating func restoreAdoption(_ parts: [Part], _ heads: Heads) throws(DecodeError) {
        for part in parts { try merge(part.part, part.bytes.span.bytes, latest: .max) }
        try cluster.restoreAdoption(heads)
        snapshotVector = snapshotVector ?? VersionVector()
        snapshotVector?.merge(heads.heads)
    }

    /// Takes part from here on, under this id and epoch.
    package mutating func begin(
        _ journal: Journal, replica: ReplicaID, epoch: UInt64, remembered: [Member], now: Instant
    ) {
        if replica != cluster.log.me { cluster.beginLog(replica) }
        (settings.replica, settings.epoch) = (replica, epoch)
        _ = cluster.assume(
            Cluster.Settings(settings, nonce: dice.next(), remembered: remembered), now: now,
            dice: Dice(seed: dice.next()))
        self.journal = journal
        recordSeal = settings.secrets.map { RecordSeal($0) }
        noteEverything()
        startHead = ownHead
        self.journal?.noted = cluster.log.end
        self.journal?.notedCollected = cluster.replication.collectedChanges
        self.journal?.notedMembers = cluster.memberChanges
        cluster.syncedDigest = cluster.log.digest
        retractCopies()
        if let snapshotVector, cluster.log.hasRead(snapshotVector) { self.snapshotVector = nil }
        beginSegment()
    }
}
