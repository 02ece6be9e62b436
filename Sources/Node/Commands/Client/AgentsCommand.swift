import HyphaClient
import CLISupport
import JSON

struct AgentsCommand: AsyncCommand {
    var options = ClientOptions()
    var agent = ""
    var status: String?
    var capability: String?
    var limit = 100

    static let page = HelpPage(
        name: "agents", summary: "List the registered agents, or show one.",
        modes: ["[--status] [--capability] [--limit]", "AGENT"],
        examples: [
            ("agents --capability translation", "list the agents that can translate"),
            ("agents ada", "show ada's manifest"),
        ])
    static var operands: [Operand<Self>] { [Operand("AGENT", \.agent, "Show this agent", isOptional: true)] }
    static var flags: [Flag<Self>] {
        [
            .value("status", "STATUS", \.status, "Only agents with this status", variable: false, Read.text),
            .value("capability", "NAME", \.capability, "Only agents with this capability", variable: false, Read.text),
            limitFlag(\.limit),
        ] + ClientOptions.flags(\.options)
    }

    func execute() async throws {
        if !agent.isEmpty { return try await options.show("/api/agents/\(agent)") }
        let path = Client.Path("/api/agents").query(["status": status, "capability": capability])
        try await options.list(
            path, "agent", limit: limit,
            [
                "AGENT": "agent_id", "CONNECTED": "online_status", "STATUS": "status", "CAPABILITIES": "capabilities",
                "ACTIVITIES": "current_activities",
            ])
    }
}
