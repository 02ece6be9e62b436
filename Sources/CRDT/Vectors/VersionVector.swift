/// The highest sequence number that a replica has applied from each log. Comparing two vectors shows which entries
/// either side is missing.
///
/// Each replica numbers its writes from 1, and a log that is not listed counts as 0. See Parker et al., "Detection of
/// Mutual Inconsistency in Distributed Systems" (IEEE TSE 1983).
public struct VersionVector: Mergeable, Hashable, Sendable {
    /// A position in one replica's log.
    public struct Entry: Hashable, Sendable {
        /// The replica that writes the log.
        public let replica: ReplicaID
        /// The sequence number of the last applied entry of that log, at least 1.
        public let sequence: UInt64

        /// Creates a position in the log of `replica`.
        public init(replica: ReplicaID, sequence: UInt64) {
            self.replica = replica
            self.sequence = sequence
        }
    }

    /// The non-zero positions, sorted by replica id.
    public private(set) var entries: [Entry] = []

    /// Creates an empty vector.
    public init() {}

    /// Creates a vector from the highest sequence number of each log. Zeros are omitted.
    public init(_ heads: [ReplicaID: UInt64]) {
        entries = heads.filter { $0.value > 0 }.sorted { $0.key < $1.key }.map { Entry(replica: $0, sequence: $1) }
    }

    /// The highest sequence number applied from the log of `replica`, or 0.
    public subscript(replica: ReplicaID) -> UInt64 {
        let at = index(of: replica)
        return at < entries.count && entries[at].replica == replica ? entries[at].sequence : 0
    }

    /// Raises the position in a log to `sequence`, and returns whether it changed. A position never decreases.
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

    /// Removes the entry for `replica`. Merging a vector that still has the entry adds it again.
    public mutating func remove(_ replica: ReplicaID) {
        let at = index(of: replica)
        if at < entries.count, entries[at].replica == replica { entries.remove(at: at) }
    }

    /// Removes all entries, and keeps their memory.
    package mutating func removeAll() { if !entries.isEmpty { entries.removeAll(keepingCapacity: true) } }

    /// Like an assignment, but copies into this vector's own memory. Neither vector then allocates when it next advances.
    package mutating func replace(with other: VersionVector) { entries.replaceSubrange(0..., with: other.entries) }

    /// Takes the maximum position in each log, and returns whether anything changed.
    @discardableResult public mutating func merge(_ other: borrowing VersionVector) -> Bool {
        var changed = false
        for entry in other.entries where advance(entry.replica, to: entry.sequence) { changed = true }
        return changed
    }

    /// Returns whether this vector is at or beyond `other` in every log. If neither covers the other, they are
    /// concurrent.
    public func covers(_ other: VersionVector) -> Bool {
        // Both arrays are sorted by replica, so a single pass suffices.
        var at = 0
        for entry in other.entries {
            while at < entries.count, entries[at].replica < entry.replica { at += 1 }
            guard at < entries.count, entries[at].replica == entry.replica, entries[at].sequence >= entry.sequence
            else { return false }
        }
        return true
    }

    /// A hash that is the same in every process, unlike `hashValue`.
    package var hash64: UInt64 { entries.reduce(0) { $0 &+ Self.hash64($1.replica, $1.sequence) } }

    /// Returns the amount that one entry adds to `hash64`, which is a sum over all entries. Callers use it to update
    /// that sum incrementally.
    package static func hash64(_ replica: ReplicaID, _ sequence: UInt64) -> UInt64 {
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
    /// The maximum number of entries that decoding accepts.
    public static let maximumEntries = 65_536

    /// Appends the number of entries as a varint, then each entry as an 8-byte replica id and a varint sequence number.
    public func encode(into out: inout [UInt8]) {
        out.append(atMost: 10 + 18 * entries.count) { out in
            out.append(varint: UInt64(entries.count))
            for entry in entries {
                out.append(littleEndian: entry.replica.rawValue)
                out.append(varint: entry.sequence)
            }
        }
    }

    /// Decodes the output of ``encode(into:)`` and advances the cursor past it.
    ///
    /// - Throws: ``DecodeError`` if the input is truncated, has duplicate, unsorted or too many entries, or has a
    ///   sequence number outside ``sequences``.
    public init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        for _ in 0..<(try cursor.count(bytes, limit: Self.maximumEntries)) {
            let replica = try cursor.replica(bytes)
            // Requiring sorted ids keeps decoding linear. Limiting sequence numbers keeps later arithmetic from
            // overflowing.
            if let last = entries.last, last.replica >= replica { throw .badValue(field: "order of replicas") }
            let sequence = try cursor.varint(bytes)
            guard Self.sequences.contains(sequence) else { throw .badValue(field: "sequence") }
            entries.append(Entry(replica: replica, sequence: sequence))
        }
    }
}
