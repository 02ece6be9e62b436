import HyphaClient
import CLISupport
import JSON

/// `hypha watch`: prints events as they happen. It exits on a signal, or if the node is unreachable at startup.
struct WatchCommand: AsyncCommand {
    var nodes = [NodeURL.local]
    var json = false
    var topic: String?
    var scope: String?

    static let page = HelpPage(
        name: "watch", summary: "Print events of the whole cluster as they happen, until Ctrl-C.",
        detail:
            "If the connection is lost, the command resumes after the last event that it printed, at the next --node.",
        examples: [
            ("watch", "all events, with a topic or a scope"), ("watch --topic 'jobs.*'", "jobs.build, jobs.test, …"),
            ("watch --scope 'ui.>'", "ui.login, ui.login.form, …"),
        ])

    static var flags: [Flag<Self>] {
        [
            .value(
                "topic", "PATTERN", \.topic, "Matching topics: * is one segment, > the rest", variable: false,
                Read.text),
            .value("scope", "PATTERN", \.scope, "Matching scopes", variable: false, Read.text),
            nodesFlag(\.nodes, "Nodes, tried in order"),
            .toggle("json", \.json, "Print JSON, one value per line"),
        ]
    }

    func execute() async throws {
        var client = Client.forUser(nodes, retryTimeout: .zero)
        client.onError = { printError("\(printable("\($0)")); reconnecting") }
        let subscription = try await client.subscribe(to: filters)
        let patterns = [topic, scope].compactMap { $0 }.joined(separator: " and ")
        printError(
            "watching \(patterns.isEmpty ? "all events" : patterns) at \(nodes.map(\.description).joined(separator: ", "))"
        )
        for try await element in subscription {
            switch element {
            case .event(let event, _): printOutput(json ? line(event.json) : eventText(event.json) + "\n")
            case .gap: printError("some events were missed, because the cluster no longer stores them")
            }
        }
    }

    /// The filters for the given patterns, or for all events if there is no pattern.
    var filters: [EventFilter] {
        let given = [topic.map { EventFilter.topic($0) }, scope.map { .scope($0) }].compactMap { $0 }
        return given.isEmpty ? [.topic(">"), .scope(">")] : given
    }
}
