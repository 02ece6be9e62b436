import CRDT
import Gossip
import JSON

/// The parsed events of a request. Each kind has its own array, because copying an enum of drafts costs as much as
/// parsing one.
struct EventList {
    static let maximumCount = 1_000

    var semp: [SEMPDraft] = []
    var bus: [BusDraft] = []
    /// For each event in order: its array, its index there, and its range in the request.
    var order: [(isBus: Bool, index: Int, range: Range<Int>)] = []
    /// Whether an event has a client-supplied id, which may conflict with a stored event.
    var hasIDs = false
    /// Whether the request has a reward or penalty that names no signal. Such an event inherits the signal patterns
    /// of its parents or its scope, which may push it over the size limit.
    var takesSignals = false
    /// Whether there are any signals, in this request or in the existing state, that a reward or penalty could
    /// inherit.
    var findsSignals = false

    /// The offset of the next line feed, or the end of the bytes.
    static func lineEnd(from start: Int, _ bytes: RawSpan) -> Int {
        var at = start
        // Eight bytes at a time (Warren, "Hacker's Delight", section 6-1).
        while at + 8 <= bytes.byteCount {
            let word = bytes.unsafeLoadUnaligned(fromByteOffset: at, as: UInt64.self) ^ 0x0a0a_0a0a_0a0a_0a0a
            guard (word &- 0x0101_0101_0101_0101) & ~word & 0x8080_8080_8080_8080 == 0 else { break }
            at += 8
        }
        while at < bytes.byteCount, bytes.unsafeLoad(fromByteOffset: at, as: UInt8.self) != 0x0a { at += 1 }
        return at
    }

    /// Parses a JSON array of events.
    static func read(_ bytes: RawSpan, _ intake: EventIntake, _ learning: Learning, _ kernel: borrowing Kernel)
        throws(NodeError) -> EventList
    {
        func scan<R>(_ step: () throws(JSONError) -> R) throws(NodeError) -> R {
            do throws(JSONError) { return try step() } catch { throw .invalid(error, in: bytes) }
        }
        var drafts = EventList()
        var scanner = JSONScanner(bytes)
        try scan { () throws(JSONError) in
            _ = try scanner.peek(bytes)
            try scanner.enterArray(bytes)
        }
        while try scan({ () throws(JSONError) in try scanner.nextElement(bytes) }) {
            guard drafts.order.count < EventList.maximumCount else {
                throw NodeError(
                    .tooLarge,
                    "a list has at most \(EventList.maximumCount) events; split it into several requests")
            }
            let start = scanner.at
            // Field ranges are relative to the start of the event.
            let rest = bytes.extracting(start..<bytes.byteCount)
            var inner = JSONScanner(rest)
            var fields = EventFields()
            let isObject: Bool
            do throws(JSONError) {
                isObject = try inner.peek(rest) == .object
                if isObject { try fields.read(&inner, rest) }
            } catch {
                throw .invalid(JSONError(offset: start + error.offset, reason: error.reason), in: bytes)
            }
            scanner.at += inner.at
            do throws(NodeError) {
                guard isObject else { throw .invalid("expected an event object") }
                try add(fields, bytes, start..<scanner.at, to: &drafts, intake, learning, kernel)
            } catch {
                throw error.located(at: "[\(drafts.order.count)]")
            }
        }
        try scan { () throws(JSONError) in try scanner.finish(bytes) }
        guard !drafts.order.isEmpty else { throw .invalid("expected at least one event in the list") }
        return drafts
    }

    /// Validates the event in a range of the bytes, and adds it to `drafts`. If it is inlined, the compiler copies `fields`.
    @inline(never) static func add(
        _ fields: borrowing EventFields, _ bytes: RawSpan, _ range: Range<Int>, to drafts: inout EventList,
        _ intake: EventIntake, _ learning: Learning, _ kernel: borrowing Kernel
    )
        throws(NodeError)
    {
        let event = bytes.extracting(range)
        // The other events probably have the size and the kind of the first one.
        var expected: Int { min(bytes.byteCount / range.count + 1, EventList.maximumCount) }
        if fields.isBus {
            let draft = try intake.busDraft(fields.bus, event, kernel)
            if draft.id != nil { drafts.hasIDs = true }
            if drafts.bus.isEmpty { drafts.bus.reserveCapacity(expected) }
            drafts.order.append((true, drafts.bus.count, range))
            return drafts.bus.append(draft)
        }
        let draft = try SEMPDraft(fields.semp, event)
        if draft.id != nil { drafts.hasIDs = true }
        if draft.pattern != nil {
            drafts.findsSignals = true
        } else if draft.type.adjustsSignals {
            drafts.takesSignals = true
            if draft.parents != nil
                || JSONText.withCanonical(draft.scope, event, { learning.signals.map.has(scope: $0) })
            {
                drafts.findsSignals = true
            }
        }
        if drafts.semp.isEmpty { drafts.semp.reserveCapacity(expected) }
        drafts.order.append((false, drafts.semp.count, range))
        drafts.semp.append(draft)
    }

    static func beginResult(_ status: UInt16, _ out: inout ByteAppender) {
        if out.count > 1 { out.append(UInt8(ascii: ",")) }
        out.append(constant: "{\"status\":")
        if status == 201 { out.append(constant: "201") } else { out.append(json: UInt64(status)) }
    }
}
