/// A set of log entries, as ranges of sequence numbers by log.
package struct EntrySet: Hashable, Sendable {
    /// Each log's ranges are ascending, and neither overlap nor touch.
    private var ranges: [ReplicaID: [ClosedRange<UInt64>]] = [:]

    package init() {}

    /// The entries that `end` includes and `start` does not.
    package init(after start: VersionVector, through end: VersionVector) {
        for entry in end.entries where entry.sequence > start[entry.replica] {
            ranges[entry.replica] = [start[entry.replica] + 1...entry.sequence]
        }
    }

    package init(_ list: [(replica: ReplicaID, from: UInt64, to: UInt64)]) {
        for (log, from, to) in list { insert(log, from...to) }
    }

    package var isEmpty: Bool { ranges.isEmpty }

    package var count: Int {
        ranges.values.joined().reduce(0) { $0 &+ Int(truncatingIfNeeded: $1.upperBound - $1.lowerBound + 1) }
    }

    /// The ranges in the order of logs and sequence numbers.
    package var list: [(replica: ReplicaID, from: UInt64, to: UInt64)] {
        ranges.sorted { $0.key < $1.key }.flatMap { log, ranges in ranges.map { (log, $0.lowerBound, $0.upperBound) } }
    }

    /// The last entry of each log.
    package var ends: VersionVector { VersionVector(ranges.mapValues { $0[$0.count - 1].upperBound }) }

    /// The last entry of a log, or 0.
    package func end(of log: ReplicaID) -> UInt64 { ranges[log]?.last?.upperBound ?? 0 }

    package func contains(_ log: ReplicaID, _ sequence: UInt64) -> Bool { overlaps(log, sequence...sequence) }

    package func intersects(_ other: EntrySet) -> Bool {
        ranges.contains { log, ranges in ranges.contains { other.overlaps(log, $0) } }
    }

    package func overlaps(_ log: ReplicaID, _ range: ClosedRange<UInt64>) -> Bool {
        guard let list = ranges[log] else { return false }
        let at = list.partitionPoint { $0.upperBound >= range.lowerBound }
        return at < list.count && list[at].lowerBound <= range.upperBound
    }

    package mutating func insert(_ log: ReplicaID, _ range: ClosedRange<UInt64>) {
        func add(to list: inout [ClosedRange<UInt64>]) {
            let start = list.partitionPoint { $0.upperBound + 1 >= range.lowerBound }
            let end = list.partitionPoint { $0.lowerBound > range.upperBound + 1 }
            guard start < end else { return list.insert(range, at: start) }
            list[start] =
                min(range.lowerBound, list[start].lowerBound)...max(range.upperBound, list[end - 1].upperBound)
            list.removeSubrange(start + 1..<end)
        }
        add(to: &ranges[log, default: []])
    }

    package mutating func remove(_ log: ReplicaID, _ range: ClosedRange<UInt64>) {
        guard overlaps(log, range), var list = ranges.removeValue(forKey: log) else { return }
        let start = list.partitionPoint { $0.upperBound >= range.lowerBound }
        let end = list.partitionPoint { $0.lowerBound > range.upperBound }
        var rest: [ClosedRange<UInt64>] = []
        if list[start].lowerBound < range.lowerBound { rest.append(list[start].lowerBound...range.lowerBound - 1) }
        if list[end - 1].upperBound > range.upperBound { rest.append(range.upperBound + 1...list[end - 1].upperBound) }
        list.replaceSubrange(start..<end, with: rest)
        if !list.isEmpty { ranges[log] = list }
    }

    package mutating func formUnion(_ other: EntrySet) {
        for (log, list) in other.ranges { for range in list { insert(log, range) } }
    }

    package func subtracting(_ other: EntrySet) -> EntrySet {
        var rest = self
        for log in ranges.keys { for range in other.ranges[log] ?? [] { rest.remove(log, range) } }
        return rest
    }

    package func intersection(_ other: EntrySet) -> EntrySet { subtracting(subtracting(other)) }

    /// Appends the number of ranges, and for each its log, its first sequence number and its last.
    package func encode(into out: inout [UInt8]) {
        let list = list
        out.append(varint: UInt64(list.count))
        for (log, from, to) in list {
            out.append(replica: log)
            out.append(varint: from)
            out.append(varint: to)
        }
    }

    package init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        var last: (ReplicaID, UInt64)?
        for _ in 0..<(try cursor.count(bytes, limit: bytes.byteCount)) {
            let (log, from, to) = (try cursor.replica(bytes), try cursor.varint(bytes), try cursor.varint(bytes))
            guard from >= 1, from <= to, VersionVector.sequences.contains(to), last.map({ $0 < (log, from) }) ?? true
            else {
                throw .badValue(field: "range of entries")
            }
            last = (log, to)
            insert(log, from...to)
        }
    }
}
