import CLISupport
import HyphaClient
import JSON

struct LogsCommand: AsyncCommand {
    var options = ClientOptions()
    var agent: String?, execution: String?, level: String?
    var limit = 100

    static let page = HelpPage(
        name: "logs", summary: "Show the latest log lines of agents, oldest first.",
        examples: [
            ("logs --agent ada --level error", "show ada's errors"),
            ("logs --execution 6f3a…", "show the lines of one execution"),
        ])
    static var flags: [Flag<Self>] {
        [
            .value("agent", "NAME", \.agent, "Only lines of this agent", variable: false, Read.text),
            .value("execution", "ID", \.execution, "Only lines of this execution", variable: false, Read.text),
            .value(
                "level", "debug|info|warn|error", \.level, "Only lines of this level", variable: false,
                Read.choice(["debug", "info", "warn", "error"].map { ($0, $0) })),
            limitFlag(\.limit),
        ] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        let path = Client.Path("/api/logs").query(["agent_id": agent, "execution_id": execution, "level": level])
        let lines = try await options.client.items(path, limit: limit).items.reversed()
        if options.json { return printOutput(lines.map(line).joined()) }
        guard !lines.isEmpty else { return printOutput("no log lines\n") }
        var table = Table(["TIME", "LEVEL", "AGENT", "MESSAGE"])
        for entry in lines {
            let head = ["created_at", "level", "agent_id"].map { cell(entry[$0]) }
            // A traceback keeps its lines.
            let rows = (entry["message"]?.plain ?? "").split(separator: "\n", omittingEmptySubsequences: false)
            for (number, row) in rows.enumerated() { table.add((number == 0 ? head : ["", "", ""]) + [String(row)]) }
        }
        printOutput(table.text)
    }
}
