import CRDT
import Engine
import JSON
import ServiceKit

extension Events {
    private static let events = Tag("Events", label: "events", readsAgent: false)

    package static let routes: [Route<Self>] = [
        Route(posting) { (parameters, body, tx) throws(NodeError) in try post(parameters, body, &tx) },
        Route(
            .get, "/api/events", "List the newest events",
            about: "Bus events if `topic` is given, otherwise SEMP events, the newest first.", tag: events,
            needs: [.read(.scope, "{scope}")], statuses: [200: "The events."]
        ) { (_, query: EventQuery, tx) -> Response<[Encoded<AnyEvent>]> in
            if let topic = query.topic { return try list(matching: topic, query.window, tx) }
            if let scope = query.scope { return try list(.semp, on: scope, query.window, tx) }
            return try list(.filter(.everySEMPEvent), query.window, tx)
        },
        Route(
            .get, "/api/events/scope/{scope...}", "List the SEMP events of a scope",
            about: "The newest first. Slashes in the scope need not be encoded.", tag: events,
            needs: [.read(.scope, "{scope}")], statuses: [200: "The events."]
        ) { (_, query: ScopeQuery, tx) -> Response<[Encoded<SEMPEvent>]> in
            try list(.semp, on: query.scope, query.window, tx)
        },
        Route(
            .get, "/api/events/trace/{trace_id...}", "List the events and messages of a trace",
            about: """
                The events with this `trace_id`, and the bus events and messages with this correlation id, the newest \
                first. Slashes in the trace id need not be encoded.
                """, tag: events, needs: [], statuses: [200: "Events and messages."]
        ) { (_, query: TraceQuery, tx) in try trace(query, tx) },
        Route(
            .get, "/api/events/topic/{topic...}", "List the bus events on a topic",
            about: "The newest first. The topic cannot be a pattern.",
            tag: Tag("Bus", label: "events", readsAgent: false),
            needs: [.read(.topic, "{topic}")],
            statuses: [200: "The events.", 404: "The topic has a wildcard or an empty segment."]
        ) { (_, query: TopicQuery, tx) -> Response<[Encoded<BusEvent>]> in
            try list(.bus, on: query.topic, query.window, tx)
        },
        Route(
            .get, "/api/events/{id}", "Get an event",
            about: "Returns a SEMP event or a bus event, as long as it is retained.",
            tag: events, needs: [], statuses: [200: "The event.", 404: "No such event is stored at this node."]
        ) { (_, path: EventPath, tx) in .ok(try event(path, tx)) },
    ]

    private static var posting: Operation {
        var operation = Operation(
            .post, "/api/events", "Post an event",
            about: """
                An event with a `scope` is a SEMP event, and one with a `topic` and no scope is a bus event. With \
                your own `id`, the request is safe to repeat at any node, for ten minutes and as long as the event is \
                stored. Unknown fields are kept. An array of events is applied atomically. In `application/x-ndjson`, \
                each line is accepted or refused separately.
                """, tag: Tag("Events", label: "events_write", readsAgent: false), needs: [],
            traits: RequestTraits(.write, needsState: false, needsWritable: false),
            statuses: [
                201: "The event as it was accepted. On a live topic it is not stored, and its `seq` is 0.",
                409:
                    "The id already exists with different content, or `ack` requires more nodes than exist or a stored topic.",
            ], audit: .exempt(.content), input: RequestLayout<PostingHeaders>(pathNames: [], hasBody: false),
            output: AnyEvent.self)
        operation.idempotency = .byID
        operation.accept(Either<NewEvent, NewEvents>.self, otherTypes: ["application/x-ndjson"])
        operation.respond(
            200, "For a known id, the event as it was first stored. For several events, the result of each.",
            Either<AnyEvent, [EventResult]>.self)
        return operation
    }
}

struct PostingHeaders: JSONRecord {
    static let prefer = "Prefer"

    var traceparent = "", preferences = ""

    static let fields: [JSONField<Self>] = [
        .field("traceparent", \.traceparent, .text, "A W3C trace context, which the events keep if it is valid.")
            .inHeader,
        .field(
            prefer, \.preferences, .text,
            "With `handling=lenient`, an ack level does not apply to the events of live topics."
        ).inHeader,
    ]

    /// RFC 7240, section 4.4. A server must ignore the preferences that it does not know.
    static func isLenient(_ header: String) -> Bool {
        let lenient = "handling=lenient".utf8
        return header.utf8.elementsEqual(lenient)
            || header.utf8.filter { !" \"".utf8.contains($0) }.split(separator: UInt8(ascii: ",")).contains {
                $0.elementsEqual(lenient)
            }
    }
}

// MARK: - Queries

/// The part of the history that an event list covers.
struct EventWindow: JSONRecord {
    /// The default limit is the maximum, because clients of the SEMP event protocol expect the complete list for a
    /// scope or trace in one response.
    var paging = Page<HybridTimestamp>(limit: Paging.maximumLimit)
    var before: String?

    static let fields: [JSONField<Self>] = [
        .field("before", \.before, .optional(.text), "Only events before this time, stamp or event id."),
        .inline(\.paging),
    ]

    /// Returns the paging options, with `before` as the cursor if the request has none.
    func page(of list: SearchKey, _ tx: borrowing Transaction) throws(NodeError) -> Page<HybridTimestamp> {
        var page = paging
        if page.cursor == nil { page.cursor = try tx.stamp(before: before, in: list) }
        return page
    }
}

private struct EventQuery: JSONRecord {
    var scope: Name?, topic: Name?, window = EventWindow(paging: Page())

    static let fields: [JSONField<Self>] = [
        .field("scope", \.scope, .optional(.anyName), "Only events of this scope."),
        .field(
            "topic", \.topic, .optional(.anyName),
            "The bus events on this topic, or the readable ones on all topics that match this pattern. Not with `scope`."
        ),
        .inline(\.window),
    ]

    func validate() throws(NodeError) {
        if scope != nil, topic != nil {
            throw .invalid(field: "topic", "an event has a topic or a scope; give only one of them")
        }
    }
}

private struct ScopeQuery: JSONRecord {
    var scope: Name = "", window = EventWindow()
    static let fields: [JSONField<Self>] = [
        .required("scope", \.scope, .anyName, "The scope."), .inline(\.window),
    ]
}

private struct TopicQuery: JSONRecord {
    var topic: Name = "", window = EventWindow()
    static let fields: [JSONField<Self>] = [
        .required("topic", \.topic, .anyName, "The topic."), .inline(\.window),
    ]
}

struct TraceQuery: JSONRecord {
    var trace: Name = "", window = EventWindow()
    static let fields: [JSONField<Self>] = [
        .required("trace_id", \.trace, .anyName, "The trace id."), .inline(\.window),
    ]
}

struct EventPath: JSONRecord {
    var id = "", topic: Name?, scope: Name?

    static let fields: [JSONField<Self>] = [
        .required("id", \.id, .text(bytes: 0...Int.max, format: "uuid"), "The event's id."),
        .field("topic", \.topic, .optional(.anyName), "Only on this topic. Other topics may use the same id."),
        .field("scope", \.scope, .optional(.anyName), "Only in this scope. Not with `topic`."),
    ]

    func validate() throws(NodeError) {
        guard topic == nil || scope == nil else { throw .badQuery("scope", "give either a topic or a scope") }
    }
}

// MARK: - Schemas for the API reference

private struct NewEvents: JSONRepresentable {
    let events: [NewEvent]
    static let jsonType = JSONType<[NewEvent]>.list(of: .record, count: 1...EventWriter.maximumEvents)
        .converting(read: { Self(events: $0) }, write: { $0.events })
}

private struct EventResult: JSONView {
    let status: Int, id: UUID, error: NodeError

    static let schemaName: String? = "EventResult"
    static let fields: [JSONField<Self>] = [
        .computed("status", \.status, .integer(200...599), "The status that the event would have as a single request."),
        .computed("id", \.id, .uuid, "The id of an accepted event.").omittingNull,
        .inline(computed: \.error).omittingNull,
    ]
}

/// The fields that identify a direct message. The mailbox routes describe all of them.
struct TracedMessage: JSONView {
    let id: UUID, correlation: Name, accepted: AcceptedFields

    static let fields: [JSONField<Self>] = [
        .computed("id", \.id, .uuid), .computed("correlation_id", \.correlation, .name), .inline(computed: \.accepted),
    ]
}
