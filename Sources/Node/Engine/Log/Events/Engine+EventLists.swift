import CRDT
import Gossip
import JSON

extension Engine {
    static let maximumListedEvents = 1_000

    /// The parsed events of a request. Each kind has its own array, because copying an enum of drafts costs as much as
    /// parsing one.
    private struct Drafts {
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
    }

    /// Accepts a JSON array of events, all of them or none. Returns a JSON array with the result of each.
    mutating func postList(_ bytes: RawSpan, _ reaction: inout Reaction) throws(NodeError) -> [UInt8] {
        try checkWritable()
        let drafts = try readList(bytes)
        // Do a dry run first if an event could still be refused.
        if !currentRequest.caller.isOperator || !history.backlogs.isEmpty || drafts.hasIDs
            || history.rules.hasLiveTopics
            || drafts.takesSignals && drafts.findsSignals
        {
            beginDryRun()
            defer { endDryRun() }
            var tried: [UInt8] = []
            for i in drafts.order.indices {
                do throws(NodeError) {
                    try meter.require(for: "accepting these events")
                    try accept(i, of: drafts, bytes, into: &tried, &reaction)
                } catch {
                    throw error.located(at: "[\(i)]")
                }
            }
        }
        if !drafts.semp.isEmpty { try checkCapacity() }
        var out = [UInt8(ascii: "[")]
        out.reserveCapacity(drafts.order.count * 64)
        for i in drafts.order.indices { try accept(i, of: drafts, bytes, into: &out, &reaction) }
        out.append(UInt8(ascii: "]"))
        return out
    }

    /// Accepts one event per line, each independently. Returns a JSON array with the result of each.
    mutating func postLines(_ bytes: RawSpan, _ reaction: inout Reaction) throws(NodeError) -> [UInt8] {
        try checkWritable()
        var out = [UInt8(ascii: "[")]
        var drafts = Drafts()
        var (start, count) = (0, 0)
        // Limit the number of lines. Each line gets a result, so a body of tiny invalid lines would otherwise produce a
        // response forty times its size.
        while start < bytes.byteCount, count < 10 * Self.maximumListedEvents {
            var end = Self.lineEnd(from: start, bytes)
            defer { start = end + 1 }
            // Accept CRLF line endings.
            if end > start, bytes.unsafeLoad(fromByteOffset: end - 1, as: UInt8.self) == 0x0d { end -= 1 }
            guard end > start else { continue }
            count += 1
            do throws(NodeError) {
                guard count <= Self.maximumListedEvents else {
                    throw NodeError(
                        .tooLarge,
                        "a request may have at most \(Self.maximumListedEvents) events; send this one in another "
                            + "request")
                }
                try meter.require(for: "accepting these events")
                var fields = EventFields()
                try fields.read(bytes.extracting(start..<end))
                try add(fields, bytes, start..<end, to: &drafts)
                if drafts.order.last?.isBus == false { try checkCapacity() }
                try accept(drafts.order.count - 1, of: drafts, bytes, into: &out, &reaction)
            } catch {
                if error.status == 401 || error.status == 403 { currentRequest.partialDenial = error }
                out.append(atMost: 32) { Self.beginResult(error.status, &$0) }
                error.appendFields(to: &out)
                out.append(UInt8(ascii: "}"))
            }
        }
        out.append(UInt8(ascii: "]"))
        return out
    }

    /// The offset of the next line feed, or the end of the bytes.
    private static func lineEnd(from start: Int, _ bytes: RawSpan) -> Int {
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
    private func readList(_ bytes: RawSpan) throws(NodeError) -> Drafts {
        func scan<R>(_ step: () throws(JSONError) -> R) throws(NodeError) -> R {
            do throws(JSONError) { return try step() } catch { throw .invalid(error, in: bytes) }
        }
        var drafts = Drafts()
        var scanner = JSONScanner(bytes)
        try scan { () throws(JSONError) in
            _ = try scanner.peek(bytes)
            try scanner.enterArray(bytes)
        }
        while try scan({ () throws(JSONError) in try scanner.nextElement(bytes) }) {
            guard drafts.order.count < Self.maximumListedEvents else {
                throw NodeError(
                    .tooLarge,
                    "a list has at most \(Self.maximumListedEvents) events; split it into several requests")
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
                try add(fields, bytes, start..<scanner.at, to: &drafts)
            } catch {
                throw error.located(at: "[\(drafts.order.count)]")
            }
        }
        try scan { () throws(JSONError) in try scanner.finish(bytes) }
        guard !drafts.order.isEmpty else { throw .invalid("expected at least one event in the list") }
        return drafts
    }

    /// Validates the event in a range of the bytes, and adds it to `drafts`.
    private func add(_ fields: borrowing EventFields, _ bytes: RawSpan, _ range: Range<Int>, to drafts: inout Drafts)
        throws(NodeError)
    {
        let event = bytes.extracting(range)
        // The other events probably have the size and the kind of the first one.
        var expected: Int { min(bytes.byteCount / range.count + 1, Self.maximumListedEvents) }
        if fields.isBus {
            let draft = try busDraft(fields.bus, event)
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
            if draft.parents != nil || JSONText.withCanonical(draft.scope, event, { signals.map.has(scope: $0) }) {
                drafts.findsSignals = true
            }
        }
        if drafts.semp.isEmpty { drafts.semp.reserveCapacity(expected) }
        drafts.order.append((false, drafts.semp.count, range))
        drafts.semp.append(draft)
    }

    /// Writes the event at index `number` of the request, and appends its result to `out`.
    private mutating func accept(
        _ number: Int, of drafts: Drafts, _ bytes: RawSpan, into out: inout [UInt8], _ reaction: inout Reaction
    ) throws(NodeError) {
        let (isBus, index, range) = drafts.order[number]
        let event = bytes.extracting(range)
        let accepted =
            isBus
            ? try accept(bus: drafts.bus[index], event, &reaction)
            : try accept(listed: drafts.semp[index], event, &reaction)
        guard dryRun == nil else { return }
        out.append(atMost: 64) { out in
            Self.beginResult(accepted.status, &out)
            out.append(constant: ",\"id\":\"")
            accepted.id.write(into: &out)
            out.append(constant: "\"}")
        }
    }

    private static func beginResult(_ status: UInt16, _ out: inout ByteAppender) {
        if out.count > 1 { out.append(UInt8(ascii: ",")) }
        out.append(constant: "{\"status\":")
        if status == 201 { out.append(constant: "201") } else { out.append(json: UInt64(status)) }
    }
}
