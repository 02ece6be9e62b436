import CRDT
import Engine
import JSON
import ServiceKit
import Work

/// Prompt agents: a model and a system prompt, which a gateway runs (docs/reference/agents.md).
///
/// The `Prompt` has a document of its own, because a worker that takes over the name replaces the manifest. The agent is
/// also registered, so that every protocol can find it and give it tasks.
extension Agents {
    /// The `agent_type` of a manifest that exists only for a prompt, and is removed with it.
    static let promptType = "prompt"
    private static let promptPath = "/api/prompt-agents/{agent_id}"
    private static let unknownPrompt = "There is no such prompt agent."

    static let promptRoutes: [Route<Self>] = [
        Route(
            .get, "/api/prompt-agents", "List prompt agents", about: "Ordered by id.", tag: tag, needs: [.read(.agent)]
        ) {
            (_, page: Page<Name>, tx) -> Response<[PromptAgent]> in
            try page.response(sorting: tx.keys(of: .prompt), tx.meter) {
                tx.may(.read, .agent, $0) ? PromptAgent($0, tx) : nil
            }
        },
        Route(
            .put, promptPath, "Create a prompt agent, or replace its settings",
            about: "A gateway does its tasks. The caller also needs `use model` for its model.", tag: tag,
            needs: [.act(as: "{agent_id}")],
            statuses: [200: "The changed agent.", 201: "The new agent.", 507: full], audit: .unlessOwn("prompt.set")
        ) { (agents, new: PromptAgent, tx) -> Response<PromptAgent> in
            .with(try agents.setPrompt(new.settings, of: new.agent, &tx), new)
        },
        Route(
            .get, promptPath, "Get a prompt agent", tag: tag, needs: [.read(.agent, "{agent_id}")],
            statuses: [404: unknownPrompt]
        ) { (_, path: AgentPath, tx) -> Response<PromptAgent> in
            guard let found = PromptAgent(path.agent, tx) else { throw missingPrompt(path.agent) }
            return .ok(found)
        },
        Route(
            .delete, promptPath, "Delete a prompt agent",
            about: "This also retires the agent if its `agent_type` is `prompt`.", tag: tag,
            needs: [.act(as: "{agent_id}")], traits: .end, statuses: [404: unknownPrompt],
            audit: .unlessOwn("prompt.deleted")
        ) { (agents, path: AgentPath, tx) -> Response<NoContent> in
            .noContent(stamp: try agents.deletePrompt(of: path.agent, &tx))
        },
    ]

    private static func missingPrompt(_ agent: Name) -> NodeError {
        .notFound("there is no prompt agent \(agent.shown); create it with PUT \(promptPath)")
    }

    /// Stores a prompt, and registers its agent unless that has a manifest.
    package mutating func setPrompt(_ prompt: Prompt, of agent: Name, _ tx: inout Transaction) throws -> Reply {
        try tx.check(.act, .agent, agent)
        try tx.check(.use, .model, prompt.model)
        let isNew = !Prompt.exists(agent, tx)
        var manifest = AgentChanges(of: agent, tx)
        if manifest.view == nil { try tx.checkCapacity(toCreate: agent, of: .agent) }
        let stamp = try tx.putOrCreate(DocumentKind.prompt.name(agent), [Prompt.stored.set(prompt)])
        if manifest.view == nil {
            manifest.set(.status, .string(AgentView.defaultStatus))
            manifest.set(.type, .string(Self.promptType))
            _ = try write(manifest, by: tx.caller, &tx)
        }
        return Reply(status: isNew ? 201 : 200, stamp: stamp)
    }

    package func deletePrompt(of agent: Name, _ tx: inout Transaction) throws(NodeError) -> HybridTimestamp {
        try tx.check(.act, .agent, agent)
        guard Prompt.exists(agent, tx) else { throw Self.missingPrompt(agent) }
        guard AgentView(agent, tx)?.text(.type) == Self.promptType else {
            return try tx.put(DocumentKind.prompt.name(agent), [.remove])
        }
        return try remove(agent, by: tx.caller, &tx)
    }

    /// Whether an agent is a prompt agent, and a gateway is connected to run it.
    static func isRunByGateway(_ agent: Name, _ tx: borrowing Transaction) -> Bool {
        Prompt.exists(agent, tx) && tx.reading(TaskBoard.self) { $0.workers.hasGateway }
    }
}

private struct PromptAgent: JSONRecord {
    var agent: Name = "", settings = Prompt()

    static let schemaName: String? = "PromptAgent"
    static let fields: [JSONField<Self>] = [
        .required("agent_id", \.agent, .name, "The agent's id; encode a slash as `%2F`."), .inline(\.settings),
    ]

    init() {}

    init?(_ agent: Name, _ tx: borrowing Transaction) {
        guard let settings = Prompt(of: agent, tx) else { return nil }
        (self.agent, self.settings) = (agent, settings)
    }
}
