import Engine
import JSON
import Kit

extension Events {
    private static let events = Tag(name: "Events and signals", label: "events", asksWho: false)
    private static let posting = Tag(name: "Events and signals", label: "events_write", asksWho: false)
    private static let signals = Tag(name: "Events and signals", label: "signals", asksWho: false)
    private static let bus = Tag(name: "Bus", label: "events", asksWho: false)
    private static let streaming = Tag(name: "Bus", label: "stream", asksWho: false)

    private static let noTopic = Operation.Answer.refusal(404, "The topic has a wildcard or an empty segment.")
    private static let before = Operation.Parameter.query(
        "before", .text(), "Only what is older than this: an event's id, its `stamp`, or a time.")
    private static let all = Operation.Parameter.limit(default: Paging.maximumLimit)
    private static let moment = Operation.Parameter.query(
        "at", .integer(0...(1 << 47) - 1),
        "The moment to read at, in milliseconds since the Unix epoch; now by default. `Hypha-Tick` says which was read."
    )
    private static let tooOld = Operation.Answer.refusal(410, "The moment lies before what can still be told.")

    package static let routes: [Endpoint<EventsRequest>] = [
        Endpoint(
            method: .post, path: "/api/events", tag: posting, summary: "Post an event",
            about: """
                With a `scope` it is a SEMP event, with a `topic` and no scope a bus event. With an `id` of your own it may be \
                sent again, to any node: for ten minutes, and while it is stored, it stays one event. Members that are not \
                known here are kept. Of an array, every node applies all events or none. As `application/x-ndjson`, with an \
                event on each line, each is accepted or refused on its own.
                """,
            body: Operation.Content(
                schema: .anyOf([.named("NewEvent"), .array(.named("NewEvent"), length: 1...Engine.maximumListedEvents)]
                ),
                otherTypes: ["application/x-ndjson"]),
            answers: [
                .created("The event as it was accepted.", .named("AnyEvent")),
                .ok(
                    "The same id again: the event as it was first stored. Of several events, what became of each.",
                    .anyOf([.named("AnyEvent"), .array(.named("EventResult"))])),
                .refusal(409, "The id is stored with another content, or `ack` asks for more nodes than there are."),
            ],
            make: { _, _, head in head.hasLines ? .postLines : .post }),
        Endpoint(
            method: .get, path: "/api/events", tag: events, summary: "The newest events",
            about:
                "Bus events if `topic` is given, else SEMP events. The newest first. A list ends at 16 MiB; then `Hypha-More` holds the next `before`.",
            parameters: [
                .query("scope", .text(), "Only events of this scope."),
                .query(
                    "topic", .text(),
                    "The bus events on this exact topic, without wildcards. Not together with `scope`."),
                .limit(default: Paging.defaultLimit), before,
            ],
            answers: [.ok("The events.", .array(.named("AnyEvent"))), noTopic], headers: ["Hypha-More"],
            make: { _, query, _ in
                let page = try query.page()
                guard let topic = query["topic"] else {
                    return query["scope"].map { .inScope($0, page) } ?? .newest(page)
                }
                guard query["scope"] == nil else {
                    throw BadQuery(message: "topic: an event has a topic or a scope; ask for one of them")
                }
                return .onTopic(topic, page)
            }),
        Endpoint(
            method: .get, path: "/api/events/scope/{scope...}", tag: events, summary: "The SEMP events of a scope",
            about: "The newest first. Slashes in the scope may come unencoded.",
            parameters: [.path("scope", .wanted, "The scope."), all, before],
            answers: [.ok("The events.", .array(.named("Event")))], headers: ["Hypha-More"],
            make: { path, query, _ in .inScope(path["scope"] ?? "", try query.page(default: Paging.maximumLimit)) }),
        Endpoint(
            method: .get, path: "/api/events/trace/{trace_id...}", tag: events, summary: "Everything in a trace",
            about:
                "The newest first: SEMP events of this trace, and bus events and messages with this correlation id. Slashes in the trace id may come unencoded.",
            parameters: [.path("trace_id", .wanted, "The trace id."), all, before],
            answers: [
                .ok("Events and messages.", .array(.anyOf([.named("Event"), .named("BusEvent"), .named("Message")])))
            ], headers: ["Hypha-More"],
            make: { path, query, _ in .inTrace(path["trace_id"] ?? "", try query.page(default: Paging.maximumLimit)) }),
        Endpoint(
            method: .get, path: "/api/events/topic/{topic...}", tag: bus, summary: "The bus events on a topic",
            about: "The newest first. The topic is an address, no pattern.",
            parameters: [.path("topic", .wanted, "The topic."), all, before],
            answers: [.ok("The events.", .array(.named("BusEvent"))), noTopic], headers: ["Hypha-More"],
            make: { path, query, _ in .onTopic(path["topic"] ?? "", try query.page(default: Paging.maximumLimit)) }),
        Endpoint(
            method: .get, path: "/api/events/{id}", tag: events, summary: "One event",
            about: "A SEMP event or a bus event, as long as the logs keep it.",
            parameters: [.path("id", .uuid, "The event's id.")],
            answers: [.ok("The event.", .named("AnyEvent")), .refusal(404, "No such event is stored here.")],
            make: { path, _, _ in .event(id: path["id"] ?? "") }),
        Endpoint(
            method: .get, path: "/api/signals", tag: signals, summary: "Signals",
            about: "By scope and pattern, not by strength.",
            parameters: [
                .query("scope", .text(), "Only those of this scope."),
                .query("pattern", .text(), "Only those of this pattern."),
                .query("min_strength", .number(0...1), "Only those that are at least as strong."), moment,
            ],
            answers: [
                .ok("The signals.", .array(.named("Signal"))), tooOld,
                .refusal(422, "More than 100,000 signals, or 16 MiB of names, match."),
            ], headers: ["Hypha-Tick"],
            make: { _, query, _ in
                .signals(
                    scope: query["scope"], pattern: query["pattern"], minimumStrength: try query.strength(),
                    at: try query.moment())
            }),
        Endpoint(
            method: .get, path: "/api/signals/{scope}/{pattern}", tag: signals, summary: "One signal",
            parameters: [
                .path("scope", .name, "Its scope; slashes come percent-encoded."),
                .path("pattern", .name, "Its pattern."), moment,
            ],
            answers: [.ok("The signal.", .named("Signal")), .refusal(404, "There is none, or it has faded."), tooOld],
            headers: ["Hypha-Tick"],
            make: { path, query, _ in
                .signal(scope: path["scope"] ?? "", pattern: path["pattern"] ?? "", at: try query.moment())
            }),
        Endpoint(
            method: .get, path: "/api/stream", tag: streaming, summary: "Events as they happen, as Server-Sent Events",
            about: """
                Each comes as `event: message` with its cursor as `id:`. Without `scope` and `topic` it is every SEMP event; \
                chat messages come to members that give their `agent` and the topic `Messages`. Of a `group`, one consumer in \
                the cluster gets each event.
                """,
            parameters: streamParameters,
            answers: [
                Operation.Answer(status: 200, about: "An endless stream.", schema: .text(), type: "text/event-stream"),
                .refusal(409, "The group has another filter or other options."),
                .refusal(507, "The disk is full, and the group would have to be made."),
            ],
            make: { _, query, head in .stream(try query.stream(head)) }),
    ]

    private static let streamParameters: [Operation.Parameter] = [
        .query("scope", .text(), "SEMP events on scopes like this: `*` is one segment, `>` at the end the rest."),
        .query("topic", .text(), "Bus events on topics like this."),
        .list("types", "Only events of these types."),
        .list("agents", "Only events of these agents, of bus events sources."),
        .query("cursor", .text(), "Where to go on: a cursor, `earliest`, or nothing for what comes from now on."),
        Operation.Parameter(
            name: "Last-Event-ID", place: .header, schema: .text(),
            about: "The same, as browsers send it when they connect again; it goes before `cursor`."),
        .query("agent", .name, "Who listens, for presence and direct messages."),
        .query("group", .text(length: 1...128, pattern: "^[ -~]+$"), "The queue group to take part in."),
        .query(
            "ack", .text(choices: ["manual", "auto"]),
            "Of a group: `manual` by default, and an event is done when the client acknowledges it; with `auto` it is done "
                + "when it was sent, and lost if the client dies with it."),
        .query("ack_deadline_ms", .integer(10...86_400_000), "Of a group: when an event goes to another consumer."),
        .query("max_attempts", .integer(1...100), "Of a group: how often an event is handed out."),
        .query("max_in_flight", .integer(1...10_000), "Of a consumer: how many events it gets at once."),
        .query("dead_letter_topic", .name, "Of a group: where events go that nobody could handle."),
        .query(
            "takeover", .text(choices: ["afterDead", "majorityOnly", "never"]),
            "Of a group: who decides in place of a node that is gone."),
        .query(
            "sharing", .text(choices: ["nearest", "even", "related"]),
            "Of a group: whether a consumer at the event's node comes first, all get the same, or events with one "
                + "correlation id go to one consumer."),
    ]

    // MARK: - Schemas

    package static let schemas: [NamedSchema] = [
        NamedSchema(
            name: "EventResult",
            schema: .object([
                .required("status", .integer(200...599), "As the request of its own would have."),
                .maybe("id", .uuid, "Of an accepted event."), .maybe("message", .text(), "Why it was refused."),
            ])),
        NamedSchema(
            name: "NewEvent", schema: .anyOf([.named("NewProposal"), .named("NewReward"), .named("NewBusEvent")])),
        NamedSchema(
            name: "NewProposal",
            schema: .object(
                [.required("type", .text(choices: ["proposal", "ready", "test"]))] + newEvent + [
                    .required(
                        "payload",
                        .object([
                            .maybe("pattern", .text(length: 0...1_024), "The signal that it touches."),
                            .maybe("action", .text(length: 0...1_024), "The same, where there is no `pattern`."),
                        ]))
                ])),
        NamedSchema(
            name: "NewReward",
            schema: .object(
                [.required("type", .text(choices: ["reward", "penalty"]))] + newEvent + [
                    .required(
                        "payload",
                        .object([
                            .required("value", .number(), "How much; of a penalty, its size counts."),
                            .maybe("α", .optional(.number()), "How strongly it acts; 1.2 by default."),
                            .maybe(
                                "pattern", .text(length: 0...1_024),
                                "The signal that it touches; without one, those of its nearest `parent_ids`, or the 256 "
                                    + "strongest of its scope."),
                        ]))
                ])),
        NamedSchema(name: "AnyEvent", schema: .anyOf([.named("Event"), .named("BusEvent")])),
        NamedSchema(
            name: "Event",
            schema: .object(
                [
                    .required("id", .uuid),
                    .required("type", .text(choices: ["proposal", "ready", "test", "reward", "penalty"])),
                    .required("scope", .name), .required("trace_id", .name), .required("agent_id", .name),
                    .required("parent_ids", .array(.text())), .required("payload", .object([])),
                ] + Schema.accepted + [
                    .required("signals", .array(.text()), "The patterns of the signals that it touched.")
                ])),
        NamedSchema(
            name: "Signal",
            schema: .object([
                .required("id", .uuid), .required("scope", .text()), .required("pattern", .text()),
                .required("strength", .number(0...1)), .required("last_updated", .time),
                .required("alpha", .number()), .required("lambda", .number(0...1), "What stays of it after a minute."),
            ])),
        NamedSchema(
            name: "NewBusEvent",
            schema: .object([
                .required("topic", topic, "Segments between dots; topics on which only nodes publish are refused."),
                .required("type", .name), .required("source", .name, "Who says it."), .maybe("data", .any),
                .maybe("id", .uuid, "Your own, else one is made."), .maybe("correlation_id", .optional(.name)),
                .maybe("response_event", .optional(.name)), .maybe("response_topic", .optional(topic)),
            ])),
        NamedSchema(
            name: "BusEvent",
            schema: .object(
                [
                    .required("id", .uuid), .required("topic", .text()), .required("type", .text()),
                    .required("source", .text()), .maybe("correlation_id", .text()), .maybe("response_event", .text()),
                    .maybe("response_topic", .text()), .maybe("data", .any),
                ] + Schema.accepted)),
    ]

    private static let newEvent: [Schema.Property] = [
        .required("scope", .name, "Segments between dots can be filtered for."), .required("trace_id", .name),
        .required("agent_id", .name, "Who did it."), .maybe("id", .uuid, "Your own, else one is made."),
        .maybe("parent_ids", .array(.text(length: 1...256), length: 0...1_024), "Events that this one follows from."),
    ]

    /// An address: segments between dots, none of them a wildcard.
    private static let topic = Schema.text(length: 1...1_024, pattern: #"^[^.*>]+(\.[^.*>]+)*$"#)
}
