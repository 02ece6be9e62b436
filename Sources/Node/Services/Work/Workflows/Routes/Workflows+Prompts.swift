import CRDT
import Engine
import JSON
import ServiceKit

/// The agents that can be run by name: registered agents, connected workers and prompts.
extension Workflows {
    package func agentNames(_ tx: borrowing Transaction) throws(NodeError) -> [Name] {
        // Collecting the keys is most of the work, so the limit is checked first.
        let count = [DocumentKind.agent, .prompt].reduce(0) { $0 + tx.documents.usage(ofKind: $1.rawValue).count }
        try tx.meter.require(steps: 20 * count, for: "looking through all \(count) agents")
        let known = tx.keys(of: .agent) + tx.keys(of: .prompt)
        try tx.meter.require(for: "looking through all \(count) agents")
        return Set(known + tx.reading(TaskBoard.self) { Array($0.workers.agents) }).sorted()
    }

    /// The name of the agent with this UUID. Any other text is taken as a name.
    package func name(of id: Name, _ tx: borrowing Transaction) throws(NodeError) -> Name {
        guard UUID(id.text) != nil, !canRun(id, tx) else { return id }
        let wanted = Name(id.text.lowercased())
        return try agentNames(tx).first { Executions.id(of: $0) == wanted } ?? id
    }

    package func canRun(_ agent: Name, _ tx: borrowing Transaction) -> Bool {
        tx.agents.exists(agent) || Prompt.exists(agent, tx)
            || tx.reading(TaskBoard.self) { $0.workers.isConnected(agent) }
    }

    package func isBusy(_ agent: Name, _ tx: borrowing Transaction) -> Bool {
        tx.reading(TaskBoard.self) { $0.claimedCount(by: agent) > 0 }
    }

    /// Starts an execution with one step for an agent, whose task has the `metadata`.
    package mutating func run(
        _ request: RunAgent, metadata: JSONValue? = nil, _ tx: inout Transaction
    ) throws(NodeError) -> Response<ExecutionView> {
        let agent = try name(of: request.agent, tx)
        let isRetry = request.start.id.map { tx.documents.exists(DocumentKind.execution.name($0)) } ?? false
        guard isRetry || canRun(agent, tx) else {
            throw .notFound(
                "there is no agent \(agent.shown); start it, or register it with PUT /api/agents/{agent_id}")
        }
        let step = JSONValue.members([
            "id": "answer", "agent_id": .name(agent), "input": "{{input}}", "metadata": metadata?.asConstantTemplate,
        ])
        return try start(Definitions.unnamed, bringing: WorkflowDefinition(steps: [step]), request.start, &tx)
    }
}
