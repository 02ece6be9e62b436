import CRDT

/// Rebuilds the logs from a disk before the node takes part, and changes this node's id.
extension Cluster {
    /// The result of `restore` for one entry.
    public enum Restored: Equatable, Sendable {
        /// The entry is in the log at this position.
        case at(Int)
        /// The entry was in the log already, or its log has been retired since.
        case known
        /// The entry is in the log at this position, but entries before it are missing.
        case afterHole(Int)
    }

    /// Takes over the heads of a snapshot on the disk. Entries from the floors on may follow. If the disk has holes,
    /// the entries before a hole may follow too, so the floors are not applied. Throws if the snapshot names too many
    /// logs.
    public mutating func restore(_ heads: Heads, hasHoles: Bool) throws(DecodeError) {
        for (entry, floor) in zip(heads.heads.entries, heads.floors) where !hasHoles {
            replication.log.skip(slot: try replication.slot(ofPeers: entry.replica), to: floor.floor, hash: floor.hash)
        }
        for ended in heads.retired {
            replication.log.retire(ended.replica, last: ended.last, by: ended.by)
            if replication.log.knownSlot(of: ended.replica) == nil {
                replication.log.retirements[ended.replica]?.hash = ended.hash
            }
        }
        replication.collect(heads.collected)
    }

    /// Appends an entry read from the disk, with its bytes unchanged. `state` is the vector of the snapshot that was
    /// read before, for entries that are in that snapshot; nil for later entries.
    ///
    /// Entries of logs that the snapshot does not name are skipped, because those logs had been retired. Throws if the
    /// entry is malformed.
    public mutating func restore(
        _ replica: ReplicaID, _ sequence: UInt64, _ entry: RawSpan, state: VersionVector?
    ) throws(DecodeError) -> Restored {
        guard VersionVector.sequences.contains(sequence) else { throw .badValue(field: "sequence") }
        if let state, sequence > state[replica] { return .known }
        let header = try LogEntry(entry)
        let slot = try replication.slot(ofPeers: replica)
        guard sequence > replication.log.head(of: slot) else { return .known }
        let isHole = sequence > replication.log.head(of: slot) + 1
        if isHole { replication.log.skip(slot: slot, to: sequence, hash: ReplicatedLog.unknownHash) }
        replication.log.makeRoom()
        let position = replication.log.append(slot: slot, time: header.time, entry: entry)
        hybrid.observe(header.time)
        if header.kind != .survey { replication.survey.lastWrite = max(replication.survey.lastWrite, header.time) }
        if header.kind == .retirement, state == nil {
            let by = VersionVector.Entry(replica: replica, sequence: sequence)
            replication.noteRetirement(entry.extracting(header.body), by: by)
            replication.adoptRetirements()
        }
        return isHole ? .afterHole(position) : .at(position)
    }

    /// Ends the reading of entries that are in a snapshot, and skips those that are missing. Returns whether none was
    /// missing and all running hashes match.
    public mutating func endState(_ heads: VersionVector, hashes: [UInt64]) -> Bool {
        var isWhole = true
        for (entry, hash) in zip(heads.entries, hashes) {
            guard let slot = log.knownSlot(of: entry.replica) else { continue }
            if log.head(of: slot) < entry.sequence {
                isWhole = false
                replication.log.skip(slot: slot, to: entry.sequence + 1, hash: hash)
            } else if log.hash(of: slot) != hash {
                isWhole = false
            }
        }
        return isWhole
    }

    /// Applies the heads of a snapshot that came from a peer, as the disk recorded them.
    public mutating func restoreAdoption(_ heads: Heads) throws(DecodeError) {
        try replication.adopt(heads)
    }

    /// Restores the vector of what was collected (`Replication.collected`).
    public mutating func restoreCollected(_ vector: VersionVector) { replication.collect(vector) }

    /// Whether this node has lost entries that other nodes may have.
    public var isLossy: Bool { replication.log.isLossy }

    /// Sets whether this node has lost entries, and whether it serves nobody until it has read them from a peer.
    public mutating func setLossy(_ isLossy: Bool, isWaiting: Bool) {
        replication.log.isLossy = isLossy
        replication.waitsForLost = isWaiting
    }

    /// Whether no known member can have the entries that this node has lost.
    public var isBestCopy: Bool {
        replication.isBestCopy(
            among: membership.others.known, wantedNeighbours: Mesh.choices(members: membership.presentCount))
    }

    /// Sets whether this node reads entries of peers. It must not while the disk takes none.
    public mutating func setReading(_ isReading: Bool) { replication.isReading = isReading }

    /// Starts a new log for this node under a new id. The old one becomes a log like any other.
    public mutating func beginLog(_ replica: ReplicaID) { replication.log.beginLog(replica) }

    /// Takes part under a new identity. Forgets all members but `settings.remembered`, and all links. Returns the links
    /// that the caller must close.
    public mutating func assume(_ settings: Settings, now: Instant, dice: Dice) -> [LinkID] {
        let links = mesh.linkIDs
        for link in replication.links.map(\.id) {
            var effects: [Replication.Effect] = []
            var out: [UInt8] = []
            replication.linkDown(
                link, clockMs: clock.milliseconds(monotonicMs: now.milliseconds), now: now, into: &effects, &out)
        }
        let old = membership.me.replica
        (membership, mesh) = Self.membershipAndMesh(of: settings, now: now, dice: dice)
        replication.setRelaying(false)
        outbox = Outbox()
        notices.begin(as: membership.me, inPlaceOf: old)
        membershipWake = now
        return links
    }
}

extension ReplicatedLog {
    /// Replaces the running hash of a log with missing entries. No complete log has this hash.
    static let unknownHash: UInt64 = 0x6d69_7373_696e_6700
}
