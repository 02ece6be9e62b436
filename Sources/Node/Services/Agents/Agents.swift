import CRDT
import Chats
import Engine
import Gossip
import JSON
import Kit
import Mailboxes
import Tasks

/// Agents (docs/guides/agents.md): clients that introduced themselves. An agent is one document, `agent/<id>`, which is shown
/// as a manifest, as a registration and as a public profile.
package struct Agents: Service {
    package typealias Request = AgentRequest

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
    private var retired: [String] = []

    package init() {}

    package mutating func answer(
        _ request: AgentRequest, _ call: Call, _ body: RawSpan, _ chats: inout Chats, _ tasks: Tasks,
        _ mailboxes: inout Mailboxes, _ tx: inout Transaction
    ) throws(NodeError) {
        if request.traits.kind == .write { try tx.cluster.checkWritable() }
        if let agent = request.changedAgent { try tx.caller.check(is: agent) }
        switch request {
        case .manifests(let status, let resource, let capability, let after, let limit):
            index.refresh(tx.documents)
            let found = find(
                [(.status, status), (.resource, resource)], capability: capability, after: after, atMost: limit, tx)
            let now = tx.now
            reaction.reply(call.id, list: found, atMost: Paging.maximumBulkBytes, within: tx.meter) { id, out in
                guard tx.may(.read, .agent, id), let view = AgentView(id, tx.documents) else { return false }
                tx.meter.charge(steps: view.steps)
                view.appendManifest(chats: chats.chats(of: id, tx), tx, now: now, into: &out)
                return true
            }
        case .introduce(let agent):
            try writeManifest(agent, isPatch: false, call, body, &chats, &tx)
        case .patch(let agent): try writeManifest(agent, isPatch: true, call, body, &chats, &tx)
        case .manifest(let agent):
            replyManifest(call, try tx.agent(agent), Reply(status: 200), &chats, &tx)
        case .profile(let agent, let asPage):
            let (view, now) = (try tx.agent(agent), tx.now)
            reaction.reply(call.id, Reply(status: 200, content: asPage ? .page : .json)) { out in
                if asPage {
                    out += view.page(tx, now: now).utf8
                } else {
                    view.appendProfile(tx, now: now, into: &out)
                }
            }
        case .retire(let agent): try retire(agent, call, &chats, &tx)
        case .register:
            let (view, reply) = try register(tx.caller, body, &tx)
            replyRegistration(call, view, reply, &mailboxes, &tx)
        case .registered(let type, let status, let capability, let after, let limit):
            let now = tx.now
            let found = findRegistered(type, status, capability, after: after, atMost: limit, tx, now: now)
            reaction.reply(call.id, list: found, atMost: Paging.maximumBulkBytes, within: tx.meter) { id, out in
                guard tx.may(.read, .agent, id), let view = AgentView(id, tx.documents) else { return false }
                tx.meter.charge(steps: view.steps)
                let messages = mailboxes.load(of: id, tx).messages
                view.appendRegistration(isOffline: isOffline(view, tx, now: now), messages: messages, into: &out)
                return true
            }
        case .registration(let agent):
            replyRegistration(call, try tx.agent(agent), Reply(status: 200), &mailboxes, &tx)
        case .leastBusy(let capability, let key):
            try showLeastBusy(call, capability: capability, key: key, tasks, &mailboxes, &tx)
        case .capabilities(let after, let limit):
            try listCapabilities(call, after: after, limit: limit, &tx)
        case .relate(let name): try relate(name, call, body, &tx)
        case .heartbeat(let agent):
            let (view, reply) = try heartbeat(of: agent, by: tx.caller, &tx)
            replyRegistration(call, view, reply, &mailboxes, &tx)
        case .setStatus(let agent):
            let (view, reply) = try setStatus(of: agent, by: tx.caller, body, &tx)
            replyRegistration(call, view, reply, &mailboxes, &tx)
        }
    }

    // MARK: - Following the log

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        switch change {
        case .document(.agent, let key):
            index.stale.note(key)
            let agent = String(decoding: key, as: UTF8.self)
            if tx.clients.sessions.hasAgents, !tx.agents.exists(agent) { retired.append(agent) }
        case .everything: index.stale.noteEverything()
        case .document, .event: break
        }
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        switch occurrence {
        case .closed(_, let agent?): writeLastSeen(agent, &tx)
        // Every node notices, and one of them writes it.
        case .departed(let agent) where tx.cluster.coordinator(of: Array(agent.utf8), preferred: nil) == tx.cluster.me:
            writeLastSeen(agent, &tx)
        default: break
        }
    }

    package mutating func advance(_ tx: inout Transaction) {
        if !tx.cluster.isCatchingUp { index.refresh(tx.documents) }
        for agent in retired where !tx.agents.exists(agent) {
            for session in tx.clients.sessions.ids(of: agent) {
                // A Soorma SDK removes its agent while its stream is open, ends the stream itself, and would connect
                // again.
                guard let state = tx.clients.sessions[session], state.form != .soormaStream,
                    state.agent?.isSame(as: agent) ?? false
                else { continue }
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
    private func writeLastSeen(_ agent: String, _ tx: inout Transaction) {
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
            let view = try tx.agent(agent)
            if !view.status.isSame(as: old.status) {
                try tx.publishStatus(of: view, before: old.status, by: caller)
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
        let view = try tx.agent(agent)
        var manifest: [UInt8] = []
        // A new agent is in no chat.
        view.appendManifest(chats: [], tx, now: tx.now, into: &manifest)
        var fields: [(key: String, value: JSONValue)] = [("agentId", .string(agent))]
        // In the event the manifest lies two levels deeper. An event that is refused would hide the new agent.
        if manifest.count <= Self.maximumPublishedBytes, let manifest = try? JSONValue(manifest),
            manifest.isNested(atMost: JSONScanner.maximumDepth - 2)
        {
            fields.append(("manifest", manifest))
        }
        try tx.publish(
            topic: "AgentLifecycle", "AgentIntroduced", source: caller.agent ?? agent, fields)
        return (view, reply)
    }

    /// The most bytes of a manifest that is published with its agent's introduction.
    private static let maximumPublishedBytes = 64 << 10

    /// Removes an agent: it leaves its chats, and nothing of it stays but what it has said. Its turns and tasks are
    /// released by their services, which follow its document.
    package func retire(
        _ agent: String, _ call: Call, _ chats: inout Chats, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.agents.check(agent)
        try chats.retire(agent, &tx)
        let attention = DocumentKind.attention.name(agent)
        if tx.documents.exists(attention) { try tx.put(attention, [.remove]) }
        let stamp = try tx.put(DocumentKind.agent.name(agent), [.remove])
        let by = tx.caller.agent
        try tx.publish(
            topic: "AgentLifecycle", "AgentRetired", source: by ?? agent,
            [("agentId", .string(agent)), ("by", .optional(by))])
        reaction.reply(call.id, Reply(status: 204, stamp: stamp))
    }

    // MARK: - Finding

    /// The ids of the agents that Soorma's registry may mean, in order. An agent that no SDK registered is called by
    /// its id.
    package mutating func find(
        name: String?, consumed: String?, produced: String?, _ tx: borrowing Transaction
    ) -> [String] {
        index.refresh(tx.documents)
        var found: [String] = []
        index.find([(.label, name), (.consumed, consumed), (.produced, produced)]) { number in
            found.append(String(decoding: index.id(number), as: UTF8.self))
            return true
        }
        guard let name, !found.contains(where: { $0.isSame(as: name) }) else { return found }
        return (found + [name]).sorted { $0.utf8.lexicographicallyPrecedes($1.utf8) }
    }

    /// The most agents of one list.
    private static let maximumListed = 1_000

    /// The ids of the agents that have all of some terms, in order. The index must have been refreshed.
    func find(
        _ terms: [(AgentTerm, String?)], after: String?, atMost limit: Int,
        where isWanted: (UInt32) -> Bool = { _ in true }
    ) -> [String] {
        let limit = min(limit, Self.maximumListed)
        var found: [String] = []
        index.find(terms, after: after) { number in
            if isWanted(number) { found.append(String(decoding: index.id(number), as: UTF8.self)) }
            return found.count < limit
        }
        return found
    }
}

extension Engine {
    /// An agent's document, read; refuses agents that were never introduced.
    func agent(_ id: String) throws(NodeError) -> AgentView {
        guard let view = AgentView(id, documents) else { throw .unknownAgent(id) }
        return view
    }

    /// Publishes what an agent's status is now, and what the agent attends to.
    mutating func publishStatus(
        of view: AgentView, before: String, by caller: Caller, _ reaction: inout Reaction
    ) throws(NodeError) {
        try publish(
            topic: "AgentStatusUpdates", "AgentStatusUpdated", source: caller.agent ?? view.id,
            [
                ("agentId", .string(view.id)), ("newStatus", .string(view.status)), ("oldStatus", .string(before)),
                ("currentFocus", .optional(AttentionQueue.focus(of: view.id, self))),
            ])
    }
}

extension Caller {
    /// Refuses agents that want to change what belongs to another agent.
    func check(is agent: String) throws(NodeError) {
        guard let caller = self.agent, !caller.isSame(as: agent) else { return }
        throw NodeError(
            status: 403,
            message:
                "\(caller.shown) asks about what belongs to \(agent.shown); only that agent itself may, and operators, "
                + "whose requests name no agent (no Hypha-Agent, no ?agent=)")
    }
}
