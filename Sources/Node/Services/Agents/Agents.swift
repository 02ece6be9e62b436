import CRDT
import Chats
import Deciding
import Engine
import Gossip
import JSON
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
        _ mailboxes: inout Mailboxes, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        if request.traits.kind == .write { try engine.checkWritable() }
        if let agent = request.changedAgent { try call.caller.check(is: agent) }
        switch request {
        case .manifests(let status, let resource, let capability, let after, let limit):
            index.refresh(engine.documents)
            let found = find(
                [(.status, status), (.resource, resource)], capability: capability, after: after, atMost: limit, engine)
            let now = reaction.now
            reaction.reply(call.id, list: found, atMost: Reaction.longListBytes, within: engine.meter) { id, out in
                guard engine.may(.read, .agent, id), let view = AgentView(id, engine.documents) else { return false }
                engine.meter.charge(steps: view.steps)
                view.appendManifest(chats: chats.chats(of: id, engine), engine, now: now, into: &out)
                return true
            }
        case .introduce(let agent):
            try writeManifest(agent, isPatch: false, call, body, &chats, &engine, &reaction)
        case .patch(let agent): try writeManifest(agent, isPatch: true, call, body, &chats, &engine, &reaction)
        case .manifest(let agent):
            replyManifest(call, try engine.agent(agent), Reply(status: 200), &chats, engine, &reaction)
        case .profile(let agent, let asPage):
            let (view, now) = (try engine.agent(agent), reaction.now)
            reaction.reply(call.id, Reply(status: 200, content: asPage ? .page : .json)) { out in
                if asPage {
                    out += view.page(engine, now: now).utf8
                } else {
                    view.appendProfile(engine, now: now, into: &out)
                }
            }
        case .retire(let agent): try retire(agent, call, &chats, &engine, &reaction)
        case .register:
            let (view, reply) = try register(call.caller, body, &engine, &reaction)
            replyRegistration(call, view, reply, &mailboxes, engine, &reaction)
        case .registered(let type, let status, let capability, let after, let limit):
            let now = reaction.now
            let found = findRegistered(type, status, capability, after: after, atMost: limit, engine, now: now)
            reaction.reply(call.id, list: found, atMost: Reaction.longListBytes, within: engine.meter) { id, out in
                guard engine.may(.read, .agent, id), let view = AgentView(id, engine.documents) else { return false }
                engine.meter.charge(steps: view.steps)
                let messages = mailboxes.load(of: id, engine).messages
                view.appendRegistration(isOffline: isOffline(view, engine, now: now), messages: messages, into: &out)
                return true
            }
        case .registration(let agent):
            replyRegistration(call, try engine.agent(agent), Reply(status: 200), &mailboxes, engine, &reaction)
        case .leastBusy(let capability, let key):
            try showLeastBusy(call, capability: capability, key: key, tasks, &mailboxes, engine, &reaction)
        case .capabilities(let after, let limit):
            try listCapabilities(call, after: after, limit: limit, engine, &reaction)
        case .relate(let name): try relate(name, call, body, &engine, &reaction)
        case .heartbeat(let agent):
            let (view, reply) = try heartbeat(of: agent, by: call.caller, &engine, &reaction)
            replyRegistration(call, view, reply, &mailboxes, engine, &reaction)
        case .setStatus(let agent):
            let (view, reply) = try setStatus(of: agent, by: call.caller, body, &engine, &reaction)
            replyRegistration(call, view, reply, &mailboxes, engine, &reaction)
        }
    }

    // MARK: - Following the log

    package mutating func apply(_ change: Change, _ engine: borrowing Engine) {
        switch change {
        case .document(.agent, let key):
            index.stale.note(key)
            let agent = String(decoding: key, as: UTF8.self)
            if engine.sessions.hasAgents, !engine.isAgent(agent) { retired.append(agent) }
        case .everything: index.stale.noteEverything()
        case .document, .event: break
        }
    }

    package mutating func notice(_ occurrence: Occurrence, _ engine: inout Engine, _ reaction: inout Reaction) {
        switch occurrence {
        case .closed(_, let agent?): writeLastSeen(agent, &engine, &reaction)
        // Every node notices, and one of them writes it.
        case .departed(let agent) where engine.coordinator(of: Array(agent.utf8), preferred: nil) == engine.replica:
            writeLastSeen(agent, &engine, &reaction)
        default: break
        }
    }

    package mutating func advance(_ engine: inout Engine, _ reaction: inout Reaction) {
        if !engine.isCatchingUp { index.refresh(engine.documents) }
        for agent in retired where !engine.isAgent(agent) {
            for session in engine.sessions.ids(of: agent) {
                // A Soorma SDK removes its agent while its stream is open, ends the stream itself, and would connect
                // again.
                guard let state = engine.sessions[session], state.form != .soormaStream,
                    state.agent?.isSame(as: agent) ?? false
                else { continue }
                engine.end(session, code: 1_000, "the agent retired", &reaction)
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
    private func writeLastSeen(_ agent: String, _ engine: inout Engine, _ reaction: inout Reaction) {
        let name = DocumentKind.agent.name(agent)
        guard !engine.isCatchingUp, !engine.presence.isOnline(agent, now: reaction.now), engine.documents.exists(name),
            (try? engine.checkWritable()) != nil
        else { return }
        let (field, nowMs) = (AgentField.lastSeen.name(), engine.nowMs(reaction))
        let last = engine.documents.value(of: field, in: name).flatMap { $0.span.bytes.jsonNumber } ?? 0
        guard nowMs >= last + Self.signsOfLifeEveryMs else { return }
        _ = try? engine.put(name, [.set(field: field, value: JSONValue.number(Int(nowMs)).encoded())], &reaction)
    }

    // MARK: - Writing

    /// Writes what changes of an agent, and publishes that there is a new agent or another status. Returns the agent as
    /// it is now, and the head of the answer.
    package mutating func write(
        _ changes: AgentChanges, by caller: Caller, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) -> (AgentView, Reply) {
        let (agent, list) = (changes.agent, try changes.finished())
        if changes.resultsInGateway(engine) { try engine.checkMayBeGateway() }
        let name = DocumentKind.agent.name(agent)
        if let old = changes.view {
            guard !list.isEmpty else { return (old, Reply(status: 200)) }
            try engine.checkSize(of: name, after: list, atMost: Self.maximumBytes, "an agent")
            let reply = Reply(status: 200, stamp: try engine.put(name, list, &reaction))
            let view = try engine.agent(agent)
            if !view.status.isSame(as: old.status) {
                try engine.publishStatus(of: view, before: old.status, by: caller, &reaction)
            }
            return (view, reply)
        }
        index.refresh(engine.documents)
        guard index.count < AgentIndex.maximum else {
            refused += 1
            throw NodeError(
                status: 507,
                message: "there are \(AgentIndex.maximum) agents already; retire those that nobody needs with DELETE "
                    + "/api/manifests/{agent_id}")
        }
        let reply = Reply(status: 201, stamp: try engine.create(name, list, &reaction))
        let view = try engine.agent(agent)
        var manifest: [UInt8] = []
        // A new agent is in no chat.
        view.appendManifest(chats: [], engine, now: reaction.now, into: &manifest)
        var fields: [(key: String, value: JSONValue)] = [("agentId", .string(agent))]
        // In the event the manifest lies two levels deeper. An event that is refused would hide the new agent.
        if manifest.count <= Self.maximumPublishedBytes, let manifest = try? JSONValue(manifest),
            manifest.isNested(atMost: JSONScanner.maximumDepth - 2)
        {
            fields.append(("manifest", manifest))
        }
        try engine.publish(
            topic: "AgentLifecycle", "AgentIntroduced", source: caller.agent ?? agent, fields, &reaction)
        return (view, reply)
    }

    /// The most bytes of a manifest that is published with its agent's introduction.
    private static let maximumPublishedBytes = 64 << 10

    /// Removes an agent: it leaves its chats, and nothing of it stays but what it has said. Its turns and tasks are
    /// released by their services, which follow its document.
    package func retire(
        _ agent: String, _ call: Call, _ chats: inout Chats, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        try engine.checkAgent(agent)
        try chats.retire(agent, &engine, &reaction)
        let attention = DocumentKind.attention.name(agent)
        if engine.documents.exists(attention) { try engine.put(attention, [.remove], &reaction) }
        let stamp = try engine.put(DocumentKind.agent.name(agent), [.remove], &reaction)
        let by = call.caller.agent
        try engine.publish(
            topic: "AgentLifecycle", "AgentRetired", source: by ?? agent,
            [("agentId", .string(agent)), ("by", .optional(by))], &reaction)
        reaction.reply(call.id, Reply(status: 204, stamp: stamp))
    }

    // MARK: - Finding

    /// The ids of the agents that Soorma's registry may mean, in order. An agent that no SDK registered is called by
    /// its id.
    package mutating func find(
        name: String?, consumed: String?, produced: String?, _ engine: borrowing Engine
    ) -> [String] {
        index.refresh(engine.documents)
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
            ], &reaction)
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
