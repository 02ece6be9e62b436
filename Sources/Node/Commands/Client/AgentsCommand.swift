import HyphaClient
import CLISupport
import JSON

struct AgentsCommand: AsyncCommand {
    var access = Access()
    var agent = ""
    var status: String?
    var capability: String?
    var limit = 100

    static let page = HelpPage(
        name: "agents", summary: "List the agents that introduced themselves, or show one.",
        examples: [
            ("agents --capability translation", "who can translate"), ("agents ada", "all that ada says of itself"),
        ])
    static var operands: [Operand<Self>] { [Operand("AGENT", \.agent, "Show this agent", isOptional: true)] }
    static var flags: [Flag<Self>] {
        [
            .value("status", "STATUS", \.status, "Only agents with this status", variable: false, Read.text),
            .value("capability", "NAME", \.capability, "Only agents that can do this", variable: false, Read.text),
            limitFlag(\.limit),
        ] + Access.flags(\.access)
    }

    func execute() async throws {
        if !agent.isEmpty { return try await access.show("/api/agents/\(agent)") }
        let path = Client.Path("/api/agents").query(["status": status, "capability": capability])
        try await access.list(
            path, "agent", limit: limit,
            [
                "AGENT": "agent_id", "CONNECTED": "online_status", "STATUS": "status", "CAN": "capabilities",
                "DOES": "current_activities",
            ])
    }
}
