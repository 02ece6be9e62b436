import CRDT
import Engine
import JSON
import Kit

extension DocumentKind {
    /// An agent that consists of a model and a prompt, by its name. A gateway does its work.
    package static let prompt = DocumentKind(rawValue: "prompt")
}

/// The agents that can be run by name: those that are introduced, those that take work, and prompts.
extension Workflows {
    package static let promptSettings = Stored(.prompt, "settings", .json)

    /// The model, prompt and limits of an agent; null unless it is a prompt.
    package static func settings(_ agent: Name, _ tx: borrowing Transaction) -> JSONValue {
        do throws(NodeError) { return try promptSettings.value(of: agent, tx) ?? .null } catch {
            tx.report(error, while: "reading the prompt of \(agent.shown)")
            return .null
        }
    }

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

    /// The agent with this name or id.
    package func name(of id: Name, _ tx: borrowing Transaction) throws(NodeError) -> Name {
        if tx.agents.exists(id) || tx.documents.exists(DocumentKind.prompt.name(id)) || workers.seat(of: id) != nil {
            return id
        }
        let wanted = Name(id.text.lowercased())
        guard UUID(id.text) != nil, let name = try agentNames(tx).first(where: { Self.id(of: $0) == wanted }) else {
            throw .notFound("there is no agent \(id.shown); GET /api/agents lists those that are here")
        }
        return name
    }

    /// Whether an agent is working on a step.
    package func isBusy(_ agent: Name) -> Bool { workers.isBusy(agent) }

    /// The URL of a model gateway, preferably one that is connected to this node.
    package func gatewayURL(_ tx: borrowing Transaction) -> String? {
        guard let (_, agent) = workers.find(Workers.Need(skills: [AgentDirectory.gatewaySkill]), tx) else { return nil }
        return tx.documents.fields(of: DocumentKind.agent.name(agent)).lazy.compactMap { field in
            field.name.hasSuffix("url") ? (try? JSONValue(field.value))?.string : nil
        }.first
    }

    static func definition(running agent: Name) -> WorkflowDefinition {
        WorkflowDefinition(steps: [["id": "answer", "agent": .name(agent), "input": "{{input}}"]])
    }
}
