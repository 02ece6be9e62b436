import HyphaClient
import CLISupport
import JSON
import Transport

/// `hypha events`: prints one line per event. The newest comes last, directly above the prompt.
struct EventsCommand: AsyncCommand {
    var options = ClientOptions()
    var topic: String?
    var scope: String?
    var trace: String?
    var id: String?
    var limit = 100
    var clock = ClockOption()

    static let page = HelpPage(
        name: "events", summary: "List events, newest last.", detail: ClockOption.explanation,
        modes: ["[--topic] [--limit]", "--scope [--limit]", "--trace [--limit]", "--id"],
        examples: [
            ("events --limit 20", "the last twenty events"),
            ("events --topic 'jobs.>'", "events on matching topics"),
            ("events --scope ui.login", "events in one scope"),
            ("events --id 9b2f6c1e-5f0a-4d59-9a3e-0c6f1d2b7a48 --json", "one event with all its fields"),
        ])

    static var flags: [Flag<Self>] {
        [
            .value(
                "topic", "PATTERN", \.topic, "Only matching topics: * is one segment, > the rest", variable: false,
                Read.text),
            .value("scope", "SCOPE", \.scope, "Only this scope", variable: false, Read.text),
            .value("trace", "ID", \.trace, "Only this trace", variable: false, Read.text),
            .value("id", "UUID", \.id, "Only this event", variable: false, Read.text),
            .count("limit", \.limit, "The maximum number of results", 1...10_000, variable: false),
            ClockOption.flag(\.clock),
        ] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        let chosen = [("/", id), ("/scope/", scope), ("/trace/", trace)].first { $0.1 != nil }
        let path = Client.Path(encoded: "/api/events" + (chosen.map { $0.0 + ($0.1 ?? "").percentEncoded } ?? ""))
        // Events on topics and events in scopes are listed by separate requests. Fetch both if no filter was given, and
        // merge them by their hybrid timestamps, whose text sorts in time order.
        var events: [JSONValue] = []
        if chosen == nil, topic == nil {
            events = try await clock.client(options).items("/api/events?topic=%3E", limit: limit).items
        }
        let request = Client.Request(.get, id == nil ? path.query(["topic": topic, "limit": "\(limit)"]) : path)
        events += try await options.client.items(from: clock.send(request, options), limit: limit)
        events = events.sorted { $0["stamp"]?.string ?? "" < $1["stamp"]?.string ?? "" }.suffix(limit)
        printOutput(events.map { options.json ? line($0) : eventText($0) + "\n" }.joined())
        if events.isEmpty, !options.json { printOutput("no events\n") }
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
