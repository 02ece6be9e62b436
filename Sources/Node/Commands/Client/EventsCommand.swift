import Client
import JSON
import Transport

/// `hypha events`: prints one line per event. The newest comes last, directly above the prompt.
struct EventsCommand: Command {
    var access = Access()
    var scope: String?
    var trace: String?
    var id: String?
    var limit: Int?
    var clock = ClockOption()

    static let page = HelpPage(
        name: "events", summary: "List events, the newest last.", detail: ClockOption.explanation,
        examples: [
            ("events --limit 20", "the last twenty"), ("events --scope ui.login", "those of one scope"),
            ("events --id 9b2f6c1e-5f0a-4d59-9a3e-0c6f1d2b7a48 --json", "one, whole"),
        ])

    static var flags: [Flag<Self>] {
        [
            .value("scope", "SCOPE", \.scope, "Only this scope", variable: false, Read.text),
            .value("trace", "ID", \.trace, "Only this trace", variable: false, Read.text),
            .value("id", "UUID", \.id, "Only this event", variable: false, Read.text),
            .value(
                "limit", "COUNT", \.limit, "At most so many", default: "100", variable: false, Read.integer(1...10_000)),
            ClockOption.flag(\.clock),
        ] + Access.flags(\.access)
    }

    func check() throws(UsageError) {
        let chosen = [("scope", scope), ("trace", trace), ("id", id)].filter { $0.1 != nil }.map { "--\($0.0)" }
        guard chosen.count < 2 else {
            throw Self.refusal("\(chosen.joined(separator: " and ")) cannot go together; choose one")
        }
    }

    func run() throws -> Int32 {
        let chosen = [("/", id), ("/scope/", scope), ("/trace/", trace)].first { $0.1 != nil }
        let path = chosen.map { $0.0 + ($0.1 ?? "").percentEncoded } ?? ""
        let limit = id == nil ? query([("limit", limit.map { "\($0)" })]) : ""
        let (found, _) = try clock.ask(access.node, "GET", "/api/events\(path)\(limit)")
        let events = found.elements.map { $0.reversed() } ?? [found]
        say(events.map { access.json ? line($0) : eventText($0) + "\n" }.joined())
        if events.isEmpty, !access.json { say("no events\n") }
        return 0
    }
}

/// One event in one line: time, type, scope, agent, payload, id.
func eventText(_ event: JSONValue) -> String {
    let cell = { (key: String) in printable(event[key]?.plain ?? "-") }
    var payload = event["payload"].map { String(decoding: $0.encoded(), as: UTF8.self) } ?? "{}"
    if payload.count > 120 { payload = payload.prefix(119) + "…" }
    return [
        cell("timestamp"), padded(cell("type"), 8), padded(cell("scope"), 16), padded(cell("agent_id"), 12),
        printable(payload), cell("id"),
    ].joined(separator: "  ")
}
