/// A version vector in few bytes for clients. It says how far a client has read each log.
///
/// The header `Hypha-Clock` and the cursors of subscriptions have this form. As text it is base64url without padding
/// (RFC 4648, section 5), so it fits into a header, a URL and JSON unchanged. Decoded:
///
/// | bytes  | field                                                                                  |
/// |--------|----------------------------------------------------------------------------------------|
/// | 1      | version, 1                                                                             |
/// |        | then for each log, by rising prefix:                                                   |
/// | 1      | how many bytes of the replica id follow, 4 to 8                                        |
/// | 4–8    | the first bytes of the replica id, as its hexadecimal digits begin                     |
/// | varint | the last sequence number read                                                          |
///
/// **Prefixes.** An id is cut to the bytes that distinguish it from the other logs in the same vector, but to no less
/// than four. A reader may know other logs. For it, an entry counts as read only if *every* known log that begins with
/// the prefix was read that far, and if there is one. So if two logs match, a request may wait for the wrong one, but
/// it is never answered too early.
///
/// **Limit.** 8 KiB of text, about 680 logs. A longer vector leaves logs out (`shorten`). It then promises less about
/// those logs, and is still right about the others. A longer text is refused.
public struct CompactVector: Mergeable, Hashable, Sendable {
    /// A log, given by the first bytes of its id, and how far it was read.
    public struct Entry: Hashable, Sendable, CustomStringConvertible {
        /// The first bytes of the replica id, in the upper bytes. The others are zero.
        public let prefix: UInt64
        /// The number of bytes given, 4 to 8.
        public let prefixBytes: UInt8
        /// The last sequence number read.
        public let sequence: UInt64

        /// An entry with the first `bytes` bytes of `replica`.
        public init(_ replica: ReplicaID, bytes: UInt8 = 8, sequence: UInt64) {
            precondition(CompactVector.prefixLengths.contains(bytes), "a prefix of \(bytes) bytes")
            prefix = replica.rawValue & Self.mask(bytes)
            prefixBytes = bytes
            self.sequence = sequence
        }

        /// Whether the prefix matches this log.
        public func matches(_ replica: ReplicaID) -> Bool { replica.rawValue & Self.mask(prefixBytes) == prefix }

        /// Whether every matching log of `vector` was read as far, and there is one.
        public func isRead(in vector: VersionVector) -> Bool {
            let logs = logs(in: vector)
            return !logs.isEmpty && logs.allSatisfy { $0.sequence >= sequence }
        }

        /// Whether at least one matching log of `vector` was read as far.
        public func isReadSomewhere(in vector: VersionVector) -> Bool {
            logs(in: vector).contains { $0.sequence >= sequence }
        }

        /// Whether `vector` names a matching log, however far it was read.
        public func isNamed(in vector: VersionVector) -> Bool { !logs(in: vector).isEmpty }

        /// The matching logs of `vector`. They are neighbours, because the vector is sorted.
        private func logs(in vector: VersionVector) -> ArraySlice<VersionVector.Entry> {
            let entries = vector.entries
            var (at, high) = (0, entries.count)
            while at < high {
                let middle = (at + high) / 2
                if entries[middle].replica.rawValue < prefix { at = middle + 1 } else { high = middle }
            }
            return entries[at...].prefix { matches($0.replica) }
        }

        /// The digits of the prefix and the number, for messages: `9f3c21aa up to 17`.
        public var description: String { "\(digits) up to \(sequence)" }

        /// The digits with which the replica id begins.
        public var digits: Substring { hexadecimal(prefix, digits: 16).prefix(Int(prefixBytes) * 2) }

        static func mask(_ bytes: UInt8) -> UInt64 { ~0 << (64 - UInt64(bytes) * 8) }

        /// Bytes of the entry before base64.
        var byteCount: Int { 1 + Int(prefixBytes) + max(1, (64 - sequence.leadingZeroBitCount + 6) / 7) }

        fileprivate static func isBefore(_ a: Entry, _ b: Entry) -> Bool {
            (a.prefix, a.prefixBytes) < (b.prefix, b.prefixBytes)
        }
    }

    /// The most bytes of text.
    public static let maximumTextBytes = 8 << 10
    /// The most bytes before base64.
    static let maximumBytes = maximumTextBytes / 4 * 3
    static let version: UInt8 = 1
    static let prefixLengths: ClosedRange<UInt8> = 4...8

    /// Sorted by prefix, shorter ones first. Each prefix of one length occurs once.
    public private(set) var entries: [Entry] = []

    /// Nothing read.
    public init() {}

    /// One log, by its whole id.
    public init(_ replica: ReplicaID, sequence: UInt64) { entries = [Entry(replica, sequence: sequence)] }

    /// A whole vector, with each id cut to the bytes that distinguish it from the others.
    public init(_ vector: VersionVector) {
        let logs = vector.entries
        entries.reserveCapacity(logs.count)
        for i in logs.indices {
            // The ids are sorted, so the one with the longest common prefix is a neighbour.
            var shared = 0
            let id = logs[i].replica.rawValue
            if i > 0 { shared = (id ^ logs[i - 1].replica.rawValue).leadingZeroBitCount }
            if i + 1 < logs.count { shared = max(shared, (id ^ logs[i + 1].replica.rawValue).leadingZeroBitCount) }
            let bytes = max(Self.prefixLengths.lowerBound, UInt8(shared / 8 + 1))
            entries.append(Entry(logs[i].replica, bytes: bytes, sequence: logs[i].sequence))
        }
    }

    private init(_ entries: [Entry]) { self.entries = entries }

    /// Whether it names no log.
    public var isEmpty: Bool { entries.isEmpty }

    /// Joins `other` into `self`. Returns whether anything changed.
    @discardableResult public mutating func merge(_ other: borrowing CompactVector) -> Bool {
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

    /// The entries that do not count as read in `vector`.
    public func missing(from vector: VersionVector) -> CompactVector {
        CompactVector(entries.filter { !$0.isRead(in: vector) })
    }

    /// Whether every entry counts as read in `vector`.
    public func isCovered(by vector: VersionVector) -> Bool { entries.allSatisfy { $0.isRead(in: vector) } }

    /// Splits the entries into those for which `isWanted` returns true, and the others.
    public func split(_ isWanted: (Entry) -> Bool) -> (wanted: CompactVector, others: CompactVector) {
        (CompactVector(entries.filter(isWanted)), CompactVector(entries.filter { !isWanted($0) }))
    }

    /// Whether the text would be longer than `maximumTextBytes`.
    public var isTooLong: Bool { entries.reduce(1) { $0 + $1.byteCount } > Self.maximumBytes }

    /// Removes entries until the text fits into `maximumTextBytes`: first those that do not matter, each group from the
    /// highest prefix on. Returns the number removed.
    @discardableResult public mutating func shorten(keeping isImportant: (Entry) -> Bool) -> Int {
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
    /// Appends the text, at most `maximumTextBytes`. Leaves out what does not fit, like `shorten`.
    public func encode(into out: inout [UInt8]) {
        var short = self
        short.shorten { _ in false }
        var text = Base64URL.Writer()
        text.append(Self.version, into: &out)
        for entry in short.entries { Self.append(entry, to: &text, into: &out) }
        text.finish(into: &out)
    }

    /// Appends the text of one log with its whole id. Allocates nothing but what `out` needs.
    public static func encode(_ replica: ReplicaID, sequence: UInt64, into out: inout [UInt8]) {
        // The answer to every write carries such a text. Its first nine bytes make whole digits; the others fit into one number.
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

    private static func append(_ entry: Entry, to text: inout Base64URL.Writer, into out: inout [UInt8]) {
        text.append(entry.prefixBytes, into: &out)
        for i in 0..<UInt64(entry.prefixBytes) {
            text.append(UInt8(truncatingIfNeeded: entry.prefix >> (56 - i * 8)), into: &out)
        }
        append(varint: entry.sequence, to: &text, into: &out)
    }

    private static func append(varint value: UInt64, to text: inout Base64URL.Writer, into out: inout [UInt8]) {
        var rest = value
        while rest >= 0x80 {
            text.append(UInt8(truncatingIfNeeded: rest) | 0x80, into: &out)
            rest >>= 7
        }
        text.append(UInt8(truncatingIfNeeded: rest), into: &out)
    }

    /// Reads exactly what `encode` wrote. Throws for padding, another alphabet, and entries that are repeated or out of
    /// order.
    public init(text: RawSpan) throws(DecodeError) {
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
