import CRDT
import Chats
import Engine
import JSON
import Kit

/// Agents (docs/guides/agents.md): clients that introduced themselves. An agent is one document, `agent/<id>`, which is shown
/// as a manifest, as a registration and as a public profile.
package struct Agents: Service {
    package static let declarations = Declarations(
        reportedFields: [.agent: .except(["heartbeat", "last_seen", "registered"])],
        reports: [Report("AgentLifecycle", on: .agent), Report("AgentStatusUpdates", on: .agent)])

    /// How often a sign of life is written, in milliseconds: each is an entry in the log of every node.
    static let signsOfLifeEveryMs: UInt64 = 10_000

    /// The most bytes of an agent's document. Most requests about an agent read all of it.
    private static let maximumBytes = 4 << 20

    var index = AgentIndex()
    /// Agents not introduced because there are too many.
    private var refused = 0
    /// Agents that retired, and whose sessions at this node have to end.
    private var retired: [Name] = []

    package init() {}

    // MARK: - Following the log

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        switch change {
        case .document(.agent, let agent):
            index.stale.note(agent)
            if tx.clients.sessions.hasAgents, !tx.agents.exists(agent) { retired.append(agent) }
        case .everything: index.stale.noteEverything()
        case .document, .event: break
        }
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        switch occurrence {
        case .closed(_, let agent?): writeLastSeen(agent, &tx)
        // Every node notices, and one of them writes it.
        case .departed(let agent) where tx.cluster.coordinator(of: agent.text, preferred: nil) == tx.cluster.me:
            writeLastSeen(agent, &tx)
        default: break
        }
    }

    package mutating func advance(_ tx: inout Transaction) {
        if !tx.cluster.isCatchingUp { index.refresh(tx.documents) }
        for agent in retired where !tx.agents.exists(agent) {
            // The client of an adapter removes its agent while its stream is open. It ends the stream itself, and would
            // reconnect if the node did.
            for session in tx.clients.sessions.ids(of: agent) {
                guard let form = tx.clients.sessions[session]?.form, form != .adapterStream else { continue }
                tx.clients.end(session, code: 1_000, "the agent retired")
            }
        }
        retired.removeAll()
    }

    package func measure(into out: inout MetricsWriter) {
        out.gauge("agents", "Agents that are introduced, as last read.", index.count)
        out.gauge("agent_terms", "Different texts that agents are found by.", index.termCount)
        out.counter("agents_refused_total", "Agents not introduced at the bound.", refused)
    }

    /// Writes when an agent was last seen, if it has no other session at any node.
    private func writeLastSeen(_ agent: Name, _ tx: inout Transaction) {
        let name = DocumentKind.agent.name(agent)
        guard !tx.cluster.isCatchingUp, !tx.clients.presence.isOnline(agent, now: tx.now), tx.documents.exists(name),
            (try? tx.cluster.checkWritable()) != nil
        else { return }
        let (field, nowMs) = (AgentField.lastSeen.name(), tx.nowMs)
        let last = tx.documents.value(of: field, in: name).flatMap { $0.span.bytes.jsonNumber } ?? 0
        guard nowMs >= last + Self.signsOfLifeEveryMs else { return }
        _ = try? tx.put(name, [.set(field: field, value: JSONValue.number(Int(nowMs)).encoded())])
    }

    // MARK: - Writing

    /// Writes what changes of an agent, and publishes that there is a new agent or another status. Returns the agent as
    /// it is now, and the head of the answer.
    package mutating func write(
        _ changes: AgentChanges, by caller: Caller, _ tx: inout Transaction
    ) throws(NodeError) -> (AgentView, Reply) {
        let (agent, list) = (changes.agent, try changes.finished())
        if changes.resultsInGateway(tx) { try tx.agents.checkMayBeGateway() }
        let name = DocumentKind.agent.name(agent)
        if let old = changes.view {
            guard !list.isEmpty else { return (old, Reply(status: 200)) }
            try tx.checkSize(of: name, after: list, atMost: Self.maximumBytes, "an agent")
            let reply = Reply(status: 200, stamp: try tx.put(name, list))
            let view = try AgentView(existing: agent, tx)
            if !view.status.isSame(as: old.status) {
                try view.publishStatus(before: old.status, by: caller, &tx)
            }
            return (view, reply)
        }
        index.refresh(tx.documents)
        guard index.count < AgentIndex.maximum else {
            refused += 1
            throw NodeError(
                status: 507,
                message: "there are \(AgentIndex.maximum) agents already; retire those that nobody needs with DELETE "
                    + "/api/manifests/{agent_id}")
        }
        let reply = Reply(status: 201, stamp: try tx.create(name, list))
        let view = try AgentView(existing: agent, tx)
        // A new agent is in no chat.
        let manifest = Manifest(view, chats: [], tx).encoded()
        var fields: [(key: String, value: JSONValue)] = [("agentId", .name(agent))]
        // In the event the manifest lies two levels deeper. An event that is refused would hide the new agent.
        if manifest.count <= Self.maximumPublishedBytes, let manifest = try? JSONValue(manifest),
            manifest.isNested(atMost: JSONScanner.maximumDepth - 2)
        {
            fields.append(("manifest", manifest))
        }
        try tx.publish(
            topic: "AgentLifecycle", "AgentIntroduced", source: caller.agent ?? agent, JSONValue.object(fields))
        return (view, reply)
    }

    /// The most bytes of a manifest that is published with its agent's introduction.
    private static let maximumPublishedBytes = 64 << 10

    /// Removes an agent: it leaves its chats, and nothing of it stays but what it has said. Its turns and tasks are
    /// released by their services, which follow its document.
    @discardableResult
    package func retire(_ agent: Name, by caller: Caller, _ tx: inout Transaction) throws(NodeError) -> HybridTimestamp
    {
        try tx.agents.check(agent)
        try tx.with(Chats.self) { try $0.retire(agent, &$1) }
        let attention = DocumentKind.attention.name(agent)
        if tx.documents.exists(attention) { try tx.put(attention, [.remove]) }
        let stamp = try tx.put(DocumentKind.agent.name(agent), [.remove])
        try tx.publish(
            topic: "AgentLifecycle", "AgentRetired", source: caller.agent ?? agent,
            ["agentId": .name(agent), "by": .optional(caller.agent?.text)] as JSONValue)
        return stamp
    }

    // MARK: - Finding

    /// The ids of the agents whose definitions may have this name and these events, in order. The name of an agent
    /// without a definition is its id.
    package mutating func find(
        name: Name?, consumed: Name?, produced: Name?, _ tx: borrowing Transaction
    ) -> [Name] {
        index.refresh(tx.documents)
        var found: [Name] = []
        index.find([(.label, name), (.consumed, consumed), (.produced, produced)]) { number in
            found.append(index.id(number))
            return true
        }
        guard let name, !found.contains(name) else { return found }
        return (found + [name]).sorted()
    }

    /// The most agents of one list.
    static let maximumListed = 1_000

    /// The ids of the agents that have all of some terms, in order. The index must have been refreshed.
    func find(
        _ terms: [(AgentTerm, Name?)], after: Name?, atMost limit: Int,
        where isWanted: (UInt32) -> Bool = { _ in true }
    ) -> [Name] {
        let limit = min(limit, Self.maximumListed)
        var found: [Name] = []
        index.find(terms, after: after) { number in
            if isWanted(number) { found.append(index.id(number)) }
            return found.count < limit
        }
        return found
    }

    /// A list of those of the agents that the caller may read.
    func list<Item>(
        _ ids: [Name], _ tx: inout Transaction, _ item: (AgentView, inout Transaction) throws -> Item
    ) throws(NodeError) -> Response<[Item]> {
        try .list(ids, tx.meter, atMost: Paging.maximumBulkBytes) { id in
            guard tx.may(.read, .agent, id), let view = AgentView(id, tx.documents) else { return nil }
            tx.meter.charge(steps: view.steps)
            return try item(view, &tx)
        }
    }
}

extension AgentView {
    /// Publishes the agent's status and focus.
    func publishStatus(before: String, by caller: Caller, _ tx: inout Transaction) throws(NodeError) {
        let data: JSONValue = [
            "agentId": .name(id), "newStatus": .string(status), "oldStatus": .string(before),
            "currentFocus": .optional(AttentionQueue.focus(of: id, tx)?.text),
        ]
        try tx.publish(topic: "AgentStatusUpdates", "AgentStatusUpdated", source: caller.agent ?? id, data)
    }
}

extension Caller {
    /// Refuses agents that want to change what belongs to another agent.
    func check(is agent: Name) throws(NodeError) {
        guard let caller = self.agent, caller != agent else { return }
        throw NodeError(
            status: 403,
            message:
                "\(caller.shown) asks about what belongs to \(agent.shown); only that agent itself may, and operators, "
                + "whose requests name no agent (no Hypha-Agent, no ?agent=)")
    }
}
