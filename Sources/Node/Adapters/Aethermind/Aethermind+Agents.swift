import Agents
import CRDT
import Engine
import JSON
import ServiceKit
import Work

extension Aethermind {
    private static let unknown = "There is no such agent."

    static let agentRoutes: [Route<Workflows>] = [
        Route(
            .get, "/api/agents", "List the agents that can be run",
            about: "Includes registered agents, workers, and agents defined by a model and a prompt.",
            tag: tag, needs: [.read(.agent)]
        ) { (workflows: inout Workflows, page: CompletePage, tx) -> Response<[RunnableAgent]> in
            try page.page.response(sorting: workflows.agentNames(tx), tx.meter) {
                tx.may(.read, .agent, $0) ? RunnableAgent($0, workflows, tx) : nil
            }
        },
        Route(
            .post, "/api/agents", "Create an agent from a model and a prompt",
            about: "A gateway runs the agent, unless a worker claims tasks under its name.", tag: tag, needs: [],
            statuses: [
                201: "The agent.", 200: "The existing agent was updated.", 507: "The limit of agents is reached.",
            ], audit: .exempt(.agentState)
        ) { try create($1, $0, &$2) },
        Route(.get, "/api/agents/{id}", "Get an agent", tag: tag, needs: [.read(.agent)], statuses: [404: unknown]) {
            (workflows: inout Workflows, agent: AgentPath, tx) -> Response<RunnableAgent> in
            .ok(RunnableAgent(try agent.name(to: .read, workflows, tx), workflows, tx))
        },
        Route(
            .delete, "/api/agents/{id}", "Delete a prompt-based agent", tag: tag, needs: [], traits: .end,
            statuses: [404: unknown, 409: "The agent is not prompt-based."], audit: .unlessOwn("prompt.deleted")
        ) { (workflows: inout Workflows, agent: AgentPath, tx) -> Response<NoContent> in
            let name = try agent.name(to: .act, workflows, tx)
            guard Prompt.exists(name, tx) else {
                throw NodeError.conflict(
                    "agent \(name.shown) is not a prompt agent; retire it with DELETE /api/agents/\(name)")
            }
            return .noContent(stamp: try tx.with(Agents.self) { try $0.deletePrompt(of: name, &$1) })
        },
        Route(
            .post, "/api/agents/{agent_id}/execute", "Run one agent, by its name or id", tag: tag,
            needs: [.start(Definitions.unnamed)], traits: Workflows.writesThenWaits, statuses: Workflows.started,
            audit: .exempt(.work)
        ) { (workflows: inout Workflows, request: AgentRun, tx) -> Response<ExecutionView> in
            try workflows.run(request.run, metadata: request.context, &tx)
        },
    ]

    private static func create(
        _ agent: NewAgent, _ workflows: borrowing Workflows, _ tx: inout Transaction
    ) throws -> Response<RunnableAgent> {
        let reply = try tx.with(Agents.self) { try $0.setPrompt(agent.settings, of: agent.name, &$1) }
        return .with(reply, RunnableAgent(agent.name, workflows, tx))
    }
}

private struct AgentRun: JSONRecord {
    var run = Workflows.RunAgent()
    var context: JSONValue?
    var streams = false

    static let fields: [JSONField<Self>] = [
        .inline(\.run), .ifSet("context", \.context, .object, "The agent receives it as the task's `metadata`."),
        .field("stream", \.streams, .bool, "A hint: progress always goes to the WebSocket, and the result is whole."),
    ]
}

struct AgentPath: JSONRecord {
    var id: Name = ""

    static let fields: [JSONField<Self>] = [.required("id", \.id, .anyName, "The agent's name or id.")]

    func name(to verb: Grant.Verb, _ workflows: borrowing Workflows, _ tx: borrowing Transaction) throws -> Name {
        let name = try workflows.name(of: id, tx)
        guard workflows.canRun(name, tx) else { throw NodeError.notFound("there is no agent \(id.shown)") }
        try tx.check(verb, .agent, name)
        return name
    }
}

private struct NewAgent: JSONRecord {
    var name: Name = "", provider: Name?
    var settings = Prompt()

    static let fields: [JSONField<Self>] = [
        .required("name", \.name, .name), .field("model", \.settings.model, .name),
        .ifSet("provider", \.provider, .name, "A provider of the gateway. The model becomes `PROVIDER/MODEL`."),
        .ifSet("systemPrompt", \.settings.system, Prompt.systemType),
        .ifSet("temperature", \.settings.temperature, Prompt.temperatureType),
        .ifSet("maxTokens", \.settings.maximumTokens, Prompt.tokensType),
        .ifSet(
            "timeout", \.settings.timeoutMs, Prompt.timeoutType,
            "The default timeout of an attempt, in milliseconds."),
        .ifSet("maxRetries", \.settings.retries, Prompt.retriesType, "The default number of retries."),
        .ifSet(
            "config", \.settings.metadata, .object,
            "The other fields may also be set here. Any further ones are kept, and returned in `config`."),
        .readOnly(["id", "status"]),
    ]

    /// Moves the known settings out of `config`. One that is also at the top level must have the same value there.
    static func normalized(_ json: JSONValue) throws(NodeError) -> JSONValue {
        guard case .object(let given) = json, case .object(let config)? = json["config"] else { return json }
        let known = Set(fieldNames).subtracting(["config"])
        let (settings, others) = (config.filter { known.contains($0.key) }, config.filter { !known.contains($0.key) })
        if let key = settings.first(where: { json[$0.key]?.means($0.value) == false })?.key {
            throw .invalid(field: "config.\(key)", "differs from \(key); change both, or give only one of them")
        }
        return .object(
            given.filter { $0.key != "config" } + settings.filter { json[$0.key] == nil }
                + (others.isEmpty ? [] : [(key: "config", value: .object(others))]))
    }

    mutating func validate() throws(NodeError) {
        if let provider { settings.model = "\(provider)/\(settings.model)" }
        guard settings.model.bytes.count <= Name.maximumBytes else {
            throw .invalid(field: "model", "may have \(Name.maximumBytes) bytes with its provider; use a shorter name")
        }
    }
}

private struct RunnableAgent: JSONView {
    /// Unset temperature, timeout and retries are reported as defaults, because the dashboard formats them without a
    /// null check.
    struct Configuration: JSONView {
        let name: Name
        let settings: Prompt

        static let fields: [JSONField<Self>] = [
            .computed("name", \.name, .anyName), .computed("model", \.settings.model, .anyName),
            .computed("systemPrompt", \.settings.system, .optional(.text)),
            .computed("temperature", { $0.settings.temperature ?? 0.7 }, .number),
            .computed("timeout", { $0.settings.timeoutMs ?? 300_000 }, .count),
            .computed("maxRetries", { $0.settings.retries ?? 3 }, .count),
            .computed("maxTokens", \.settings.maximumTokens, .optional(.count)),
        ]

        /// Includes the settings that the client has given and that Hypha does not use.
        var merged: JSONValue { settings.metadata?.overwritten(by: json) ?? json }
    }

    let config: Configuration
    let isBusy: Bool

    init(_ name: Name, _ workflows: borrowing Workflows, _ tx: borrowing Transaction) {
        tx.meter.charge(steps: 70)
        var settings = Prompt()
        if let stored = Prompt(of: name, tx) { settings = stored } else { settings.model = "" }
        (config, isBusy) = (Configuration(name: name, settings: settings), workflows.isBusy(name, tx))
    }

    static let schemaName: String? = "Agent"
    static let fields: [JSONField<Self>] = [
        .computed("id", { Executions.id(of: $0.config.name).text }, .text(bytes: 0...Int.max, format: "uuid")),
        .computed("name", \.config.name, .anyName), .computed("model", \.config.settings.model, .anyName),
        .computed("status", { $0.isBusy ? "running" : "idle" }, .oneOf(["idle", "running"])),
        .computed("config", \.config.merged, .object, "The settings, with the names that they have in a request."),
    ]
}
