import CLISupport
import HyphaClient
import JSON

struct LogListCommand: AsyncCommand {
    var options = ClientOptions()
    var agent: String?, execution: String?, level: String?
    var limit = 100

    static let page = HelpPage(
        name: "log list", summary: "List the latest log lines of agents, oldest first.",
        examples: [
            ("log list --agent ada --level error", "show ada's errors"),
            ("log list --execution 6f3a…", "show the lines of one execution"),
        ])
    static var flags: [Flag<Self>] {
        [
            agentFilterFlag(\.agent),
            filterFlag("execution", "ID", \.execution, "Only those of this execution"),
            .value(
                "level", "debug|info|warn|error", \.level, "Only those of this level", variable: false,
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
