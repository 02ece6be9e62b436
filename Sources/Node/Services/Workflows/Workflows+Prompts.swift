import CRDT
import Engine
import JSON
import Kit

extension DocumentKind {
    /// An agent that consists of a model and a prompt, by its name. A gateway does its work.
    package static let prompt = DocumentKind(rawValue: "prompt")
}

/// The settings of an agent that consists of a model and a prompt.
package struct Prompt: JSONRecord {
    package static let stored = Stored(.prompt, "settings", jsonType)

    package var model: Name = "gpt-4o-mini"
    package var system: String?, temperature: Double?, maximumTokens: Int?
    /// These two apply when the agent runs by itself. A step of a workflow has its own.
    package var timeoutMs: Int?, retries: Int?

    package static let fields: [JSONField<Self>] = [
        .required("model", \.model, .anyName), .ifSet("system_prompt", \.system, .text),
        .ifSet("temperature", \.temperature, .number), .ifSet("max_tokens", \.maximumTokens, .count),
        .ifSet("timeout_ms", \.timeoutMs, .count), .ifSet("max_retries", \.retries, .count),
    ]

    package init() {}

    /// Nil unless the agent is a prompt.
    package init?(of agent: Name, _ tx: borrowing Transaction) {
        do throws(NodeError) {
            guard let found = try Self.stored.value(of: agent, tx) else { return nil }
            self = found
        } catch {
            tx.report(error, while: "reading the prompt of \(agent.shown)")
            return nil
        }
    }
}

/// The agents that can be run by name: those that are introduced, those that take work, and prompts.
extension Workflows {
    package func agentNames(_ tx: borrowing Transaction) throws(NodeError) -> [Name] {
        let known = tx.keys(of: .agent) + tx.keys(of: .prompt)
        try tx.meter.require(steps: 20 * known.count, for: "looking through all \(known.count) agents")
        return Set(known + workers.agents).sorted()
    }

    /// A UUID that follows from a name, and is the same at every node.
    package static func id(of name: Name) -> Name {
        let bytes = name.bytes
        return Name(UUID(computed: XXH64.hash(bytes.span.bytes), XXH64.hash(bytes.span.bytes, seed: 1)).text)
    }

    package func canRun(_ agent: Name, _ tx: borrowing Transaction) -> Bool {
        tx.agents.exists(agent) || tx.documents.exists(DocumentKind.prompt.name(agent))
            || workers.seat(of: agent) != nil
    }

    package func isBusy(_ agent: Name) -> Bool { workers.isBusy(agent) }

    /// The URL of a model gateway, preferably one that is connected to this node.
    package func gatewayURL(_ tx: borrowing Transaction) -> String? {
        guard let (_, agent) = workers.find(Workers.Need(skills: [AgentDirectory.gatewaySkill]), tx) else { return nil }
        let url = tx.documents.value(of: "metadata/url", in: DocumentKind.agent.name(agent))
        return url.flatMap { try? JSONValue($0) }?.string
    }

    /// Starts an execution with one step for an agent.
    package mutating func run(_ request: RunAgent, _ tx: inout Transaction) throws(NodeError) -> Response<ExecutionView>
    {
        guard canRun(request.agent, tx) else {
            throw .notFound("there is no agent \(request.agent.shown); start it, or introduce it with a manifest")
        }
        let prompt = Prompt(of: request.agent, tx)
        let step = JSONValue.object([("id", "answer"), ("agent_id", .name(request.agent)), ("input", "{{input}}")])
            .merging([
                "timeout_ms": prompt?.timeoutMs.map { .number($0) } ?? .null,
                "retry": prompt?.retries.map { ["attempts": .number($0 + 1)] } ?? .null,
            ])
        return try start(Self.unnamed, bringing: WorkflowDefinition(steps: [step]), request.start, &tx)
    }
}
