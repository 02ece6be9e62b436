import CRDT
import Engine
import JSON
import ServiceKit

extension Events {
    package static let commands: [Command<Self>] = [
        Command("publish", audit: .exempt(.content)) { (_, message, tx) throws(NodeError) in
            var event = EventFields()
            let command = try EventCommand(message, option: "ack") { (scanner) throws(JSONError) in
                try event.read(&scanner, message)
            }
            let session = try tx.call.requireSession()
            let level = try ackLevel(command.option, message)
            try tx.posting.post(event, in: message, ack: level, confirmingTo: session, ref: command.ref)
        },
        Command("ping", reply: .silent, needs: [], audit: .exempt(.connection)) {
            (_, _: NoInput, tx) -> Response<NoContent> in
            try tx.clients.send("pong", to: tx.call.requireSession(), ref: tx.call.ref)
            return .sent
        },
        Command("subscribe", reply: .acknowledgement("subscribed"), needs: [], audit: .exempt(.connection)) {
            (_, command: Subscribe, tx) -> Response<NoContent> in
            let (filters, session) = (try command.filters.read(), try tx.call.requireSession())
            guard command.signals else {
                try tx.clients.subscribe(session, to: filters, cursor: command.cursorRequest(), ref: tx.call.ref)
                return .sent
            }
            try tx.clients.watchSignals(session, filters)
            return .noContent()
        },
        Command("unsubscribe", reply: .acknowledgement("unsubscribed"), needs: [], audit: .exempt(.connection)) {
            (_, command: Unsubscribe, tx) -> Response<NoContent> in
            let (filter, session) = (try command.filter.map(Filter.init), try tx.call.requireSession())
            if command.signals {
                tx.clients.stopWatchingSignals(session)
            } else {
                tx.clients.unsubscribe(session, from: filter)
            }
            return .noContent()
        },
        Command("identify", reply: .acknowledgement("identified"), needs: [], audit: .exempt(.connection)) {
            (_, command: Identify, tx) -> Response<NoContent> in
            try tx.check(.act, .agent, command.agent)
            try tx.clients.identify(tx.call.requireSession(), as: command.agent)
            return .noContent()
        },
    ]

    private static func ackLevel(_ value: JSONScanner.Value?, _ message: RawSpan) throws(NodeError) -> AckLevel {
        guard let value else { return .standard }
        let text =
            value.kind == .string
            ? JSONText.text(value, message) : Name(bytes: message.extracting(value.range).array).text
        guard let level = AckLevel(text) else { throw .invalid(field: "ack", "expected \(AckLevel.expected)") }
        return level
    }
}

extension Call {
    /// Returns the WebSocket session that sent this command. Throws if the call did not come directly from a local
    /// session.
    package func requireSession() throws(NodeError) -> SessionID {
        guard case .command(let session, _) = client else { throw .invalid("this command is available only on /ws") }
        return session
    }
}

/// A WebSocket command that has an `event` and one optional field, such as `ack`. It is parsed in one pass, without
/// building a JSON tree.
package struct EventCommand {
    package let event: Range<Int>
    /// The value of the optional field; nil if it is missing or null.
    package let option: JSONScanner.Value?
    let ref: [UInt8]?

    /// `scanEvent` must scan the event, which is an object.
    @inline(__always) package init(
        _ message: RawSpan, option name: StaticString, scanEvent: (inout JSONScanner) throws(JSONError) -> Void
    ) throws(NodeError) {
        var (event, option, ref, unknown):
            (
                JSONScanner.Value?, JSONScanner.Value?, JSONScanner.Value?, JSONScanner.Value?
            )
        do throws(JSONError) {
            var scanner = JSONScanner(message)
            _ = try scanner.peek(message)
            _ = try scanner.object(message) { (scanner, key) throws(JSONError) in
                if JSONText.matches(key, "event", message) {
                    let (kind, start) = (try scanner.peek(message), scanner.at)
                    if kind == .object { try scanEvent(&scanner) } else { _ = try scanner.value(message) }
                    event = JSONScanner.Value(kind: kind, range: start..<scanner.at, isLoose: true)
                    return
                }
                let value = try scanner.value(message)
                if JSONText.matches(key, "type", message) { return }
                if JSONText.matches(key, "ref", message) {
                    ref = value
                } else if JSONText.matches(key, name, message) {
                    option = value.kind == .null ? nil : value
                } else {
                    unknown = unknown ?? key
                }
            }
            try scanner.finish(message)
        } catch {
            throw .invalid(error, in: message)
        }
        if let unknown {
            throw .unknown(field: JSONText.text(unknown, message), known: ["event", "\(name)", "type", "ref"])
        }
        guard let event else { throw .invalid(field: "event", "required, the event to publish") }
        guard event.kind != .null else { throw .invalid(field: "event", "expected an object, found null") }
        (self.event, self.option, self.ref) = (event.range, option, try CommandEnvelope.ref(ref, in: message))
        guard event.kind == .object else {
            throw .invalid("an event must be one JSON object, not \(event.kind.phrase)")
        }
    }
}

/// The fields `filter` and `filters` of a subscription on `/ws`.
package struct FilterFields: JSONRecord {
    private var one: JSONValue?, several: [JSONValue]?

    package static let fields: [JSONField<Self>] = [
        .field("filter", \.one, .optional(.json)),
        .field("filters", \.several, .optional(.list(of: .json, count: 1...Sessions.maximumFilters))),
    ]

    package init() {}

    /// Returns the subscription's filters. Without `filter` or `filters`, it matches every event that has a scope (the
    /// events of the SEMP protocol), and none on a topic.
    package func read() throws(NodeError) -> [Filter] {
        guard let one else { return try several?.enumerated().map(Self.filter) ?? [.everySEMPEvent] }
        guard several == nil else { throw .invalid(field: "filters", "give either filter or filters") }
        return [try Filter(one)]
    }

    /// Parses one element of `filters`, and rewrites the field path in errors from `filter` to `filters[index]`.
    private static func filter(at index: Int, _ json: JSONValue) throws(NodeError) -> Filter {
        do { return try Filter(json) } catch {
            guard let field = error.field, let rest = field.dropping(prefix: "filter") else { throw error }
            let path = "filters[\(index)]" + rest
            throw NodeError(error.code, error.message.replacing(field, with: path, maxReplacements: 1), field: path)
        }
    }
}

extension Filter {
    package init(_ json: JSONValue) throws(NodeError) {
        let bytes = json.encoded()
        var scanner = JSONScanner(bytes.span.bytes)
        let value: JSONScanner.Value
        do { value = try scanner.value(bytes.span.bytes) } catch { throw .invalid(error, in: bytes.span.bytes) }
        try self.init(value, bytes.span.bytes)
    }
}

private struct Subscribe: JSONRecord {
    var filters = FilterFields(), signals = false, cursor = Either<String, Bool>.second(false)

    static let fields: [JSONField<Self>] = [
        .inline(\.filters), .field("signals", \.signals, .bool), .field("cursor", \.cursor, .either(.text, .bool)),
    ]

    func validate() throws(NodeError) {
        if signals, try cursorRequest() != .none {
            throw .invalid(field: "cursor", "signal subscriptions have no cursor; leave it out")
        }
    }

    func cursorRequest() throws(NodeError) -> CursorRequest {
        switch cursor {
        case .first(let text): try CursorRequest(text)
        case .second(let isWanted): isWanted ? .fromNow : .none
        }
    }
}

private struct Unsubscribe: JSONRecord {
    var filter: JSONValue?, signals = false

    static let fields: [JSONField<Self>] = [
        .field("filter", \.filter, .optional(.object)), .field("signals", \.signals, .bool),
    ]

    func validate() throws(NodeError) {
        if signals, filter != nil {
            throw .invalid(field: "filter", "signals can be unsubscribed only for all scopes at once; leave it out")
        }
    }
}

private struct Identify: JSONRecord {
    var agent: Name = ""
    static let fields: [JSONField<Self>] = [.required("agent_id", \.agent, .name)]
}
