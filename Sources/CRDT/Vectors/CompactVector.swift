/// A compact encoding of a version vector for clients, used in the `Hypha-Clock` header and in subscription cursors.
///
/// The text is unpadded base64url (RFC 4648, section 5), so it needs no escaping in a header, a URL or JSON. The
/// decoded bytes are:
///
/// | bytes  | field                                                                                  |
/// |--------|----------------------------------------------------------------------------------------|
/// | 1      | version, 1                                                                             |
/// |        | then for each log, by ascending prefix:                                                |
/// | 1      | how many bytes of the replica id follow, 4 to 8                                        |
/// | 4–8    | the most significant bytes of the replica id, big-endian                               |
/// | varint | the last sequence number applied                                                       |
///
/// **Prefixes.** Each replica id is truncated to the shortest prefix of at least four bytes that is unique in its
/// vector. The receiving node may know other logs with the same prefix. It treats an entry as satisfied only if it
/// knows a matching log and has applied *all* matching logs that far. An ambiguous prefix can therefore delay a
/// request, but never release it early.
///
/// **Size limit.** The text has at most 8 KiB, enough for about 680 logs. `shorten` omits logs from a longer vector,
/// which gives up the guarantee for those logs only. Decoding rejects longer texts.
package struct CompactVector: Mergeable, Hashable, Sendable {
    /// A sequence number in one log, which is identified by a prefix of its replica id.
    package struct Entry: Hashable, Sendable, CustomStringConvertible {
        /// The prefix in the most significant bytes, padded with zeros.
        package let prefix: UInt64
        /// The length of the prefix, 4 to 8.
        package let prefixBytes: UInt8
        package let sequence: UInt64

        package init(_ replica: ReplicaID, bytes: UInt8 = 8, sequence: UInt64) {
            precondition(CompactVector.prefixLengths.contains(bytes), "a prefix of \(bytes) bytes")
            prefix = replica.rawValue & Self.mask(bytes)
            prefixBytes = bytes
            self.sequence = sequence
        }

        package func matches(_ replica: ReplicaID) -> Bool { replica.rawValue & Self.mask(prefixBytes) == prefix }

        /// Returns whether a node with this version vector has applied the write that this entry refers to. Several
        /// logs may share the id prefix, so at least one must match and all that match must have reached `sequence`.
        package func isRead(in vector: VersionVector) -> Bool {
            let logs = logs(in: vector)
            return !logs.isEmpty && logs.allSatisfy { $0.sequence >= sequence }
        }

        /// Returns whether at least one log in `vector` has this entry's id prefix and has reached `sequence`.
        package func isReadSomewhere(in vector: VersionVector) -> Bool {
            logs(in: vector).contains { $0.sequence >= sequence }
        }

        /// Returns whether any log in `vector` has this entry's id prefix, whatever its sequence number.
        package func isNamed(in vector: VersionVector) -> Bool { !logs(in: vector).isEmpty }

        /// Returns the entries of `vector` whose replica ids start with `prefix`. They are adjacent, because the vector
        /// is sorted by id.
        private func logs(in vector: VersionVector) -> ArraySlice<VersionVector.Entry> {
            let entries = vector.entries
            var (at, high) = (0, entries.count)
            while at < high {
                let middle = (at + high) / 2
                if entries[middle].replica.rawValue < prefix { at = middle + 1 } else { high = middle }
            }
            return entries[at...].prefix { matches($0.replica) }
        }

        /// The form used in error messages, such as `9f3c21aa up to 17`.
        package var description: String { "\(digits) up to \(sequence)" }

        /// The prefix in hexadecimal.
        package var digits: Substring { hexadecimal(prefix).prefix(Int(prefixBytes) * 2) }

        static func mask(_ bytes: UInt8) -> UInt64 { ~0 << (64 - UInt64(bytes) * 8) }

        /// The encoded size before base64.
        var byteCount: Int { 1 + Int(prefixBytes) + max(1, (64 - sequence.leadingZeroBitCount + 6) / 7) }

        fileprivate static func isBefore(_ a: Entry, _ b: Entry) -> Bool {
            (a.prefix, a.prefixBytes) < (b.prefix, b.prefixBytes)
        }
    }

    package static let maximumTextBytes = 8 << 10
    /// The size limit before base64.
    static let maximumBytes = maximumTextBytes / 4 * 3
    static let version: UInt8 = 1
    static let prefixLengths: ClosedRange<UInt8> = 4...8

    /// Sorted by prefix, shorter ones first. Each prefix of one length occurs once.
    package private(set) var entries: [Entry] = []

    package init() {}

    package init(_ replica: ReplicaID, sequence: UInt64) { entries = [Entry(replica, sequence: sequence)] }

    /// Compacts a version vector by truncating each replica id to a unique prefix.
    package init(_ vector: VersionVector) {
        let logs = vector.entries
        entries = logs.indices.map { Self.entry(at: $0, of: logs) }
    }

    @inline(__always) private static func entry(at i: Int, of logs: [VersionVector.Entry]) -> Entry {
        // The ids are sorted, so the id that shares the longest prefix with this one is adjacent to it.
        var shared = 0
        let id = logs[i].replica.rawValue
        if i > 0 { shared = (id ^ logs[i - 1].replica.rawValue).leadingZeroBitCount }
        if i + 1 < logs.count { shared = max(shared, (id ^ logs[i + 1].replica.rawValue).leadingZeroBitCount) }
        let bytes = max(prefixLengths.lowerBound, UInt8(shared / 8 + 1))
        return Entry(logs[i].replica, bytes: bytes, sequence: logs[i].sequence)
    }

    private init(_ entries: [Entry]) { self.entries = entries }

    package var isEmpty: Bool { entries.isEmpty }

    @discardableResult package mutating func merge(_ other: borrowing CompactVector) -> Bool {
        var joined: [Entry] = []
        joined.reserveCapacity(entries.count + other.entries.count)
        var (i, j) = (0, 0)
        while i < entries.count || j < other.entries.count {
            if j == other.entries.count || (i < entries.count && Entry.isBefore(entries[i], other.entries[j])) {
                joined.append(entries[i])
                i += 1
            } else if i == entries.count || Entry.isBefore(other.entries[j], entries[i]) {
                joined.append(other.entries[j])
                j += 1
            } else {
                joined.append(entries[i].sequence < other.entries[j].sequence ? other.entries[j] : entries[i])
                i += 1
                j += 1
            }
        }
        defer { entries = joined }
        return joined != entries
    }

    /// Raises the sequence number of a log under the prefix that already names it. A new log gets the shortest prefix,
    /// or its whole id if that prefix is taken. A node that does not know a log would take two prefixes for two logs.
    package mutating func advance(_ replica: ReplicaID, to sequence: UInt64) {
        let shortest = Entry(replica, bytes: Self.prefixLengths.lowerBound, sequence: sequence)
        let isTaken = entries.contains { shortest.matches(ReplicaID($0.prefix)) }
        let named = entries.last { $0.matches(replica) }
        let bytes = named?.prefixBytes ?? (isTaken ? Self.prefixLengths.upperBound : shortest.prefixBytes)
        let raised: [Entry] = [Entry(replica, bytes: bytes, sequence: sequence)]
        merge(CompactVector(raised))
    }

    /// Returns the entries whose sequence numbers `vector` has not reached yet.
    package func missing(from vector: VersionVector) -> CompactVector {
        CompactVector(entries.filter { !$0.isRead(in: vector) })
    }

    /// Returns whether `vector` has reached the sequence numbers of all entries.
    package func isCovered(by vector: VersionVector) -> Bool { entries.allSatisfy { $0.isRead(in: vector) } }

    /// Splits the entries into those for which `isWanted` returns true, and the others.
    package func split(_ isWanted: (Entry) -> Bool) -> (wanted: CompactVector, others: CompactVector) {
        (CompactVector(entries.filter(isWanted)), CompactVector(entries.filter { !isWanted($0) }))
    }

    /// Whether the text would be longer than `maximumTextBytes`.
    package var isTooLong: Bool { entries.reduce(1) { $0 + $1.byteCount } > Self.maximumBytes }

    /// Removes entries until the text fits into `maximumTextBytes`, and returns their number. Entries that satisfy
    /// `isImportant` are kept first, and lower prefixes before higher ones.
    @discardableResult package mutating func shorten(keeping isImportant: (Entry) -> Bool) -> Int {
        guard isTooLong else { return 0 }
        var available = Self.maximumBytes - 1
        let before = entries.count
        var isKept = [Bool](repeating: false, count: before)
        let first = entries.map(isImportant)
        for wanted in [true, false] {
            for i in entries.indices where first[i] == wanted && entries[i].byteCount <= available {
                isKept[i] = true
                available -= entries[i].byteCount
            }
        }
        entries = entries.indices.filter { isKept[$0] }.map { entries[$0] }
        return before - entries.count
    }
}

// MARK: - Text

extension CompactVector {
    /// Appends the text, omitting entries that exceed `maximumTextBytes`.
    package func encode(into out: inout [UInt8]) {
        var short = self
        short.shorten { _ in false }
        let entries = short.entries
        Self.encode(count: entries.count, { entries[$0] }, into: &out)
    }

    /// Appends the text of `CompactVector(vector)` without creating it. A subscriber's cursor changes with every event.
    package static func encode(_ vector: VersionVector, into out: inout [UInt8]) {
        let logs = vector.entries
        guard logs.count * maximumEntryBytes < maximumBytes else { return CompactVector(vector).encode(into: &out) }
        encode(count: logs.count, { entry(at: $0, of: logs) }, into: &out)
    }

    private static var maximumEntryBytes: Int { 19 }

    @inline(__always) private static func encode(count: Int, _ entry: (Int) -> Entry, into out: inout [UInt8]) {
        out.append(atMost: (count * maximumEntryBytes + 1) * 4 / 3 + 1) { out in
            var text = Base64URL.Writer()
            text.append(version, into: &out)
            for at in 0..<count {
                let entry = entry(at)
                text.append(entry.prefixBytes, into: &out)
                for i in 0..<UInt64(entry.prefixBytes) {
                    text.append(UInt8(truncatingIfNeeded: entry.prefix &>> (56 &- i &* 8)), into: &out)
                }
                var rest = entry.sequence
                while rest >= 0x80 {
                    text.append(UInt8(truncatingIfNeeded: rest) | 0x80, into: &out)
                    rest >>= 7
                }
                text.append(UInt8(truncatingIfNeeded: rest), into: &out)
            }
            text.finish(into: &out)
        }
    }

    /// Appends the text of a vector with a single, untruncated entry. This is a fast path that avoids temporary arrays.
    package static func encode(_ replica: ReplicaID, sequence: UInt64, into out: inout [UInt8]) {
        // Every write response carries this text, so encode it with integer arithmetic. The first nine bytes give
        // exactly 12 digits, and the remaining bytes fit into one integer if the sequence number is below 2^42.
        guard sequence < 1 << 42 else { return CompactVector(replica, sequence: sequence).encode(into: &out) }
        let id = replica.rawValue
        var (tail, bits, rest) = (id & 0xff, 16, sequence)
        while rest >= 0x80 { (tail, bits, rest) = (tail << 8 | rest & 0x7f | 0x80, bits &+ 8, rest >> 7) }
        let digits = (bits &+ 5) / 6
        tail = (tail << 8 | rest) &<< UInt64(truncatingIfNeeded: digits &* 6 &- bits)
        out.append(exactly: 12 &+ digits) { buffer in
            Base64URL.write(UInt64(version) << 16 | 8 << 8 | id >> 56, digits: 4, to: buffer)
            Base64URL.write(id >> 8, digits: 8, to: buffer + 4)
            Base64URL.write(tail, digits: digits, to: buffer + 12)
        }
    }

    /// Decodes the output of `encode`. Throws for any non-canonical text: padding, another alphabet, or duplicate or
    /// unsorted entries.
    package init(text: RawSpan) throws(DecodeError) {
        guard text.byteCount <= Self.maximumTextBytes else { throw .tooLong(limit: Self.maximumTextBytes) }
        let raw = try Base64URL.decode(text)
        let bytes = raw.span.bytes
        var cursor = ByteCursor(bytes)
        guard try cursor.u8(bytes) == Self.version else { throw .badValue(field: "version") }
        while cursor.remaining > 0 {
            let length = try cursor.u8(bytes)
            guard Self.prefixLengths.contains(length) else { throw .badValue(field: "length of a prefix") }
            var id: UInt64 = 0
            for i in 0..<UInt64(length) { id |= UInt64(try cursor.u8(bytes)) << (56 - i * 8) }
            let sequence = try cursor.varint(bytes)
            guard VersionVector.sequences.contains(sequence) else { throw .badValue(field: "sequence") }
            let entry = Entry(ReplicaID(id), bytes: length, sequence: sequence)
            if let last = entries.last, !Entry.isBefore(last, entry) { throw .badValue(field: "order of prefixes") }
            entries.append(entry)
        }
    }
}
