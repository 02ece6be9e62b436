import CRDT

extension ReplicatedLog {
    /// Appends the running hash at each entry of a vector, in the vector's order.
    func encodeHashes(of vector: VersionVector, into out: inout [UInt8]) {
        for entry in vector.entries {
            let known = knownSlot(of: entry.replica).flatMap { hash(of: $0, at: entry.sequence) }
            out.append(littleEndian: known ?? RunningHash.unknown)
        }
    }

    /// Whether the state may lack the effects of some entries.
    var hasHoles: Bool {
        logs.contains { $0.hash == RunningHash.unknown } || ended.values.contains { $0.hash == RunningHash.unknown }
    }

    /// Marks a log as forked: two processes wrote different entries under the same sequence numbers. A timestamp then
    /// no longer shows which of its writes a node has applied, so its time is reset to zero, and CRDT merges keep all
    /// of its writes.
    mutating func markForked(_ slot: Int) {
        (logs[slot].hash, logs[slot].time) = (RunningHash.forked, 0)
        updateVector(slot)
    }
}

/// Detects forked logs by comparing running hashes with peers.
///
/// A log is *forked* if two processes wrote different entries under the same sequence numbers. A node starts a new log
/// whenever it restarts, so only cloning a running process can cause this.
extension Replication {
    /// Compares the running hashes of a peer's logs with the local ones, to detect forked logs and lost entries.
    mutating func checkHashes(
        _ vector: VersionVector, _ hashes: [UInt64], of i: Int, now: Instant, into effects: inout [Effect]
    ) {
        for (entry, theirs) in zip(vector.entries, hashes) {
            guard let slot = log.knownSlot(of: entry.replica), log.hash(of: slot) != RunningHash.forked else {
                continue
            }
            let head = log.head(of: slot)
            let mine = log.hash(of: slot, at: entry.sequence) ?? RunningHash.unknown
            let differs = RunningHash.isIntact(mine) && RunningHash.isIntact(theirs) && mine != theirs
            if differs || theirs == RunningHash.forked && head > 0 || slot == log.mine && entry.sequence > head {
                fork(slot, seenAt: i, into: &effects)
            } else if log.hash(of: slot) == RunningHash.unknown, RunningHash.isIntact(theirs), entry.sequence >= head {
                // This node has lost entries that the peer's state includes, so request a snapshot.
                links[i].stateDue = links[i].stateDue ?? now
            }
        }
    }

    /// Requests a snapshot, at most once per link, if this node may have lost the entry that declared a log ended. The
    /// symptom is that it has lost some entries, and still lists a log that the peer's full vector omits. Only a
    /// snapshot can make up for a lost entry, so the two nodes' digests would otherwise differ forever.
    mutating func checkHoles(_ vector: VersionVector, of i: Int, now: Instant) {
        guard !links[i].didRequestStateForHoles, log.hasHoles, log.hasRead(vector),
            log.vector.entries.contains(where: { $0.replica != log.me && vector[$0.replica] == 0 })
        else { return }
        (links[i].didRequestStateForHoles, links[i].stateDue) = (true, links[i].stateDue ?? now)
    }

    mutating func fork(_ slot: Int, seenAt i: Int, into effects: inout [Effect]) {
        let replica = log.replica(in: slot)
        counters.forks += 1
        log.markForked(slot)
        effects.append(
            .log(
                .error,
                "log \(replica) differs from the copy at peer \(links[i].peer): a running process was cloned; documents "
                    + "are merged, but nodes may list different events of this log"))
        effects.append(.forked(replica))
    }
}
