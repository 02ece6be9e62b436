import CRDT
import Engine
import JSON
import ServiceKit

/// The API for posting, reading and subscribing to events, both those in a scope (the SEMP protocol) and those on a
/// topic (the bus). It also serves signals, the decaying strengths that are derived from SEMP events. The engine stores
/// events and signals for its own use, so this service has no state.
package struct Events: Service {
    package init() {}

    // MARK: - Events

    static func post(_ parameters: RequestParameters, _ body: RawSpan, _ tx: inout Transaction) throws(NodeError) {
        guard let id = tx.call.request else { throw .invalid("events can be posted only in a separate request") }
        // Check whether the body is newline-delimited JSON. `Content-Type` is the only header that this route declares,
        // so take the first one and avoid the cost of a lookup by name.
        if let type = parameters.headers.values.first, isLines(type) {
            return try tx.posting.post(lines: body, respondingTo: id)
        }
        var scanner = JSONScanner(body)
        if (try? scanner.peek(body)) == .array { return try tx.posting.post(array: body, respondingTo: id) }
        try tx.posting.post(body, respondingTo: id)
    }

    private static func isLines(_ contentType: String) -> Bool {
        let lines = "application/x-ndjson".utf8
        return contentType.utf8.count >= lines.count && contentType.utf8.starts(with: lines) { $0 | 0x20 == $1 }
    }

    static func event(_ path: EventPath, _ tx: borrowing Transaction) throws(NodeError) -> Encoded<AnyEvent> {
        func isWanted(_ event: EventView, _ json: RawSpan) -> Bool {
            guard let address = path.topic ?? path.scope else { return !event.kind.isPrivate }
            return EventKey(event, json) == EventKey(event.id, path.topic == nil ? .semp : .bus, address)
        }
        guard let id = UUID(path.id), let event = try tx.event(id, where: isWanted),
            let json = tx.events.read(event, for: tx.caller, { $0.array })
        else { throw .notFound("no event \(path.id.shown) is stored at this node; it may no longer be retained") }
        return Encoded(bytes: json)
    }

    /// The newest events of a scope or on a topic.
    static func list<Event>(
        _ kind: EventKind, on address: Name, _ window: EventWindow, _ tx: borrowing Transaction
    ) throws(NodeError) -> Response<[Encoded<Event>]> {
        let text = address.canonical
        guard kind != .bus || AddressPattern.isAddress(text.span.bytes) else {
            throw .notFound(
                "\"\(address.shown)\" is not a topic; name one topic, or give a pattern to GET /api/events?topic=")
        }
        let page = try window.page(of: .address(kind, text), tx)
        let found = try tx.search(.address(kind, text), before: page.cursor, most: page.lookahead)
        return try page.response(copying: found, tx)
    }

    /// Lists the newest events on a topic. For a pattern, lists those on all matching topics that the caller may read.
    static func list(
        matching topic: Name, _ window: EventWindow, _ tx: borrowing Transaction
    ) throws(NodeError) -> Response<[Encoded<AnyEvent>]> {
        guard !AddressPattern.isAddress(topic.canonical.span.bytes) else {
            try tx.check(.read, .topic, topic)
            return try list(.bus, on: topic, window, tx)
        }
        let filter = try Filter(scope: nil, topic: topic.text)
        let page = try window.page(of: .filter(filter), tx)
        let found = try tx.search(.filter(filter), before: page.cursor, most: page.lookahead)
        return try page.response(copying: found, tx)
    }

    static func trace(
        _ query: TraceQuery, _ tx: borrowing Transaction
    ) throws(NodeError) -> Response<[Encoded<Either<AnyEvent, TracedMessage>>]> {
        let text = query.trace.canonical
        let page = try query.window.page(of: .trace(text), tx)
        let found = try tx.search(.trace(text), before: page.cursor, most: page.lookahead) { view, _ in
            !view.kind.isForMembers
        }
        return try page.response(copying: found, tx)
    }

    // MARK: - Signals

    /// Lists the signals that match a query. The list is not paginated, so a result that is too long is refused.
    static func signals(
        _ query: SignalQuery, _ tx: borrowing Transaction
    ) throws(NodeError) -> Response<Encoded<[SignalView]>> {
        let (atMs, scope) = (try moment(query.atMs, tx), query.scope?.canonical)
        var scanned = tx.events.signals.count
        if let scope { scanned = query.pattern == nil ? tx.events.signals.count(scope: scope.span.bytes) : 1 }
        try tx.meter.require(steps: scanned, for: "reading all these signals")
        let found = tx.events.signals.entries(
            scope: scope, pattern: query.pattern?.canonical, minimumStrength: query.minimumStrength, atMs: atMs,
            atMost: Paging.maximumLimit + 1)
        let bytes = found.reduce(0) { $0 + $1.scope.count + $1.pattern.count }
        guard found.count <= Paging.maximumLimit, bytes <= Paging.maximumBytes else {
            throw NodeError(
                .tooMuchWork, "too many signals for one response; narrow it with scope, pattern or min_strength"
            )
        }
        tx.meter.charge(steps: 20 * found.count, bytes: bytes)
        var out = [UInt8(ascii: "[")]
        for signal in found where tx.caller.may(.read, .scope, signal.scope.span.bytes) {
            if out.count > 1 { out.append(UInt8(ascii: ",")) }
            tx.events.append(signal: signal.pattern, in: signal.scope, signal.reading, atMs: atMs, into: &out)
        }
        out.append(UInt8(ascii: "]"))
        return .with(Reply(status: 200, tick: atMs), Encoded(bytes: out))
    }

    static func signal(
        _ path: SignalPath, _ tx: borrowing Transaction
    ) throws(NodeError) -> Response<Encoded<SignalView>> {
        let (atMs, scope, pattern) = (try moment(path.atMs, tx), path.scope.canonical, path.pattern.canonical)
        guard let reading = tx.events.signals.reading(scope: scope.span.bytes, pattern: pattern.span.bytes, atMs: atMs)
        else {
            throw .notFound(
                "no signal for pattern \"\(path.pattern.shown)\" in scope \"\(path.scope.shown)\" at that time")
        }
        var out: [UInt8] = []
        tx.events.append(signal: pattern, in: scope, reading, atMs: atMs, into: &out)
        return .with(Reply(status: 200, tick: atMs), Encoded(bytes: out))
    }

    /// Converts a wall clock time, by default the current one, to milliseconds of the hybrid logical clock, which can
    /// run ahead of the wall clock. Throws 410 if the history of signals has been compacted past that time.
    private static func moment(_ wallMs: UInt64?, _ tx: borrowing Transaction) throws(NodeError) -> UInt64 {
        let (leads, oldestMs) = (tx.documents.leads, tx.events.signals.oldestReadableMs)
        let atMs = wallMs.map(leads.stampMs(atWallMs:)) ?? tx.cluster.stampMs
        guard atMs >= oldestMs else {
            throw .gone(
                "the history of signals starts at \(leads.wallMs(atStampMs: oldestMs)) ms since the Unix epoch; "
                    + "request a later time")
        }
        return atMs
    }
}
