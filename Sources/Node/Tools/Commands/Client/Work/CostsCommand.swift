import CLISupport
import HyphaClient
import JSON

struct CostsCommand: AsyncCommand {
    var options = ClientOptions()
    var grouping = "model"
    var listsCalls = false
    var agent: String?, execution: String?, workflow: String?, model: String?
    var limit = 100

    static let page = HelpPage(
        name: "costs", summary: "Show what model calls have cost, in sums or one by one.",
        modes: ["[--by]", "[--calls] [--agent] [--execution] [--workflow] [--model] [--limit]"],
        examples: [
            ("costs", "show the sums by model"), ("costs --by agent", "show the sums by agent"),
            ("costs --execution 6f3a…", "list the calls of one execution"),
        ])
    static var flags: [Flag<Self>] {
        [
            .value(
                "by", "model|agent|workflow|day", \.grouping, "What to sum up by", default: "model", variable: false,
                Read.choice(["model", "agent", "workflow", "day"].map { ($0, $0) })),
            .toggle("calls", \.listsCalls, "List the calls of executions, newest first", variable: false),
            .value("agent", "NAME", \.agent, "List the calls of this agent", variable: false, Read.text),
            .value("execution", "ID", \.execution, "List the calls of this execution", variable: false, Read.text),
            .value("workflow", "NAME", \.workflow, "List the calls of this workflow", variable: false, Read.text),
            .value("model", "NAME", \.model, "List the calls of this model", variable: false, Read.text),
            limitFlag(\.limit),
        ] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        guard listsCalls || [agent, execution, workflow, model].contains(where: { $0 != nil }) else {
            let summary = try await options.client.request(.get, "/api/costs/summary")
            return printOutput(options.json ? line(summary) : text(of: summary))
        }
        let path = Client.Path("/api/costs")
            .query(["agent_id": agent, "execution_id": execution, "workflow": workflow, "model": model])
        try await options.list(
            path, "call", limit: limit,
            [
                "TIME": "created_at", "EXECUTION": "execution_id", "AGENT": "agent_id", "MODEL": "model",
                "TOKENS": "total_tokens", "USD": "cost",
            ])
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
