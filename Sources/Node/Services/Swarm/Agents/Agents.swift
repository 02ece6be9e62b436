import CRDT
import Chats
import Engine
import JSON
import Mailboxes
import ServiceKit
import Work

/// The agent registry (docs/reference/agents.md).
///
/// Each registered agent is one replicated document, `agent/<id>`, from which its manifest and public profile are
/// rendered. Every element of a set is a separate field, so concurrent updates merge (`Manifest.swift`).
/// Searches use an `AgentIndex` that each node derives from the documents.
package struct Agents: Service, ~Copyable {
    package static let declarations = Declarations(
        containerKinds: [.capability, .reputation],
        reportedFields: [.agent: .except(signsOfLife)],
        clientFields: [.agent: ClientFields(.except(signsOfLife + ["status", "updated"]))],
        reports: [Report(AgentIntroduced.topic, on: .agent), Report(AgentStatusUpdated.topic, on: .agent)],
        limits: [
            CountLimit(
                "agents", 1_000_000, of: [.agent], remedy: "retire unused ones with DELETE /api/agents/{agent_id}"),
            CountLimit(
                "prompt_agents", 10_000, of: [.prompt], remedy: "delete some with DELETE /api/prompt-agents/{agent_id}"),
        ])

    private static let signsOfLife = ["heartbeat", "last_seen", "registered", "connected", "beating"]
    /// The minimum interval between writes of one sign of life. Each one is an entry in the log of every node.
    package static let heartbeatIntervalMs: UInt64 = 10_000

    /// The size limit of an agent's document. Most requests about an agent read all of it.
    private static let maximumBytes = 4 << 20

    package static let reconcilers = [
        Reconciler<Self>(
            queue: { $1(&$0.reputations) },
            decide: { try RetiredMark.reconcile($1, in: &$0.reputations, &$3) { _ in true } }),
        Reconciler(queue: { $1(&$0.beating) }, decide: { _, agent, _, tx in followHeartbeats(of: agent, &tx) }),
    ]

    private var reputations = ReconcileQueue(.reputation)
    private var beating = ReconcileQueue(.agent)
    var index = AgentIndex()
    private var marks = ConnectionMarks()
    /// Retired agents whose sessions at this node must be closed.
    private var retired: [Name] = []
    /// When registered agents closed their last session, until that is written.
    private var lastSeenMs: [Name: UInt64] = [:]

    package init() {}

    // MARK: - Following the log

    package static let interests = Interests(documents: [.agent, .prompt], occurrences: [.sessions])

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        switch change {
        case .document(.agent, let agent):
            index.stale.note(agent)
            marks.noteChange(of: agent, tx)
            RetiredMark.noteChange(of: agent, in: &reputations, tx)
            if tx.clients.sessions.hasAgents, !tx.agents.exists(agent) { retired.append(agent) }
        case .document(.prompt, let agent): index.stale.note(agent)
        case .everything:
            index.stale.noteEverything()
            marks.noteEverything(tx)
        case .document, .event: break
        }
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        switch occurrence {
        case .opened(_, let agent?): marks.noteChange(of: agent, tx)
        case .closed(_, let agent?):
            marks.noteChange(of: agent, tx)
            noteLastSeen(agent, tx)
        // Every node sees the departure, but only one records it.
        case .departed(let agent) where tx.cluster.coordinator(of: agent.text, preferred: nil) == tx.cluster.me:
            noteLastSeen(agent, tx)
        default: break
        }
    }

    package static let background: [BackgroundWork<Self>] = [
        .index { $0.index.refresh($1.documents) },
        .serve { $0.disconnectRetired(&$1) },
        .record { $0.writeLastSeen(&$1) },
        .record(wake: { $0.marks.wake }, { $0.marks.write(&$1) }),
    ]

    private mutating func disconnectRetired(_ tx: inout Transaction) {
        for agent in retired where !tx.agents.exists(agent) {
            // Close the retired agent's sessions, except event streams of a protocol adapter. Their clients deregister
            // before closing the stream, and would reconnect if the node closed it first.
            for session in tx.clients.sessions.ids(of: agent) {
                guard let form = tx.clients.sessions[session]?.form, form != .adapterStream else { continue }
                // A worker registers its agent whenever it connects, so it must learn that this is no lost connection.
                // Any WebSocket may be a worker whose `work` has not arrived yet.
                if form == .webSocket {
                    tx.clients.send(
                        tx.clients.frame { out, _ in out.append(constant: #"{"type":"retired"}"#) }, to: session)
                }
                tx.clients.end(session, code: 1_000, "the agent retired")
            }
        }
        retired.removeAll()
    }

    package func measure(into out: inout MetricsWriter) {
        out.gauge("agents", "Registered agents.", index.count)
        out.gauge("agent_terms", "Distinct terms in the index of agents.", index.termCount)
    }

    /// Notes when an agent was last seen, if it has no other session at any node.
    private mutating func noteLastSeen(_ agent: Name, _ tx: borrowing Transaction) {
        if tx.agents.exists(agent), !tx.clients.presence.isOnline(agent, now: tx.now) { lastSeenMs[agent] = tx.nowMs }
    }

    private mutating func writeLastSeen(_ tx: inout Transaction) {
        guard !lastSeenMs.isEmpty else { return }
        for (agent, seenMs) in exchange(&lastSeenMs, with: [:]).sorted(by: { $0.key < $1.key }) {
            let (name, field) = (DocumentKind.agent.name(agent), AgentField.lastSeen.name())
            let last = tx.documents.value(of: field, in: name).flatMap { $0.span.bytes.jsonNumber } ?? 0
            guard tx.documents.exists(name), seenMs >= last + Self.heartbeatIntervalMs else { continue }
            _ = try? tx.put(name, [.set(field: field, value: JSONValue.number(Int(seenMs)).encoded())])
        }
    }

    // MARK: - Writing

    /// Writes an agent's changes, and publishes an event if the agent is new or its status changed. Returns the updated
    /// agent and the response head.
    package mutating func write(
        _ changes: AgentChanges, by caller: Caller, _ tx: inout Transaction
    ) throws(NodeError) -> (AgentView, Reply) {
        let (agent, list) = (changes.agent, try changes.finished())
        if changes.resultsInGateway(tx) { try tx.agents.checkMayBeGateway() }
        try tx.agents.checkMayWork(for: changes.offered)
        let name = DocumentKind.agent.name(agent)
        if let old = changes.view {
            guard !list.isEmpty || changes.isHeartbeat else { return (old, Reply(status: 200)) }
            var reply = Reply(status: 200)
            if !list.isEmpty {
                try tx.checkSize(of: name, after: list, atMost: Self.maximumBytes, "an agent")
                reply.stamp = try tx.put(name, list)
            }
            if changes.isHeartbeat { tx.agents.noteHeartbeat(of: agent) }
            let view = try AgentView(existing: agent, tx)
            if !view.status.isSame(as: old.status) {
                try view.publishStatus(before: old.status, by: caller, &tx)
            }
            return (view, reply)
        }
        let reply = Reply(status: 201, stamp: try tx.create(name, list))
        let view = try AgentView(existing: agent, tx)
        // Build the manifest for the event that announces the new agent, which cannot be in any chat yet.
        let manifest = ManifestView(view, chats: [], tx).encoded()
        // Include the manifest only if the event stays within the size and nesting limits, since publishing would fail
        // otherwise. The event adds two levels of nesting.
        let fits =
            manifest.count <= Self.maximumPublishedBytes
            && (try? JSONValue(manifest))?.isNested(atMost: JSONScanner.maximumDepth - 2) == true
        try tx.publish(
            AgentIntroduced(agent: agent, manifest: fits ? Encoded(bytes: manifest) : nil, atMs: tx.nowMs),
            source: caller.agent ?? agent)
        return (view, reply)
    }

    /// The size limit for including a manifest in the event that announces a new agent.
    private static let maximumPublishedBytes = 64 << 10

    /// Removes an agent from its chats and deletes its state. Only its messages and events remain. The services for
    /// turns and tasks watch the agent's document and release the ones it holds.
    @discardableResult
    package func retire(_ agent: Name, by caller: Caller, _ tx: inout Transaction) throws(NodeError) -> HybridTimestamp
    {
        try caller.check(is: agent)
        try tx.agents.check(agent)
        return try remove(agent, by: caller, &tx)
    }

    /// Retires an agent for a caller whose rights have been checked.
    func remove(_ agent: Name, by caller: Caller, _ tx: inout Transaction) throws(NodeError) -> HybridTimestamp {
        try tx.with(Chats.self) { try $0.retire(agent, &$1) }
        let attention = DocumentKind.attention.name(agent)
        if tx.documents.exists(attention) { try tx.put(attention, [.remove]) }
        if Prompt.exists(agent, tx) { try tx.put(DocumentKind.prompt.name(agent), [.remove]) }
        let stamp = try tx.put(DocumentKind.agent.name(agent), [.remove])
        try tx.with(Mailboxes.self) { $0.retire(agent, &$1) }
        try tx.publish(AgentRetired(agent: agent, by: caller.agent), source: caller.agent ?? agent)
        return stamp
    }

    // MARK: - Finding

    /// The ids of the first agents after a page's cursor that the caller may read, including its lookahead.
    mutating func ids(for page: Page<Name>, _ tx: borrowing Transaction) -> [Name] {
        index.refresh(tx.documents)
        return find([], after: page.cursor, atMost: page.lookahead, tx)
    }

    /// Visits the agents whose definitions may match this name and these events, in id order, until `body` returns
    /// false. An agent without a definition has its id as its name.
    package mutating func find(
        name: Name?, consumed: Name?, produced: Name?, includingOffline: Bool, _ tx: borrowing Transaction,
        _ body: (Name) -> Bool
    ) {
        index.refresh(tx.documents)
        let liveness = Liveness(index, tx)
        var wantsMore = true
        func visit(_ number: UInt32) {
            if wantsMore, includingOffline || liveness.isPresent(number) { wantsMore = body(index.id(number)) }
        }
        // The agent whose id is `name`, until its position in the order is reached.
        var named = name.flatMap { index.number(of: $0) }
        index.find([(.label, name), (.consumed, consumed), (.produced, produced)]) { number in
            if let other = named, index.id(other) <= index.id(number) {
                named = nil
                if other != number { visit(other) }
            }
            visit(number)
            return wantsMore
        }
        if let named { visit(named) }
    }
}

extension AgentView {
    /// Publishes the agent's status and focus.
    func publishStatus(before: String, by caller: Caller, _ tx: inout Transaction) throws(NodeError) {
        let event = AgentStatusUpdated(
            agent: id, new: status, old: before, focus: AttentionQueue.focus(of: id, tx), atMs: tx.nowMs)
        try tx.publish(event, source: caller.agent ?? id)
    }
}

extension Caller {
    /// Throws if the caller is an agent other than `agent`.
    package func check(is agent: Name) throws(NodeError) {
        guard let caller = self.agent, caller != agent else { return }
        throw .forbidden(
            "\(caller.shown) may not access the data of \(agent.shown); only that agent and operators (requests "
                + "without Hypha-Agent) may")
    }
}
