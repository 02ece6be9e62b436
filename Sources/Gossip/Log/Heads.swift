import CRDT

/// The causal context of a state: how far it has applied each log that ever existed. It is the last part of a snapshot,
/// both between peers and on disk, and takes about 60 bytes for each log.
///
/// The encoding is a list of logs followed by a list of retirements. Every list starts with a varint count.
///
/// | item | fields |
/// |---|---|
/// | log | id, node id, last sequence number (varint), timestamp and running hash at that entry, |
/// | | floor (varint), running hash just before the floor, list of leads |
/// | lead | timestamp from which it applies, clock offset in milliseconds (varint) |
/// | retirement | log id and sequence number (varint) of the retirement entry, then that entry's body |
///
/// Fields that are not varints have 8 bytes.
package struct Heads: Sendable {
    /// The state of one log in a snapshot: its writer, its last entry, and the oldest entry still stored.
    struct Log: Sendable {
        let replica: ReplicaID
        let node: ReplicaID
        let tip: ReplicatedLog.Tip
        /// The sequence number of the oldest entry that the sender still stores, and the log's running hash just before
        /// it.
        let floor: UInt64
        let floorHash: UInt64
    }

    var logs: [Log] = []
    var leads = Leads()
    var retirements: [Retirement] = []

    /// The writes that the state includes.
    package var context: CausalContext { CausalContext(logs.reduce(into: [:]) { $0[$1.replica] = $1.tip.time }) }

    /// The hybrid time of the latest of those writes.
    package var lastTime: UInt64 { logs.map(\.tip.time).max() ?? 0 }

    /// The entries that the state includes.
    package var included: VersionVector { VersionVector(logs.reduce(into: [:]) { $0[$1.replica] = $1.tip.sequence }) }

    /// The entries below the sender's floors. A merge skips those that the receiver lacks.
    package var evicted: VersionVector { VersionVector(logs.reduce(into: [:]) { $0[$1.replica] = $1.floor - 1 }) }

    /// Returns the causal context to use in a join with `other`. It omits logs that are forked: the other state may
    /// hold a different branch, whose writes this state has never applied even though their timestamps are lower.
    package func context(forJoinWith other: Heads) -> CausalContext {
        let theirs: [ReplicaID: ReplicatedLog.Tip] = other.logs.reduce(into: [:]) { $0[$1.replica] = $1.tip }
        let intact = logs.filter { theirs[$0.replica]?.joined($0.tip).hash != RunningHash.forked }
        return CausalContext(intact.reduce(into: [:]) { $0[$1.replica] = $1.tip.time })
    }

    init() {}

    /// Decodes the output of `encode`. Throws if it is malformed.
    package init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        func time(_ cursor: inout ByteCursor) throws(DecodeError) -> UInt64 {
            let time = try cursor.u64(bytes)
            guard time < HybridTimestamp.endOfTime else { throw .badValue(field: "time") }
            return time
        }
        for _ in 0..<(try cursor.count(bytes, limit: bytes.byteCount)) {
            let (replica, node, sequence) = (
                try cursor.replica(bytes), try cursor.replica(bytes), try cursor.varint(bytes)
            )
            let tip = ReplicatedLog.Tip(sequence: sequence, time: try time(&cursor), hash: try cursor.u64(bytes))
            let floor = try cursor.varint(bytes)
            guard VersionVector.sequences.contains(sequence), (1...sequence + 1).contains(floor),
                logs.last.map({ $0.replica < replica }) ?? true
            else { throw .badValue(field: "head of a log") }
            logs.append(Log(replica: replica, node: node, tip: tip, floor: floor, floorHash: try cursor.u64(bytes)))
            for _ in 0..<(try cursor.count(bytes, limit: bytes.byteCount)) {
                let from = try time(&cursor)
                leads.set(min(try cursor.varint(bytes), from >> 16), of: replica, from: from)
            }
        }
        for _ in 0..<(try cursor.count(bytes, limit: bytes.byteCount)) {
            let by = VersionVector.Entry(replica: try cursor.replica(bytes), sequence: try cursor.varint(bytes))
            retirements.append(try Retirement(&cursor, bytes, by: by))
        }
    }

    package func encode(into out: inout [UInt8]) {
        out.append(varint: UInt64(logs.count))
        for log in logs {
            out.append(replica: log.replica)
            out.append(replica: log.node)
            out.append(varint: log.tip.sequence)
            out.append(littleEndian: log.tip.time)
            out.append(littleEndian: log.tip.hash)
            out.append(varint: log.floor)
            out.append(littleEndian: log.floorHash)
            let changes = leads.changes[log.replica] ?? []
            out.append(varint: UInt64(changes.count))
            for change in changes {
                out.append(littleEndian: change.from)
                out.append(varint: change.leadMs)
            }
        }
        out.append(varint: UInt64(retirements.count))
        for retirement in retirements {
            out.append(replica: retirement.by.replica)
            out.append(varint: retirement.by.sequence)
            out += Retirement.body(retirement.log, last: retirement.last)
        }
    }
}
