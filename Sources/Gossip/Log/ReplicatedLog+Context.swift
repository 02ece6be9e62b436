import CRDT

/// The causal context: for every log that ever existed, its writer and how far the state includes it. It is never
/// pruned.
///
/// Right after a snapshot is merged, the state is ahead of the stored logs. The entries in between are called
/// *history*. They are appended so that clients can read them, but must not be applied again. An entry that no peer can
/// supply leaves a *hole*, which is filled with a placeholder.
extension ReplicatedLog {
    /// The end of a log: the sequence number, time and running hash of its last entry.
    struct Tip: Equatable, Sendable {
        var sequence: UInt64
        /// The hybrid timestamp up to which the state includes every entry of the log. Normally this is the time of the
        /// last entry. It does not advance past a lost entry, because a CRDT merge treats a write that is covered by
        /// this time but missing from the state as deleted.
        var time: UInt64
        var hash: UInt64

        /// Merges two nodes' views of the end of one log. The result is marked as forked if either is, or if they have
        /// different hashes at the same sequence number.
        func joined(_ other: Tip) -> Tip {
            let last = [self, other].max { ($0.sequence, $0.hash) < ($1.sequence, $1.hash) } ?? self
            let isForked =
                hash == RunningHash.forked || other.hash == RunningHash.forked
                || sequence == other.sequence && hash != other.hash && RunningHash.isIntact(min(hash, other.hash))
            return isForked
                ? Tip(sequence: last.sequence, time: 0, hash: RunningHash.forked)
                : Tip(sequence: last.sequence, time: max(time, other.time), hash: last.hash)
        }
    }

    // MARK: - Nodes

    /// The node that wrote a log.
    package func node(of log: ReplicaID) -> ReplicaID { nodes.isEmpty ? log : nodes[log] ?? log }

    /// The logs of a node that the version vector lists.
    package func namedLogs(of node: ReplicaID) -> [ReplicaID] {
        vector.entries.map(\.replica).filter { self.node(of: $0) == node }
    }

    /// All logs of a node, in no particular order.
    package func allLogs(of node: ReplicaID) -> [ReplicaID] { [node] + nodes.filter { $0.value == node }.keys }

    /// Whether a node has written at least one log, and all of its logs have been declared ended (`Retirement`).
    package func hasEnded(node: ReplicaID) -> Bool {
        (retirements.last(of: node) > 0 || nodes.values.contains(node)) && namedLogs(of: node).isEmpty
    }

    /// Whether a log was ever declared ended (`Retirement`).
    package func isRetired(_ log: ReplicaID) -> Bool { retirements.logCount > 0 && retirements.last(of: log) > 0 }

    /// Whether a log has ended and its in-memory index was freed, so that only its last sequence number, time and hash
    /// remain.
    package func isFreed(_ log: ReplicaID) -> Bool { ended[log] != nil }
    package var hasFreedLogs: Bool { !ended.isEmpty }

    /// The ends of the freed logs, in no particular order. `time` is zero for a forked log.
    package var freedLogs: [(log: ReplicaID, sequence: UInt64, time: UInt64)] {
        ended.map { ($0.key, $0.value.sequence, $0.value.time) }
    }

    /// Decodes an `EntryKind.writer` entry, and records the log's node and clock offset.
    mutating func noteWriter(_ body: RawSpan, of log: ReplicaID, from time: UInt64) throws(DecodeError) {
        var cursor = ByteCursor(body)
        let (node, leadMs) = (try cursor.replica(body), try cursor.varint(body))
        if node != log { nodes[log] = node }
        leads.set(min(leadMs, time >> 16), of: log, from: time)
    }

    // MARK: - Holes

    /// Records that the entry with this sequence number is a placeholder for a lost entry.
    mutating func noteHole(in slot: Int, at sequence: UInt64) {
        let last = logs[slot].holes.last.flatMap { $0.upperBound + 1 == sequence ? logs[slot].holes.popLast() : nil }
        logs[slot].holes.append((last?.lowerBound ?? sequence)...sequence)
    }

    // MARK: - Snapshots

    private func tip(of slot: Int) -> Tip {
        Tip(sequence: logs[slot].head, time: logs[slot].time, hash: logs[slot].hash)
    }

    /// Describes how far the current state includes each log, and the oldest entry that is still stored of each. It is
    /// sent with a snapshot.
    package var heads: Heads {
        var found = ended.mapValues { (tip: $0, floor: $0.sequence + 1, hash: $0.hash) }
        for slot in logs.indices where logs[slot].head > 0 {
            found[logs[slot].replica] = (tip(of: slot), floor(of: slot), logs[slot].floorHash)
        }
        for (replica, tip) in covered {
            found[replica, default: (tip, 1, RunningHash.empty)].tip = found[replica]?.tip.joined(tip) ?? tip
        }
        var heads = Heads()
        (heads.leads, heads.retirements) = (leads, retirements.all)
        heads.logs = found.sorted { $0.key < $1.key }.map { replica, log in
            Heads.Log(replica: replica, node: node(of: replica), tip: log.tip, floor: log.floor, floorHash: log.hash)
        }
        return heads
    }

    /// Like `heads.context.covers(stamp)`, in constant time.
    package func hasApplied(_ stamp: HybridTimestamp) -> Bool {
        let time = knownSlot(of: stamp.replica).map { logs[$0].time } ?? ended[stamp.replica]?.time
        guard let last = covered[stamp.replica].map({ max($0.time, time ?? 0) }) ?? time else { return false }
        return stamp.time <= last
    }

    /// Whether a merged snapshot has put the effects of entries into the state that are not in the stored logs yet.
    package var lacksHistory: Bool { covered.contains { head(of: $0.key) < $0.value.sequence } }

    /// Whether an entry's effects are already in the state, because a merged snapshot included them.
    package func isHistory(_ replica: ReplicaID, _ sequence: UInt64) -> Bool {
        !covered.isEmpty && sequence <= covered[replica]?.sequence ?? 0
    }

    /// Once a log has caught up with a merged snapshot, adopts the snapshot's running hash for it. A lost entry makes
    /// the local hash unknown, and this restores it.
    mutating func repairHash(_ slot: Int) {
        if let theirs = covered[logs[slot].replica], theirs.sequence == logs[slot].head { advance(slot, to: theirs) }
    }

    /// Advances a log to the last entry that a snapshot includes, skipping any entries in between.
    mutating func advance(_ slot: Int, to theirs: Tip) {
        let (mine, joined) = (tip(of: slot), tip(of: slot).joined(theirs))
        if joined.hash == RunningHash.forked { markForked(slot) }
        if mine.sequence < joined.sequence {
            skip(slot: slot, to: joined.sequence + 1, hash: joined.hash)
        } else if logs[slot].hash != joined.hash {
            logs[slot].hash = joined.hash
            updateVector(slot)
        }
        logs[slot].time = joined.time
    }
}

extension Replication {
    /// Adopts the causal context of a snapshot whose state was merged. Each log skips the entries that the sender no
    /// longer stores. `unserved` names the logs of which the snapshot has entries below the floor. Throws if the snapshot
    /// lists too many logs.
    mutating func cover(_ heads: Heads, unserved: Set<ReplicaID> = []) throws(DecodeError) {
        for retirement in heads.retirements { log.retire(retirement) }
        for other in heads.logs where other.replica != log.me {
            let (replica, tip) = (other.replica, other.tip)
            if other.node != replica { log.nodes[replica] = other.node }
            for change in heads.leads.changes[replica] ?? [] {
                log.leads.set(change.leadMs, of: replica, from: change.from)
            }
            let joined = log.ended[replica]?.joined(tip) ?? tip
            let hasNoEntries =
                other.floor > tip.sequence && !unserved.contains(replica) || log.hasRead(replica, tip.sequence)
            if log.knownSlot(of: replica) == nil, hasNoEntries, joined.sequence == log.retirements.last(of: replica) {
                if !log.hasRead(replica, tip.sequence) { log.skipped.entries.insert(replica, 1...tip.sequence) }
                log.ended[replica] = joined
                continue
            }
            let slot = try slot(ofPeers: replica)
            if log.head(of: slot) + 1 < other.floor { skip(slot, to: other.floor, hash: other.floorHash) }
            log.covered[replica] = log.covered[replica]?.joined(tip) ?? tip
            log.repairHash(slot)
        }
        isReportDue = true
    }

    /// Finishes a snapshot merge by advancing every log to the last entry that the snapshot includes. Entries that no
    /// peer supplied are treated as lost.
    mutating func settleHistory() {
        for (replica, tip) in log.covered.sorted(by: { $0.key < $1.key }) {
            guard let slot = log.knownSlot(of: replica) else { continue }
            fillHole(slot, through: tip.sequence)
            log.advance(slot, to: tip)
            log.covered[replica] = nil
            log.free(slot)
        }
        log.covered = [:]
        isReportDue = true
    }

    /// Advances a log to `sequence`, treating the missing entries as lost.
    mutating func closeGap(in replica: ReplicaID, through sequence: UInt64) throws(DecodeError) {
        guard !log.hasRead(replica, sequence), replica != log.me, VersionVector.sequences.contains(sequence) else {
            return
        }
        fillHole(try slot(ofPeers: replica), through: sequence)
    }

    /// The longest run of lost entries that is filled with placeholders. After a longer one, the stored log restarts
    /// after the gap.
    private static let largestHole: UInt64 = 1 << 20

    /// Appends placeholders to a log up to and including `sequence`.
    private mutating func fillHole(_ slot: Int, through sequence: UInt64) {
        let head = log.head(of: slot)
        guard head < sequence else { return }
        guard sequence - head <= Self.largestHole else {
            if let tip = log.covered[log.replica(in: slot)], tip.sequence <= sequence { log.advance(slot, to: tip) }
            if log.head(of: slot) < sequence { skip(slot, to: sequence + 1, hash: RunningHash.unknown) }
            counters.lost += Int(sequence - head)
            return
        }
        var entry: [UInt8] = []
        let time = log.position(slot: slot, sequence: head).map { log.record(at: $0).time } ?? log.logs[slot].time
        LogEntry.encodeHeader(kind: .lost, time: time, dependencies: [], into: &entry)
        guard let header = try? LogEntry(entry.span.bytes) else { return }
        for number in head + 1...sequence { append(slot: slot, sequence: number, header, entry: entry.span.bytes) }
    }

    private mutating func skip(_ slot: Int, to floor: UInt64, hash: UInt64) {
        log.skip(slot: slot, to: floor, hash: hash)
        reorderBuffer.remove(slot: slot, through: floor - 1)
    }
}
