import CLISupport
import HyphaClient
import JSON

struct CostListCommand: AsyncCommand {
    var options = ClientOptions()
    var agent: String?, execution: String?, workflow: String?, model: String?
    var limit = 100

    static let page = HelpPage(
        name: "cost list", summary: "List model calls with their costs, newest first.",
        examples: [
            ("cost list --agent ada", "ada's calls"), ("cost list --execution 6f3a…", "the calls of one execution"),
        ])
    static var flags: [Flag<Self>] {
        [
            agentFilterFlag(\.agent), filterFlag("execution", "ID", \.execution, "Only those of this execution"),
            workflowFilterFlag(\.workflow), filterFlag("model", "NAME", \.model, "Only those of this model"),
            limitFlag(\.limit),
        ] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        let path = Client.Path("/api/costs")
            .query(["agent_id": agent, "execution_id": execution, "workflow": workflow, "model": model])
        try await options.list(
            path, "call", limit: limit,
            [
                "TIME": "created_at", "EXECUTION": "execution_id", "AGENT": "agent_id", "MODEL": "model",
                "TOKENS": "total_tokens", "USD": "cost",
            ])
    }
}

struct CostSummaryCommand: AsyncCommand {
    var options = ClientOptions()
    var grouping = "model"

    static let page = HelpPage(
        name: "cost summary", summary: "Show the total cost of model calls by model, agent, workflow or day.",
        examples: [("cost summary", "the sums by model"), ("cost summary --by agent", "the sums by agent")])
    static var flags: [Flag<Self>] {
        [
            .value(
                "by", "model|agent|workflow|day", \.grouping, "The field to group by", default: "model",
                variable: false, Read.choice(["model", "agent", "workflow", "day"].map { ($0, $0) }))
        ] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        let summary = try await options.client.request(.get, "/api/costs/summary")
        printOutput(options.json ? line(summary) : text(of: summary))
    }

    private func text(of summary: JSONValue) -> String {
        func dollars(_ value: JSONValue?) -> String { fixed(value?.double ?? 0, 4) }
        guard case .object(let sums)? = summary["by_\(grouping)"], !sums.isEmpty else { return "no model calls\n" }
        var table = Table([grouping.uppercased(), "CALLS", "TOKENS", "USD"], rightAligned: [1, 2, 3])
        for (name, sum) in sums { table.add([name, cell(sum["count"]), cell(sum["tokens"]), dollars(sum["cost"])]) }
        let unpriced = summary["unpriced_tokens"]?.wholeNumber ?? 0
        return table.text + "total: \(dollars(summary["total"])) USD for \(cell(summary["total_tokens"])) tokens"
            + (unpriced > 0 ? "; \(unpriced) of them are of models without a price\n" : "\n")
    }
}
