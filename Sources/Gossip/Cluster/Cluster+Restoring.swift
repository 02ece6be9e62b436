import CRDT

/// Appends entries that come from a snapshot or from the disk, and changes this node's log or id.
extension Cluster {
    /// The result of `restore` for one entry.
    package enum Restored: Equatable, Sendable {
        /// The entry was appended at this log position.
        case at(Int)
        /// The entry had already been applied, or belongs to this node's own log.
        case known
        /// The entry was not appended, because earlier entries of its log or its dependencies are missing.
        case blocked
    }

    /// How `restore` treats missing entries.
    package enum Gaps: Sendable {
        /// An entry with a missing predecessor or dependency is not appended.
        case block
        /// Missing entries are treated as lost (`closeGap`).
        case close
    }

    /// Records how far a snapshot includes each log, after its state was merged. The caller then appends the snapshot's
    /// entries with `restore`, and finishes with `settleHistory`. Throws if the snapshot lists too many logs.
    package mutating func cover(_ heads: Heads, unserved: Set<ReplicaID> = [], now: Instant) throws(DecodeError) {
        for log in heads.logs { observe(log.tip.time, now: now) }
        try replication.cover(heads, unserved: unserved)
    }

    /// Finishes a snapshot merge: advances every log to the last entry that the snapshot includes, with placeholders
    /// for missing entries.
    package mutating func settleHistory() { replication.settleHistory() }

    /// Appends an entry with its bytes unchanged. Throws if it is malformed.
    package mutating func restore(
        _ replica: ReplicaID, _ sequence: UInt64, _ entry: RawSpan, gaps: Gaps, now: Instant
    ) throws(DecodeError) -> Restored {
        guard VersionVector.sequences.contains(sequence) else { throw .badValue(field: "sequence") }
        guard !log.hasRead(replica, sequence), replica != log.me else { return .known }
        let header = try LogEntry(entry)
        // Check dependencies even for entries whose effects are already in the state. The entry may retire another log,
        // and peers assume that a node which has such an entry also has all of the retired log.
        let lacksDependencies = !replication.hasDependencies(header, entry)
        if lacksDependencies || !log.hasRead(replica, sequence - 1) {
            guard gaps == .close else { return .blocked }
            try replication.closeGap(in: replica, through: sequence - 1)
            for cause in lacksDependencies ? header.dependencies(in: entry) : [] where cause.replica != replica {
                try replication.closeGap(in: cause.replica, through: cause.sequence)
            }
        }
        // An entry that retires a log must come after that log's last entry. The dependency that ensures this may have
        // been recorded in an entry that was lost, so advance the retired log to its end explicitly.
        if gaps == .close, header.kind == .retirement {
            let name = VersionVector.Entry(replica: replica, sequence: sequence)
            let retirement = try Retirement(entry.extracting(header.body), by: name)
            try replication.closeGap(in: retirement.log, through: retirement.last)
        }
        let slot = try replication.slot(ofPeers: replica)
        observe(header.time, now: now)
        return .at(replication.append(slot: slot, sequence: sequence, header, entry: entry))
    }

    /// Appends an entry from below its log's floor, which the sender of a snapshot has kept. Call it after `cover`.
    package mutating func restoreUnserved(_ replica: ReplicaID, _ sequence: UInt64, _ entry: RawSpan)
        throws(DecodeError)
    {
        let (header, slot) = (try LogEntry(entry), try replication.slot(ofPeers: replica))
        guard slot != log.mine, sequence < log.floor(of: slot), log.heldPosition(of: replica, sequence) == nil else {
            return
        }
        replication.log.appendUnserved(slot: slot, sequence: sequence, time: header.time, entry: entry)
    }

    /// Drops old entries according to the retention limits. Call it only after processing all appended entries.
    package mutating func applyRetention() { replication.log.applyRetention() }

    /// From now on, the log drops no entry because of its age.
    package mutating func suspendExpiry() { (mayExpire, replication.log.expiresByAge) = (false, false) }

    /// From now on, the log drops a block only in `evictOldestBlock`.
    package mutating func evictOnRequest() { replication.log.evictsOnRequest = true }

    /// Drops `log.overdueBlock`, except the held entries at these ascending positions.
    package mutating func evictOldestBlock(keeping positions: [Int]) {
        replication.log.evictOldestBlock(keeping: positions)
    }

    /// Drops entries that `evictOldestBlock` has kept.
    package mutating func release(_ positions: [Int]) { replication.log.release(positions) }

    /// Restores, after a restart, the mark that a log is forked: two processes wrote different entries under the same
    /// sequence numbers.
    package mutating func restoreFork(of replica: ReplicaID) {
        if let slot = log.knownSlot(of: replica) { replication.log.markForked(slot) }
    }

    /// Whether this node is linked to every known member.
    package var isLinkedToAll: Bool {
        membership.others.known.allSatisfy { peer in replication.links.contains { $0.peer == peer } }
    }

    /// Whether this node has learned the cluster's members from a peer, and has a link to every one of them (`Roster`).
    package var reachesRoster: Bool {
        guard !replication.links.isEmpty, !membership.me.isPending || !tableSenders.isEmpty else { return false }
        return roster.members.allSatisfy { $0.replica == replication.node || mesh.link(to: $0.replica) != nil }
    }

    /// Pauses or resumes applying entries from peers. Pause it while the disk is not accepting writes.
    package mutating func setReading(_ isReading: Bool) { replication.isReading = isReading }

    /// Lowers the limit of the entries that wait for their causes, which are applied all at once when those arrive.
    package mutating func limitWaitingEntries(toBytes bytes: Int) {
        replication.reorderBuffer.limit(toBytes: min(bytes, replication.settings.waitingBytes))
    }

    /// Replaces the size limit of the log in memory.
    package mutating func limitLog(toBytes bytes: Int) { replication.log.limit(toBytes: bytes) }

    /// Switches this node to a new log, which is created by its first write. The old log is then treated like any other
    /// node's.
    package mutating func beginLog(_ replica: ReplicaID) {
        replication.beginLog(replica)
        setLead(leadMs)
    }

    /// Rejoins the cluster under a new identity. Drops all links, and forgets all members except those listed in
    /// `settings.remembered`. Returns the links that the caller must close.
    package mutating func assume(_ settings: Settings, now: Instant, rng: SeededRandom) -> [LinkID] {
        let links = mesh.linkIDs
        for link in replication.links.map(\.id) {
            var effects: [Replication.Effect] = []
            replication.linkDown(link, into: &effects)
        }
        var kept = replaced
        // Vacant seats belong to the roster, so they must not reach a new generation of the cluster.
        if settings.remembered.isEmpty { kept.forgetVacancies() }
        (membership, mesh) = Self.membershipAndMesh(of: settings, now: now, rng: rng)
        replaced = kept
        replication.node = settings.me.replica
        replication.log.expiresByAge = false
        setLead(leadMs)
        (tableSenders, cofounders) = ([], [])
        membershipWake = now
        memberChanges += 1
        return links
    }
}
