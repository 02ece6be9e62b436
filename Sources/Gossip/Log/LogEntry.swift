import CRDT

/// The type of an entry's body: a number from 1 to 63.
///
/// | numbers | belong to |
/// |---|---|
/// | 7, 10, 11, 13 | this module: `retirement`, `writer`, `lost`, `redacted` |
/// | 9 | reserved: release 0.3.0 may have written it, and it has no effect |
/// | all others | the engine, which declares its own in an extension |
///
/// Entries of kinds that this build does not know are stored and forwarded like all others.
package struct EntryKind: RawRepresentable, Hashable, Sendable {
    package let rawValue: UInt8
    package init(rawValue: UInt8) { self.rawValue = rawValue }

    /// Declares that another log has ended, so that version vectors can omit it (`Retirement`). Not visible to clients.
    package static let retirement = EntryKind(rawValue: 7)
    /// Records which node writes a log, and how far that node's timestamps run ahead of its wall clock from this entry
    /// on. The body is the node's id (8 bytes) and the offset in milliseconds (varint). A log without such an entry has
    /// the same id as its node, and no offset. Not visible to clients.
    package static let writer = EntryKind(rawValue: 10)
    /// A placeholder without a body, for an entry that was lost from disk and that no peer has. It keeps the log
    /// contiguous, so the entries on both sides of the hole stay readable. Only snapshots carry placeholders.
    package static let lost = EntryKind(rawValue: 11)
    /// Replaces an entry whose content was erased (`LogEntry.redacted`). The body is the original's digest (8 bytes),
    /// followed by its kind (1 byte) and the rest of its content, if the engine still needs any.
    package static let redacted = EntryKind(rawValue: 13)
}

/// The fixed part of one log entry. The body follows it in the same buffer.
///
/// | field | bytes | |
/// |---|---|---|
/// | flags, kind | 1 | bit 7: `joinsPrevious`; bit 6: `by` is present; bits 0 to 5: `EntryKind` |
/// | time | 8 | the hybrid timestamp; its replica is the id of the log |
/// | dependencies | varint count, then 8 + varint each | the heads of logs that advanced since the previous entry |
/// | by | varint length, 1 to 255 bytes of UTF-8 | the name of the writer; only with bit 6 |
/// | body | the rest | its meaning depends on the kind |
///
/// An entry has the same bytes in memory, on disk and on the wire, and the running hash covers all of them.
package struct LogEntry: Sendable {
    /// The maximum body size: 1 MiB from a client, plus 384 KiB for metadata that the node adds to an event (mostly up
    /// to 256 patterns of 1 KiB).
    package static let maximumBodyBytes = (1 << 20) + (384 << 10)
    package static let maximumByBytes = 255
    /// The maximum entry size: the largest body, the longest client name (`by`), and a dependency on every log that a
    /// version vector can list.
    package static let maximumBytes = maximumBodyBytes + maximumByBytes + 18 + maximumDependencies * 18
    package static let maximumDependencies = VersionVector.maximumEntries

    private static let joinsBit: UInt8 = 0x80
    private static let byBit: UInt8 = 0x40

    package let kind: EntryKind
    /// Whether the entry belongs to the same request as the one before it in its log. Nodes apply both or neither.
    package let joinsPrevious: Bool
    /// The entry's hybrid timestamp: milliseconds in the upper 48 bits, and a logical counter in the lower 16.
    package let time: UInt64
    /// The byte range of the encoded dependencies, without the count that precedes them.
    package let dependencies: Range<Int>
    package let dependencyCount: Int
    /// The byte range of the name of the client that made the write, in UTF-8; empty if the entry has none.
    package let by: Range<Int>
    package let body: Range<Int>

    /// Reads the fixed part of the entry that is all of `bytes`. Throws if it is malformed.
    package init(_ bytes: RawSpan) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        let first = try cursor.u8(bytes)
        kind = EntryKind(rawValue: first & ~(Self.joinsBit | Self.byBit))
        joinsPrevious = first & Self.joinsBit != 0
        time = try cursor.u64(bytes)
        guard time < HybridTimestamp.endOfTime else { throw .badValue(field: "time") }
        dependencyCount = try cursor.count(bytes, limit: Self.maximumDependencies)
        let start = cursor.offset
        for _ in 0..<dependencyCount {
            _ = try cursor.take(8)
            _ = try cursor.varint(bytes)
        }
        dependencies = start..<cursor.offset
        by = first & Self.byBit == 0 ? cursor.offset..<cursor.offset : try Self.by(&cursor, bytes)
        body = cursor.offset..<cursor.end
    }

    /// Decodes the entry's dependencies. Only those that changed since the previous entry of its log are stored.
    package func dependencies(in bytes: RawSpan) -> [VersionVector.Entry] {
        var cursor = ByteCursor(dependencies)
        var found: [VersionVector.Entry] = []
        while let replica = try? cursor.replica(bytes), let sequence = try? cursor.varint(bytes) {
            found.append(VersionVector.Entry(replica: replica, sequence: sequence))
        }
        return found
    }

    /// Decodes the name of the client that made the write. An empty name is rejected, so that each entry has only one
    /// encoding.
    private static func by(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) -> Range<Int> {
        let range = try cursor.block(bytes, limit: maximumByBytes)
        let isText = bytes.extracting(range).withUnsafeBytes {
            (try? UTF8Span(validating: $0.assumingMemoryBound(to: UInt8.self).span)) != nil
        }
        guard isText, !range.isEmpty else { throw .badValue(field: "by") }
        return range
    }

    /// The kind of an entry; nil if it is empty. Reads the first byte only.
    package static func kind(of entry: RawSpan) -> EntryKind? {
        entry.isEmpty ? nil : EntryKind(rawValue: entry.unsafeLoad(as: UInt8.self) & ~(joinsBit | byBit))
    }

    /// Whether an entry belongs to the same request as the one before it in its log. Reads the first byte only.
    static func joinsPrevious(_ entry: RawSpan) -> Bool {
        entry.byteCount > 0 && entry.unsafeLoad(fromByteOffset: 0, as: UInt8.self) & joinsBit != 0
    }

    /// A replacement for this entry with the same time, dependencies and running hash. Peers therefore cannot mistake a
    /// log that has it for a fork of one that has the original.
    package func redacted(_ bytes: RawSpan, keeping rest: [UInt8]) -> [UInt8] {
        var out: [UInt8] = []
        Self.encodeHeader(
            kind: .redacted, joinsPrevious: joinsPrevious, time: time, dependencies: dependencies(in: bytes), into: &out
        )
        out.append(littleEndian: Self.digest(bytes))
        return rest.isEmpty ? out : out + [content(in: bytes).kind.rawValue] + rest
    }

    /// The kind and the body, which for a redacted entry are those of the content that it has kept.
    @inline(__always) package func content(in bytes: RawSpan) -> (kind: EntryKind, body: Range<Int>) {
        guard kind == .redacted, body.count > 9 else { return (kind, body) }
        let original = bytes.unsafeLoad(fromByteOffset: body.lowerBound + 8, as: UInt8.self)
        return (EntryKind(rawValue: original), body.dropFirst(9))
    }

    /// The hash that represents an entry in the running hash of its log.
    @inline(__always) static func digest(_ entry: RawSpan) -> UInt64 {
        (isRedacted(entry) ? originalDigest(entry) : nil) ?? XXH64.hash(entry)
    }

    /// Reads the first byte only.
    @inline(__always) package static func isRedacted(_ entry: RawSpan) -> Bool {
        entry.unsafeLoad(as: UInt8.self) & ~joinsBit == EntryKind.redacted.rawValue
    }

    @inline(never) private static func originalDigest(_ entry: RawSpan) -> UInt64? {
        guard let header = try? LogEntry(entry) else { return nil }
        var cursor = ByteCursor(header.body)
        return try? cursor.u64(entry)
    }

    /// Appends the fixed part, and then `body`.
    @inline(__always) static func encodeHeader(
        kind: EntryKind, joinsPrevious: Bool = false, time: UInt64, dependencies: some Collection<VersionVector.Entry>,
        by: String = "", body: RawSpan = RawSpan(), into out: inout [UInt8]
    ) {
        let byBytes = by.utf8.count
        out.append(atMost: 29 + 18 * dependencies.count + byBytes + body.byteCount) { out in
            out.append(kind.rawValue | (joinsPrevious ? joinsBit : 0) | (byBytes == 0 ? 0 : byBit))
            out.append(littleEndian: time)
            out.append(varint: UInt64(dependencies.count))
            for dependency in dependencies {
                out.append(littleEndian: dependency.replica.rawValue)
                out.append(varint: dependency.sequence)
            }
            if byBytes > 0 {
                out.append(varint: UInt64(byBytes))
                var name = by
                name.withUTF8 { out.append(copying: UnsafeRawBufferPointer($0).bytes) }
            }
            out.append(copying: body)
        }
    }
}
