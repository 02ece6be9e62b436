import JSON

/// An event as the cluster has stored it. A bus event is a publish/subscribe message with a topic. A SEMP event has a
/// scope instead, and reinforces or weakens signals (scores that decay over time).
public struct Event: Equatable, Sendable {
    /// All fields of the event.
    public let json: JSONValue

    /// The event's UUID, as text.
    public var id: String { json["id"]?.string ?? "" }
    /// The type that the publisher gave the event.
    public var type: String { json["type"]?.string ?? "" }
    /// The topic; nil for an event that has a scope instead.
    public var topic: String? { json["topic"]?.string }
    /// The scope; nil for an event that has a topic instead.
    public var scope: String? { json["scope"]?.string }
    /// The agent that published the event.
    public var source: String { json[scope == nil ? "source" : "agent_id"]?.string ?? "" }
    /// The event's content: the field `data` if the event has a topic, or `payload` if it has a scope.
    public var data: JSONValue { json[scope == nil ? "data" : "payload"] ?? .null }
    /// Whether the event's topic is live, so that the event is not stored.
    public var isLive: Bool { json["seq"] == 0 }
}

/// Selects events. In a pattern, `*` matches one segment and a final `>` matches one or more.
public struct EventFilter: Sendable {
    let json: JSONValue

    /// Bus events on matching topics, optionally only those of the given types.
    public static func topic(_ pattern: String, types: [String]? = nil) -> EventFilter {
        EventFilter(json: .members(["topic": .string(pattern), "types": types.map(JSONValue.texts)]))
    }

    /// Selects the events that change signals (SEMP events) in matching scopes, optionally only those of the given
    /// types.
    public static func scope(_ pattern: String, types: [String]? = nil) -> EventFilter {
        EventFilter(json: .members(["scope": .string(pattern), "types": types.map(JSONValue.texts)]))
    }
}

/// A stream of events that resumes at another node when its node fails, without losing or repeating a stored event.
///
/// Events are read as they are consumed. If the consumer falls far behind, the node closes the connection, and the
/// subscription resumes from the node's log. Iterate from one task only. The connection closes when the subscription
/// is released.
public struct Subscription: AsyncSequence, AsyncIteratorProtocol, Sendable {
    /// Where a subscription starts.
    public enum Start: Sendable {
        case now
        /// At the oldest event that the cluster still stores.
        case earliest
        /// After the event that was delivered with this cursor.
        case after(cursor: String)
    }

    /// An event, or a notice that events were missed.
    public enum Element: Equatable, Sendable {
        /// An event and its cursor. To resume after a restart, store the cursor together with the result of handling
        /// the event.
        case event(Event, cursor: String)
        /// Retention has dropped log entries that the subscriber had not seen, so it may have missed events. Each
        /// range has the fields `replica`, `from` and `to`.
        case gap(ranges: [JSONValue])
    }

    fileprivate let session: Session
    fileprivate var pending: ArraySlice<JSONValue>

    /// Returns a copy of the subscription, which shares its connection.
    public func makeAsyncIterator() -> Subscription { self }

    /// Waits for the next event or gap. If the node fails, it resumes at the next one.
    public mutating func next() async throws -> Element? {
        while true {
            let message = if let first = pending.popFirst() { first } else { try await session.next() }
            if let element = Element(message) { return element }
        }
    }
}

extension Subscription.Element {
    /// Converts a WebSocket message, or returns nil if it is neither an event nor a notice of missed events. Events
    /// without a cursor also give nil: a node sends those to a new connection before it has subscribed, so they are not
    /// part of the subscription.
    package init?(_ message: JSONValue) {
        if message["type"] == "event", let event = message["data"], let cursor = message["cursor"]?.string {
            self = .event(Event(json: event), cursor: cursor)
        } else if message["type"] == "resumed", message["recovered"] == .bool(false) {
            self = .gap(ranges: message["gaps"]?.elements ?? [])
        } else {
            return nil
        }
    }
}

extension Client {
    /// Publishes a bus event. It is stored once, even if the request is retried at another node.
    @discardableResult
    public func publish(_ topic: String, type: String, data: JSONValue? = nil) async throws -> Event {
        let event = JSONValue.members([
            "topic": .string(topic), "type": .string(type), "source": .optional(agent), "data": data,
        ])
        return Event(json: try await request(.post, "/api/events", body: event, retry: .withIdempotencyKey))
    }

    /// Subscribes to the events that match any of the filters, and returns once a node has confirmed the subscription.
    public func subscribe(to filters: [EventFilter], from start: Subscription.Start = .now) async throws -> Subscription
    {
        let session = session(subscribingTo: filters, from: start)
        return Subscription(session: session, pending: try await session.subscribe()[...])
    }

    package func session(subscribingTo filters: [EventFilter], from start: Subscription.Start) -> Session {
        let initial =
            switch start {
            case .now: ""
            case .earliest: "earliest"
            case .after(let cursor): cursor
            }
        return Session(self, agent: nil) { _, cursor in
            ["type": "subscribe", "filters": .array(filters.map(\.json)), "cursor": .string(cursor ?? initial)]
        }
    }
}
