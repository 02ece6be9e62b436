/// How far a node has read each log. Comparing two vectors shows what one of them lacks.
///
/// Sequence numbers start at 1. A log that is not listed has not been read at all. Parker et al., "Detection of Mutual
/// Inconsistency in Distributed Systems" (IEEE TSE 1983).
public struct VersionVector: Mergeable, Hashable, Sendable {
    /// One log and how far it was read.
    public struct Entry: Hashable, Sendable {
        /// The id of the log.
        public let replica: ReplicaID
        /// The last sequence number read, at least 1.
        public let sequence: UInt64

        /// An entry from its parts.
        public init(replica: ReplicaID, sequence: UInt64) {
            self.replica = replica
            self.sequence = sequence
        }
    }

    /// The logs read, by rising replica.
    public private(set) var entries: [Entry] = []

    /// A vector of a node that has read nothing.
    public init() {}

    /// A vector from the last number read of each log. Logs with the number zero are left out.
    public init(_ heads: [ReplicaID: UInt64]) {
        entries = heads.filter { $0.value > 0 }.sorted { $0.key < $1.key }.map { Entry(replica: $0, sequence: $1) }
    }

    /// The last sequence number read of a log; zero if none.
    public subscript(replica: ReplicaID) -> UInt64 {
        let at = index(of: replica)
        return at < entries.count && entries[at].replica == replica ? entries[at].sequence : 0
    }

    /// Notes that a log was read up to `sequence`. Never lowers a number. Returns whether anything changed.
    @discardableResult public mutating func advance(_ replica: ReplicaID, to sequence: UInt64) -> Bool {
        let at = index(of: replica)
        if at < entries.count, entries[at].replica == replica {
            guard entries[at].sequence < sequence else { return false }
            entries[at] = Entry(replica: replica, sequence: sequence)
        } else {
            guard sequence > 0 else { return false }
            entries.insert(Entry(replica: replica, sequence: sequence), at: at)
        }
        return true
    }

    /// Removes a log from the vector.
    public mutating func remove(_ replica: ReplicaID) {
        let at = index(of: replica)
        if at < entries.count, entries[at].replica == replica { entries.remove(at: at) }
    }

    /// Joins `other` into `self`. Returns whether anything changed.
    @discardableResult public mutating func merge(_ other: borrowing VersionVector) -> Bool {
        var changed = false
        for entry in other.entries where advance(entry.replica, to: entry.sequence) { changed = true }
        return changed
    }

    /// Whether this vector includes everything in `other`.
    public func covers(_ other: VersionVector) -> Bool {
        // Both are in order, so one pass does it.
        var at = 0
        for entry in other.entries {
            while at < entries.count, entries[at].replica < entry.replica { at += 1 }
            guard at < entries.count, entries[at].replica == entry.replica, entries[at].sequence >= entry.sequence
            else { return false }
        }
        return true
    }

    /// A hash that does not depend on the order of changes. Equal vectors have equal hashes.
    public var hash64: UInt64 { entries.reduce(0) { $0 &+ Self.hash64($1.replica, $1.sequence) } }

    /// What one log adds to `hash64`, so that the hash can be updated entry by entry.
    public static func hash64(_ replica: ReplicaID, _ sequence: UInt64) -> UInt64 {
        sequence == 0 ? 0 : XXH64.avalanche(replica.rawValue ^ XXH64.avalanche(sequence))
    }

    private func index(of replica: ReplicaID) -> Int {
        var (low, high) = (0, entries.count)
        while low < high {
            let middle = (low + high) / 2
            if entries[middle].replica < replica { low = middle + 1 } else { high = middle }
        }
        return low
    }
}

extension VersionVector {
    /// The valid sequence numbers. A log with a million entries a second takes 146,000 years to reach the end.
    public static let sequences: Range<UInt64> = 1..<1 << 62
    /// The most logs that a vector from the wire may name.
    public static let maximumEntries = 65_536

    /// Appends the count (varint), then 8 bytes of replica and a varint of sequence for each log.
    public func encode(into out: inout [UInt8]) {
        out.append(varint: UInt64(entries.count))
        for entry in entries {
            out.append(replica: entry.replica)
            out.append(varint: entry.sequence)
        }
    }

    /// Reads what `encode` wrote. Throws if a log is repeated or out of order, or if a sequence is not valid.
    public init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        for _ in 0..<(try cursor.count(bytes, limit: Self.maximumEntries)) {
            let replica = try cursor.replica(bytes)
            // Rising replicas make reading linear. The limit on sequences prevents overflow in sums.
            if let last = entries.last, last.replica >= replica { throw .badValue(field: "order of replicas") }
            let sequence = try cursor.varint(bytes)
            guard Self.sequences.contains(sequence) else { throw .badValue(field: "sequence") }
            entries.append(Entry(replica: replica, sequence: sequence))
        }
    }
}
