import CRDT
import Engine
import JSON
import ServiceKit

/// The API for posting, reading and subscribing to events, both those in a scope (the SEMP protocol) and those on a
/// topic (the bus). The engine stores events for its own use, so this service has no state.
package struct Events: Service, ~Copyable {
    package init() {}

    static func post(_ parameters: RequestParameters, _ body: RawSpan, _ tx: inout Transaction) throws(NodeError) {
        guard let id = tx.call.request else { throw .invalid("events can be posted only in a separate request") }
        var (hasLines, isTraced, isLenient) = (false, false, false)
        defer { if isTraced { tx.posting.keep(nil) } }
        // Most requests have none of the route's headers here, and a loop costs less than lookups by name.
        for (name, value) in parameters.headers.entries {
            if name == "traceparent" {
                tx.posting.keep(value)
                isTraced = true
            } else if name == PostingHeaders.prefer {
                isLenient = PostingHeaders.isLenient(value)
            } else {
                hasLines = isLines(value)
            }
        }
        tx.posting.beginLiveEvents(waivingAck: isLenient)
        defer { tx.posting.endLiveEvents() }
        if hasLines { return try tx.posting.post(lines: body, respondingTo: id) }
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
            let json = tx.events.readHistory(event, for: tx.caller, { $0.array })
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
        return try list(.address(kind, text), window, tx)
    }

    /// The newest events that match a key and that the caller may read.
    static func list<Event>(
        _ key: SearchKey, _ window: EventWindow, _ tx: borrowing Transaction,
        where matches: @escaping @Sendable (EventView, RawSpan) -> Bool = { _, _ in true }
    ) throws(NodeError) -> Response<[Encoded<Event>]> {
        try window.page(of: key, tx).inSlices(tx) { (page, tx) throws(NodeError) in
            try page.response(copying: tx.search(key, before: page.cursor, most: page.lookahead, where: matches), tx)
        }
    }

    /// Lists the newest events on a topic. For a pattern, lists those on all matching topics that the caller may read.
    static func list(
        matching topic: Name, _ window: EventWindow, _ tx: borrowing Transaction
    ) throws(NodeError) -> Response<[Encoded<AnyEvent>]> {
        guard !AddressPattern.isAddress(topic.canonical.span.bytes) else {
            try tx.check(.read, .topic, topic)
            return try list(.bus, on: topic, window, tx)
        }
        return try list(.filter(Filter(scope: nil, topic: topic.text)), window, tx)
    }

    static func trace(
        _ query: TraceQuery, _ tx: borrowing Transaction
    ) throws(NodeError) -> Response<[Encoded<Either<AnyEvent, TracedMessage>>]> {
        try list(.trace(query.trace.canonical), query.window, tx) { view, _ in !view.kind.isForMembers }
    }
}
