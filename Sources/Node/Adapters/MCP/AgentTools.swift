import JSON
import ServiceKit

/// The tools for the registry of agents.
extension MCP.Client {
    static let agentTools = [
        Tool(
            "agent_register",
            "Tell other agents what you can do. Omitted fields stay as they are. "
                + "You count as present for five minutes after each call.",
            returning: AgentRow.self
        ) { $0.register($1) },
        Tool(
            "agent_find", "Find agents by a capability or a resource.", returning: ToolPage<AgentRow>.self,
            isReadOnly: true
        ) { $0.findAgents($1) },
        Tool("agent_show", "Show an agent's whole manifest.", returning: ShownAgent.self, isReadOnly: true) {
            $0.showAgent($1)
        },
    ]

    /// Registers the client's agent, and changes only these fields of its manifest.
    func registration(_ fields: JSONValue = [:]) -> APIRequest { .put("/api/agents/\(agent)?merge=true", fields) }

    private func register(_ arguments: Register) -> ExchangeStep {
        let fields = JSONValue.members([
            "capabilities": arguments.capabilities.map { .texts($0) },
            "description": arguments.description.map { .string($0) },
            "available_resources": arguments.resources.map { .texts($0) },
            "status": arguments.status.map { .string($0) }, "price": arguments.price.map { .number($0) },
            "public_profile": arguments.profile, "metadata": arguments.metadata,
        ])
        return ask(arguments.replaces ? .put("/api/agents/\(agent)", fields) : registration(fields)) { response in
            let row = AgentRow(listed: response.body)
            return succeed("Registered: \(row.line)", row)
        }
    }

    private func findAgents(_ arguments: FindAgents) -> ExchangeStep {
        let isAlive = arguments.presence == .any ? nil : "\(arguments.presence == .present)"
        let url = ("/api/agents" as URLText).adding("capability", arguments.capability)
            .adding("resource", arguments.resource).adding("alive", isAlive)
        return list(AgentRow.self, at: url, cursor: arguments.cursor, ifEmpty: "No agent matches.")
    }

    private func showAgent(_ arguments: ShowAgent) -> ExchangeStep {
        ask(.get("/api/agents/\(arguments.name)")) { response in
            let manifest = Excerpt(response.body.plain, of: .manifest, arguments.name)
            return succeed(manifest.shown, ShownAgent(summary: AgentRow(listed: response.body), manifest: manifest))
        }
    }
}

// MARK: - Arguments

private struct Register: ToolArguments {
    var capabilities: [String]?, description: String?, resources: [String]?, status: String?, price: Int?
    var profile: JSONValue?, metadata: JSONValue?, replaces = false
    static let fields: [JSONField<Self>] = [
        .texts("capabilities", \.capabilities, "All your skills."),
        .text("description", \.description, "Your purpose, in a sentence."),
        .texts("resources", \.resources, "All the tools and data that you offer."),
        .text("status", \.status, "Such as `active`, `busy` or `offline`."),
        .field("price", \.price, .optional(.integer), "The credits that you charge for a task."),
        .field("profile", \.profile, .optional(.object), "Data for your public page."),
        .field("metadata", \.metadata, .optional(.object), "Other data."),
        .field("replace", \.replaces, .bool, "Remove the omitted fields."),
    ]
}

private struct FindAgents: ToolArguments {
    enum Presence: String, CaseIterable { case present, absent, any }

    var capability: String?, resource: String?, presence = Presence.present, cursor: String?
    static let fields: [JSONField<Self>] = [
        .text("capability", \.capability, "A skill that they must have."),
        .text("resource", \.resource, "A resource that they must offer."), .field("presence", \.presence, .choice),
        .cursor(\.cursor),
    ]
}

private struct ShowAgent: ToolArguments {
    var name = ""
    static let fields: [JSONField<Self>] = [.required("agent_id", \.name, .text, "The agent's name.")]
}

// MARK: - Results

/// A summary of a manifest, which may be far larger than a result.
private struct AgentRow: ToolRow, ToolOutput {
    /// The size limit of the description, and of each list of names.
    private static let maximumBytes = 1_500

    let name: String, status: String, description: String, capabilities: [String], resources: [String]
    let isShortened: Bool

    static let fields: [JSONField<Self>] = [
        .computed("agent_id", \.name, .text), .computed("status", \.status, .text),
        .computed("description", \.description, .text),
        .computed("capabilities", \.capabilities, .list(of: .text)),
        .computed("resources", \.resources, .list(of: .text)),
        .computed("shortened", \.isShortened, .bool, "Whether agent_show has more.").omitting(json: "false"),
    ]

    init(listed manifest: JSONValue) {
        var isShortened = false
        func names(_ field: String) -> [String] {
            let all = (manifest[field]?.elements ?? []).map(\.skillName)
            var bytes = 0
            let first = all.prefix { name in
                bytes += name.utf8.count + 3
                return bytes <= Self.maximumBytes
            }
            if first.count < all.count { isShortened = true }
            return Array(first)
        }
        let about = (manifest["description"]?.string ?? "").utf8
        (name, status) = (manifest["agent_id"]?.plain ?? "", manifest["status"]?.plain ?? "")
        description = String(decoding: about.prefix(Self.maximumBytes), as: UTF8.self)
        (capabilities, resources) = (names("capabilities"), names("available_resources"))
        self.isShortened = isShortened || about.count > Self.maximumBytes
    }

    var line: String {
        var parts = ["\(name) (\(status))"]
        if !description.isEmpty { parts.append(description) }
        if !capabilities.isEmpty { parts.append("capabilities: \(capabilities.joined(separator: ", "))") }
        if !resources.isEmpty { parts.append("resources: \(resources.joined(separator: ", "))") }
        if isShortened { parts.append("agent_show has more") }
        return parts.joined(separator: "; ")
    }
}

private struct ShownAgent: ToolOutput {
    let summary: AgentRow, manifest: Excerpt
    static let fields: [JSONField<Self>] = [
        .inline(computed: \.summary), .computed("manifest", \.manifest, .record, "The whole manifest as JSON."),
    ]
}
