import Client
import JSON

/// `hypha agents`: lists agents and their capabilities, or shows one agent.
struct AgentsCommand: Command {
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

    func run() throws -> Int32 {
        if !agent.isEmpty { return try access.show("/api/agents/\(part(agent))") }
        let filter = query([("status", status), ("capability", capability)])
        return try access.list(
            "/api/agents\(filter)", "agent", limit: limit, ["AGENT", "CONNECTED", "STATUS", "CAN", "DOES"]
        ) { agent in
            [
                agent["agent_id"], agent["online_status"], agent["status"], agent["capabilities"],
                agent["current_activities"],
            ]
        }
    }
}
