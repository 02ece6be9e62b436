import CRDT
import Gossip
import JSON

/// An event outside the log. It is only ever read, and never applied to the state.
///
/// | field | bytes | |
/// |---|---|---|
/// | log, sequence number | 8, varint | |
/// | time | 8 | of the stamp |
/// | wall time | varint | milliseconds since the Unix epoch |
/// | flags | 1 | bit 0: no duplicate of an event with a lower stamp; bit 1: the writer follows |
/// | writer | varint length, text | as in `LogEntry.by` |
/// | copies | varint count, then 8 + varint each | the other entries of the same event |
/// | JSON | varint length, text | |
/// | view | 18 + varints | only in segments, so that readers need not parse the JSON |
package struct ArchivedEvent: Equatable, Sendable {
    package let name: EntryName
    package let time: UInt64
    let wallMs: UInt64
    private(set) var isCanonical: Bool
    private(set) var copies: [EntryName]
    /// The name of the client that has published it; empty if that had no credential.
    let writer: [UInt8]
    package let json: [UInt8]
    package let view: EventView

    package var stamp: HybridTimestamp { HybridTimestamp(time: time, replica: name.log) }

    /// The blobs that the event refers to.
    var blobs: [BlobDigest] {
        let json = json
        return BlobDigest.references(in: json.span.bytes)
    }

    private static let maximumCopies = 64

    package static func == (a: Self, b: Self) -> Bool { a.name == b.name && a.json == b.json }

    /// Orders events by stamp, which is a causal order.
    static func isOrdered(_ a: Self, _ b: Self) -> Bool {
        (a.time, a.name.log, a.name.sequence) < (b.time, b.name.log, b.name.sequence)
    }

    /// Appends an event without its view, as the core and its peers pass it to the archive.
    package static func encode(
        _ name: EntryName, time: UInt64, wallMs: UInt64, isCanonical: Bool, copies: [EntryName], writer: [UInt8] = [],
        json: RawSpan,
        into out: inout [UInt8]
    ) {
        out.append(replica: name.log)
        out.append(varint: name.sequence)
        out.append(littleEndian: time)
        out.append(varint: wallMs)
        out.append((isCanonical ? 1 : 0) | (writer.isEmpty ? 0 : 2))
        if !writer.isEmpty {
            out.append(varint: UInt64(writer.count))
            out += writer
        }
        out.append(varint: UInt64(min(copies.count, maximumCopies)))
        for copy in copies.prefix(maximumCopies) {
            out.append(replica: copy.log)
            out.append(varint: copy.sequence)
        }
        out.append(varint: UInt64(json.byteCount))
        out.append(copying: json)
    }

    package func encode(withView: Bool = false, into out: inout [UInt8]) {
        let json = json
        Self.encode(
            name, time: time, wallMs: wallMs, isCanonical: isCanonical, copies: copies, writer: writer,
            json: json.span.bytes,
            into: &out)
        guard withView else { return }
        // 18 bytes, and two varints for each of six ranges.
        out.append(atMost: 18 + 12 * 10) { out in
            out.append(littleEndian: view.id.high)
            out.append(littleEndian: view.id.low)
            out.append(view.kind.rawValue)
            out.append((view.isPrivate ? 1 : 0) | (view.isImported ? 2 : 0))
            func append(_ range: Range<Int>) {
                out.append(varint: UInt64(range.lowerBound))
                out.append(varint: UInt64(range.count))
            }
            append(view.typeText)
            append(view.address)
            append(view.trace)
            append(view.agent)
            append(view.correlation)
            append(view.receiver)
        }
    }

    init(
        _ name: EntryName, time: UInt64, wallMs: UInt64, isCanonical: Bool, copies: [EntryName], writer: [UInt8],
        json: [UInt8], view: EventView
    ) {
        (self.name, self.time, self.wallMs) = (name, time, wallMs)
        (self.isCanonical, self.copies) = (isCanonical, copies)
        (self.writer, self.json, self.view) = (writer, json, view)
    }

    /// Decodes one event. Without `hasView`, it parses the JSON, and throws if that is not an event.
    package init(_ cursor: inout ByteCursor, _ bytes: RawSpan, hasView: Bool = false) throws(DecodeError) {
        name = EntryName(log: try cursor.replica(bytes), sequence: try cursor.varint(bytes))
        (time, wallMs) = (try cursor.u64(bytes), try cursor.varint(bytes))
        let flags = try cursor.u8(bytes)
        isCanonical = flags & 1 != 0
        writer = flags & 2 == 0 ? [] : bytes.extracting(try cursor.block(bytes, limit: LogEntry.maximumByBytes)).array
        guard VersionVector.sequences.contains(name.sequence), time < HybridTimestamp.endOfTime, wallMs < 1 << 48 else {
            throw .badValue(field: "archived event")
        }
        var copies: [EntryName] = []
        for _ in 0..<(try cursor.count(bytes, limit: Self.maximumCopies)) {
            copies.append(EntryName(log: try cursor.replica(bytes), sequence: try cursor.varint(bytes)))
        }
        self.copies = copies
        let text = bytes.extracting(try cursor.block(bytes, limit: LogEntry.maximumBodyBytes))
        json = text.array
        guard hasView else {
            guard let view = EventView(text) else { throw .badValue(field: "JSON of an archived event") }
            self.view = view
            return
        }
        let (id, size) = (UUID(high: try cursor.u64(bytes), low: try cursor.u64(bytes)), text.byteCount)
        guard let kind = EventKind(rawValue: try cursor.u8(bytes)) else { throw .badValue(field: "kind") }
        let marks = try cursor.u8(bytes)
        func range(_ cursor: inout ByteCursor) throws(DecodeError) -> Range<Int> {
            let start = try cursor.count(bytes, limit: size)
            return start..<start + (try cursor.count(bytes, limit: size - start))
        }
        view = EventView(
            id: id, kind: kind, typeText: try range(&cursor), address: try range(&cursor), trace: try range(&cursor),
            agent: try range(&cursor), correlation: try range(&cursor), receiver: try range(&cursor),
            isPrivate: marks & 1 != 0, isImported: marks & 2 != 0)
    }

    static func decodeAll(_ encoded: [UInt8], hasView: Bool) throws(DecodeError) -> [ArchivedEvent] {
        var (cursor, events) = (ByteCursor(encoded.span.bytes), [ArchivedEvent]())
        while cursor.remaining > 0 { events.append(try ArchivedEvent(&cursor, encoded.span.bytes, hasView: hasView)) }
        return events
    }

    /// Marks the event as a duplicate of another entry.
    mutating func demote(below original: EntryName) {
        isCanonical = false
        if !copies.contains(original) { copies.insert(original, at: 0) }
    }

    /// The hybrid times at which an entry with the same id is a copy of this event, and not a new event.
    var timesOfCopies: ClosedRange<UInt64> {
        // The low 16 bits of a hybrid time are its logical counter.
        let window: UInt64 = EventIndex.sameEventMs << 16
        let (first, last): (UInt64, UInt64) = ((time >> 16) << 16, time | 0xFFFF)
        return (first - min(first, window))...(last + min(UInt64.max - last, window))
    }

    /// Records another entry of the same event.
    mutating func add(copy: EntryName) {
        if !copies.contains(copy) { copies.append(copy) }
    }

    func withAddress<Result>(_ body: (EventKind, RawSpan) -> Result) -> Result {
        let json = json
        return body(view.kind, json.span.bytes.extracting(view.address))
    }

    /// Whether a subscriber or a queue group with this filter gets the event.
    func isDelivered(by filter: Filter) -> Bool {
        let json = json
        return filter.matches(view, json.span.bytes)
    }

    func matches(_ key: SearchKey) -> Bool {
        let json = json
        return key.matches(view, json.span.bytes, at: time)
    }
}

extension ArchivedEvent {
    package var key: EventKey {
        let json = json
        return EventKey(view, json.span.bytes)
    }
}
