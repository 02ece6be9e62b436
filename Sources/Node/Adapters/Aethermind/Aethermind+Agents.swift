import CRDT
import Engine
import JSON
import Kit
import Workflows

extension Aethermind {
    private static let maximumPrompts = 10_000
    private static let unknown = "There is no such agent."

    static let agentRoutes: [Route<Self>] = [
        Route(
            .get, "/api/agents", "List the agents that can be run",
            about: "These are the introduced agents, those that take work, and those that are a model and a prompt.",
            tag: agentTag, needs: [.read(.agent)]
        ) { (_, _: NoInput, tx) -> Response<[RunnableAgent]> in
            try tx.with(Workflows.self) { workflows, tx in
                try .list(workflows.agentNames(tx), tx.meter) {
                    tx.may(.read, .agent, $0) ? RunnableAgent($0, workflows, tx) : nil
                }
            }
        },
        Route(
            .post, "/api/agents", "Create an agent from a model and a prompt",
            about: "A program that takes work under its name runs it.", tag: agentTag, needs: [],
            statuses: [201: "The agent.", 200: "The agent existed, and is changed.", 507: "There are too many."]
        ) { try create($1, &$2) },
        Route(
            .get, "/api/agents/{id}", "Get an agent that can be run", tag: agentTag, needs: [.read(.agent)],
            statuses: [404: unknown]
        ) { (_, agent: AgentPath, tx) -> Response<RunnableAgent> in
            try tx.with(Workflows.self) { workflows, tx in
                let name = try workflows.name(of: agent.id, tx)
                try tx.check(.read, .agent, name)
                return .ok(RunnableAgent(name, workflows, tx))
            }
        },
        Route(
            .delete, "/api/agents/{id}", "Delete an agent that is a prompt", tag: agentTag, needs: [], traits: .end,
            statuses: [404: unknown, 409: "The agent is a program."]
        ) { (_, agent: AgentPath, tx) -> Response<NoContent> in
            let name = try tx.with(Workflows.self) { try $0.name(of: agent.id, $1) }
            try tx.check(.act, .agent, name)
            guard tx.documents.exists(DocumentKind.prompt.name(name)) else {
                throw NodeError.conflict("agent \(name.shown) is a program; DELETE /api/manifests/\(name) retires it")
            }
            return .noContent(stamp: try tx.put(DocumentKind.prompt.name(name), [.remove]))
        },
    ]

    private static func create(_ agent: NewAgent, _ tx: inout Transaction) throws -> Response<RunnableAgent> {
        try tx.check(.act, .agent, agent.name)
        let document = DocumentKind.prompt.name(agent.name)
        let isNew = !tx.documents.exists(document)
        guard !isNew || tx.keys(of: .prompt).count < maximumPrompts else {
            throw NodeError(
                status: 507,
                message: "there are \(maximumPrompts) agents made of prompts, which is the most; delete some")
        }
        let stamp = try tx.putOrCreate(document, [Workflows.promptSettings.set(agent.settings.json)])
        let created = try tx.with(Workflows.self) { RunnableAgent(agent.name, $0, $1) }
        return .with(Reply(status: isNew ? 201 : 200, stamp: stamp), created)
    }
}

private struct AgentPath: JSONRecord {
    var id: Name = ""

    static let fields: [JSONField<Self>] = [.required("id", \.id, .anyName, "The agent's name or id.")]
}

/// The stored settings of an agent that is a prompt.
private struct PromptSettings: JSONRecord {
    var model: Name = "gpt-4o-mini"
    var prompt: String?, temperature: Double?
    var timeoutMs: Int?, retries: Int?, tokens: Int?

    static let fields: [JSONField<Self>] = [
        .field("model", \.model, .name),
        .field("systemPrompt", \.prompt, .optional(.text(bytes: 1...65_536))).omittingNull,
        .field("temperature", \.temperature, .optional(.number(0...2))).omittingNull,
        .field("timeout", \.timeoutMs, .optional(.integer(1...86_400_000)), "In milliseconds.").omittingNull,
        .field("maxRetries", \.retries, .optional(.integer(0...100))).omittingNull,
        .field("maxTokens", \.tokens, .optional(.integer(1...1 << 31))).omittingNull,
    ]
}

private struct NewAgent: JSONRecord {
    var name: Name = ""
    var settings = PromptSettings()
    /// Aethermind's clients send further settings, such as `provider`, which the gateway decides here.
    var others: [(key: Name, value: JSONValue)] = []

    static let fields: [JSONField<Self>] = [.required("name", \.name, .name), .inline(\.settings), .rest(\.others)]
}

private struct RunnableAgent: JSONView {
    /// It has all numbers for every agent, because the dashboard formats them without a check.
    struct Configuration: JSONView {
        let name: Name
        let settings: PromptSettings

        static let fields: [JSONField<Self>] = [
            .computed("name", \.name, .anyName), .computed("model", \.settings.model, .anyName),
            .computed("systemPrompt", \.settings.prompt, .optional(.text)),
            .computed("temperature", { $0.settings.temperature ?? 0.7 }, .number),
            .computed("timeout", { $0.settings.timeoutMs ?? 30_000 }, .count),
            .computed("maxRetries", { $0.settings.retries ?? 3 }, .count),
            .computed("maxTokens", \.settings.tokens, .optional(.count)),
        ]
    }

    let config: Configuration
    let isBusy: Bool

    init(_ name: Name, _ workflows: borrowing Workflows, _ tx: borrowing Transaction) {
        var settings = PromptSettings(model: "")
        do throws(NodeError) {
            if let stored = try Workflows.promptSettings.value(of: name, tx) {
                settings = try PromptSettings(json: stored, .stored)
            }
        } catch {
            tx.report(error, while: "reading the prompt of \(name.shown)")
        }
        (config, isBusy) = (Configuration(name: name, settings: settings), workflows.isBusy(name))
    }

    static let schemaName: String? = "RunnableAgent"
    static let fields: [JSONField<Self>] = [
        .computed("id", { Workflows.id(of: $0.config.name).text }, .text(bytes: 0...Int.max, format: "uuid")),
        .computed("name", \.config.name, .anyName), .computed("model", \.config.settings.model, .anyName),
        .computed("status", { $0.isBusy ? "running" : "idle" }, .oneOf(["idle", "running"])),
        .computed("config", \.config, .record),
    ]
}
