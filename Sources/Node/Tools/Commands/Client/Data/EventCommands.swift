import CLISupport
import HyphaClient
import JSON

struct EventPublishCommand: AsyncCommand {
    var options = ClientOptions()
    var topic = "", type = ""
    var data: JSONValue?
    var agent: String?, trace: String?, id: String?
    var clock = ClockOption()

    static let page = HelpPage(
        name: "event publish", summary: "Publish an event on a topic, and print its id.",
        detail: ClockOption.explanation,
        examples: [("event publish jobs.build requested '{\"target\":\"docs\"}' --agent ada", "an event with data")])
    static var operands: [Operand<Self>] {
        [
            Operand("TOPIC", \.topic, "The topic, for example jobs.build"), Operand("TYPE", \.type, "The event's type"),
            Operand("DATA", \.data, "Any JSON", isOptional: true, Read.json(example: #"3, '"text"' or '{"n":1}'"#)),
        ]
    }
    static var flags: [Flag<Self>] {
        [
            actingAgentFlag(\.agent).required, .value("trace", "ID", \.trace, "The event's correlation_id", Read.text),
            idFlag(\.id), ClockOption.flag(\.clock),
        ] + ClientOptions.flags(\.options)
    }

    var event: JSONValue {
        .members([
            "id": id.map(JSONValue.string), "topic": .string(topic), "type": .string(type),
            "source": agent.map(JSONValue.string), "correlation_id": trace.map(JSONValue.string), "data": data,
        ])
    }

    func execute() async throws {
        let request = Client.Request(
            .post, "/api/events", body: event, retry: id == nil ? .withIdempotencyKey : .idempotent)
        let stored = try await clock.send(request, options).json()
        printOutput(options.json ? line(stored) : "\(printable(stored["id"]?.string ?? stored.plain))\n")
    }
}

/// Prints one line per event. The newest comes last, directly above the prompt.
struct EventListCommand: AsyncCommand {
    var options = ClientOptions()
    var topic: String?, scope: String?, trace: String?
    var limit = 100
    var clock = ClockOption()

    static let page = HelpPage(
        name: "event list", summary: "List events, newest last.", detail: ClockOption.explanation,
        examples: [
            ("event list --limit 20", "the last twenty events"),
            ("event list --topic 'jobs.>'", "events on matching topics"),
            ("event list --scope ui.login", "events in one scope"),
        ])
    static var flags: [Flag<Self>] {
        [
            filterFlag("topic", "PATTERN", \.topic, "Only matching topics: * is one segment, > the rest"),
            filterFlag("scope", "SCOPE", \.scope, "Only this scope"),
            filterFlag("trace", "ID", \.trace, "Only this trace"),
            .count("limit", \.limit, "The maximum number of results", 1...10_000, variable: false),
            ClockOption.flag(\.clock),
        ] + ClientOptions.flags(\.options)
    }

    func check() throws(UsageError) {
        try Self.checkOne(of: ["--topic": topic != nil, "--scope": scope != nil, "--trace": trace != nil])
    }

    func execute() async throws {
        let path: Client.Path =
            if let scope { "/api/events/scope/\(scope)" } else if let trace { "/api/events/trace/\(trace)" } else {
                "/api/events"
            }
        // Events on topics and events in scopes are listed by separate requests. Fetch both if no filter was given, and
        // merge them by their hybrid timestamps, whose text sorts in time order.
        var events: [JSONValue] = []
        if topic == nil, scope == nil, trace == nil {
            events = try await clock.client(options).items("/api/events?topic=%3E", limit: limit).items
        }
        let request = Client.Request(.get, path.query(["topic": topic, "limit": "\(limit)"]))
        events += try await options.client.items(from: clock.send(request, options), limit: limit)
        events = events.sorted { $0["stamp"]?.string ?? "" < $1["stamp"]?.string ?? "" }.suffix(limit)
        printOutput(events.map { options.json ? line($0) : eventText($0) + "\n" }.joined())
        if events.isEmpty, !options.json { printOutput("no events\n") }
    }
}

struct EventShowCommand: AsyncCommand {
    var options = ClientOptions()
    var id = ""
    var clock = ClockOption()

    static let page = HelpPage(
        name: "event show", summary: "Show an event with all its fields.", detail: ClockOption.explanation,
        examples: [("event show 9b2f6c1e-5f0a-4d59-9a3e-0c6f1d2b7a48", "one field per line")])
    static var operands: [Operand<Self>] { [Operand("ID", \.id, "The event's id")] }
    static var flags: [Flag<Self>] { [ClockOption.flag(\.clock)] + ClientOptions.flags(\.options) }

    func execute() async throws {
        options.show(try await clock.send(.init(.get, "/api/events/\(id)"), options).json())
    }
}

/// Prints events as they happen. It exits on a signal, or if the node is unreachable at startup.
struct EventFollowCommand: AsyncCommand {
    var options = ClientOptions()
    var topic: String?
    var scope: String?

    static let page = HelpPage(
        name: "event follow", summary: "Print events of the whole cluster as they happen, until Ctrl-C.",
        detail:
            "If the connection is lost, the command resumes after the last event that it printed, at the next --node.",
        examples: [
            ("event follow", "all events, with a topic or a scope"),
            ("event follow --topic 'jobs.*'", "jobs.build, jobs.test, …"),
            ("event follow --scope 'ui.>'", "ui.login, ui.login.form, …"),
        ])

    static var flags: [Flag<Self>] {
        [
            .value(
                "topic", "PATTERN", \.topic, "Matching topics: * is one segment, > the rest", variable: false,
                Read.text),
            .value("scope", "PATTERN", \.scope, "Matching scopes", variable: false, Read.text),
        ] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        let subscription = try await options.streamingClient.subscribe(to: filters)
        let patterns = [topic, scope].compactMap { $0 }.joined(separator: " and ")
        let nodes = options.nodes.map(\.description).joined(separator: ", ")
        printError("watching \(patterns.isEmpty ? "all events" : patterns) at \(nodes)")
        try await options.print(subscription, as: eventText)
    }

    /// The filters for the given patterns, or for all events if there is no pattern.
    var filters: [EventFilter] {
        let given = [topic.map { EventFilter.topic($0) }, scope.map { .scope($0) }].compactMap { $0 }
        return given.isEmpty ? [.topic(">"), .scope(">")] : given
    }
}

/// One event in one line: time, type, topic or scope, agent, content, id. A message shows its receiver as the topic.
func eventText(_ event: JSONValue) -> String {
    func field(_ keys: String...) -> JSONValue? { keys.lazy.compactMap { event[$0] }.first }
    func cell(_ value: JSONValue?, _ width: Int = 0) -> String { padded(printable(value?.plain ?? "-"), width) }
    // Choose the field names by the kind of event. A client may add fields of any name to an event with a scope, so a
    // field such as `source` or `data` must not be mistaken for its agent or payload.
    let (agent, content) =
        event["scope"] == nil
        ? (field("source", "sender"), field("data", "content")) : (event["agent_id"], event["payload"])
    var text = content.map { String(decoding: $0.encoded(), as: UTF8.self) } ?? "{}"
    if text.count > 120 { text = text.prefix(119) + "…" }
    return [
        cell(event["timestamp"]), cell(field("type", "message_type"), 8), cell(field("scope", "topic", "receiver"), 16),
        cell(agent, 12), printable(text), cell(event["id"]),
    ].joined(separator: "  ")
}
