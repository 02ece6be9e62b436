import CRDT
import Engine
import Gossip
import JSON

/// Keeps the field `connected` set for the agents that have a session at this node.
///
/// The field tells every node that the agent's earlier heartbeats no longer count, so that the end of its connection is
/// noticed without a write. Only a heartbeat or a registration without a connection removes it. An agent that reconnects
/// any number of times therefore costs one log entry. If the write is refused, as at a full node, the agent stays present
/// until its heartbeat times out.
struct ConnectionMarks: Sendable {
    /// The agents with a session here whose field may be missing.
    private var unchecked: Set<Name> = []
    /// The agents that `write` checks next, in descending order.
    private var queue: [Name] = []
    /// When to continue, if `write` has used up the work of an event loop iteration.
    private(set) var wake: Instant?

    /// Notes that an agent's sessions or its document have changed.
    mutating func noteChange(of agent: Name, _ tx: borrowing Transaction) {
        if Self.hasSession(agent, tx) { unchecked.insert(agent) } else { unchecked.remove(agent) }
    }

    mutating func noteEverything(_ tx: borrowing Transaction) { unchecked = Set(tx.clients.sessions.agentNames) }

    mutating func write(_ tx: inout Transaction) {
        wake = nil
        guard !unchecked.isEmpty || !queue.isEmpty else { return }
        if queue.isEmpty { queue = exchange(&unchecked, with: []).sorted(by: >) }
        while let agent = queue.popLast() {
            if Self.hasSession(agent, tx), tx.agents.presence(of: agent)?.hasConnected == false {
                let mark = DocumentMap.Change.set(field: AgentField.connected.name(), value: AgentView.isMember)
                _ = try? tx.put(DocumentKind.agent.name(agent), [mark])
                tx.meter.charge(steps: Self.stepsPerWrite)
            }
            if tx.meter.isExhausted { break }
        }
        if !unchecked.isEmpty || !queue.isEmpty { wake = tx.now.advanced(milliseconds: 1) }
    }

    private static let stepsPerWrite = 200

    private static func hasSession(_ agent: Name, _ tx: borrowing Transaction) -> Bool {
        tx.clients.sessions.hasAgents && !tx.clients.sessions.ids(of: agent).isEmpty
    }
}

extension AgentChanges {
    /// Records a registration or a heartbeat. Without a connection, the agent is then present until that times out.
    package mutating func noteAlive(in field: AgentField, _ tx: borrowing Transaction) {
        set(field, .number(Int(tx.nowMs)))
        if hasLostConnection(tx) { set(.connected, .null) }
    }

    /// Records a sign of life of a registered agent. It writes only a change of the agent's condition: its first heartbeat,
    /// or the first after a silence or a connection.
    package mutating func renew(_ field: AgentField, _ tx: borrowing Transaction) {
        guard let view else { return }
        let lastMs = field == .heartbeat ? view.heartbeatMs ?? 0 : view.aliveMs
        let isDue = tx.nowMs >= lastMs + Agents.heartbeatIntervalMs || hasLostConnection(tx)
        // A program often registers several times as it starts.
        isHeartbeat = isDue || field == .heartbeat
        if isHeartbeat, view.value(.beating) == nil || hasLostConnection(tx) { noteAlive(in: .beating, tx) }
    }

    /// Whether the agent's last sign of life was a connection that has ended.
    func hasLostConnection(_ tx: borrowing Transaction) -> Bool {
        view?.value(.connected) != nil && !tx.clients.presence.isConnected(agent)
    }
}
