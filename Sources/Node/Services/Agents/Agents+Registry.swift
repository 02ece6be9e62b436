import CRDT
import Engine
import Gossip
import JSON
import Kit
import Mailboxes
import Tasks

/// The registry's view of agents: registration, heartbeats, and who is least busy.
extension Agents {
    private static let statuses = ["active", "idle", "busy", "offline"]
    /// An agent without a sign of life for so long is offline, in milliseconds.
    private static let offlineAfterMs: UInt64 = 300_000

    // MARK: - Writing

    private static let members =
        AgentView.ownMembers + [
            "name", "agent_id", "agent_type", "capabilities", "status", "metadata", "description", "registered_at",
            "last_heartbeat", "message_count",
        ]

    mutating func register(
        _ caller: Caller, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) -> (AgentView, Reply) {
        let body = try RequestBody(bytes)
        guard let agent = try caller.agent(or: try body.text("name"), "name") else {
            throw .invalid(field: "name", "required, a non-empty string")
        }
        var changes = AgentChanges(of: agent, tx)
        let isBack = changes.view.map { $0.status.isSame(as: "offline") } ?? true
        if let status = try Self.status(body) ?? (isBack ? AgentView.defaultStatus : nil) {
            changes.set(.status, .string(status))
        }
        if let type = try body.text("agent_type") { changes.set(.type, .string(type)) }
        if let description = body["description"] {
            guard case .string = description else {
                throw .invalid(field: "description", "expected a string, found \(description.phrase)")
            }
            changes.set(.description, description)
        }
        if let set = try AgentCapability.list(body) { changes.replace(.capability, with: set) }
        if let metadata = try body.object("metadata") { try changes.replace(.metadata, with: metadata, in: "metadata") }
        try changes.merge(.extra, with: body.others(Self.members), in: "the registration")
        changes.set(.registered, .number(Int(tx.nowMs)))
        let isNew = changes.view?.value(.registered) == nil
        var (view, reply) = try write(changes, by: caller, &tx)
        if isNew { reply.status = 201 }
        return (view, reply)
    }

    private static func status(_ body: RequestBody) throws(NodeError) -> String? {
        guard let status = try body.text("status") else { return nil }
        guard statuses.contains(status) else {
            throw .invalid(
                field: "status",
                "expected \(statuses.joined(separator: ", ")), found \"\(status.shown)\"; a manifest may have any")
        }
        return status
    }

    /// Notes a sign of life. An agent that was offline becomes active.
    package mutating func heartbeat(
        of agent: String, by caller: Caller, _ tx: inout Transaction
    ) throws(NodeError) -> (AgentView, Reply) {
        var changes = AgentChanges(of: agent, tx)
        guard let view = changes.view else { throw .unknownAgent(agent) }
        let nowMs = tx.nowMs
        let wasOffline = isOffline(view, tx, now: tx.now)
        if wasOffline || nowMs >= (view.number(.heartbeat) ?? 0) + Self.signsOfLifeEveryMs {
            changes.set(.heartbeat, .number(Int(nowMs)))
        }
        if wasOffline { changes.set(.status, .string(AgentView.defaultStatus)) }
        return try write(changes, by: caller, &tx)
    }

    mutating func setStatus(
        of agent: String, by caller: Caller, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) -> (AgentView, Reply) {
        var changes = AgentChanges(of: agent, tx)
        guard let view = changes.view else { throw .unknownAgent(agent) }
        guard let status = try Self.status(try RequestBody(body)) else {
            throw .invalid(field: "status", "required: \(Self.statuses.joined(separator: ", "))")
        }
        let nowMs = tx.nowMs
        changes.set(.status, .string(status))
        // This is a sign of life, too.
        if status != "offline", nowMs >= view.aliveMs + Self.signsOfLifeEveryMs {
            changes.set(.heartbeat, .number(Int(nowMs)))
        }
        return try write(changes, by: caller, &tx)
    }

    // MARK: - Who is offline

    /// Whether an agent says that it is offline, or is connected nowhere and has given no sign of life for long.
    package func isOffline(_ view: AgentView, _ tx: borrowing Transaction, now: Instant) -> Bool {
        view.status.isSame(as: "offline") || isSilent(view.id, since: view.aliveMs, tx, now: now)
    }

    /// The same from the index, which must have been refreshed. `offline` is the term of that status.
    private func isOffline(_ number: UInt32, _ offline: UInt32?, _ tx: borrowing Transaction, now: Instant) -> Bool {
        index.has(number, offline)
            || isSilent(
                String(decoding: index.id(number), as: UTF8.self), since: index.aliveMs(number), tx, now: now)
    }

    private func isSilent(
        _ agent: @autoclosure () -> String, since aliveMs: UInt64, _ tx: borrowing Transaction, now: Instant
    ) -> Bool {
        tx.cluster.nowMs(now) > aliveMs + Self.offlineAfterMs && !tx.clients.presence.isOnline(agent(), now: now)
    }

    // MARK: - Reading

    func replyRegistration(
        _ call: Call, _ view: AgentView, _ reply: Reply, _ mailboxes: inout Mailboxes, _ tx: inout Transaction
    ) {
        let isOffline = isOffline(view, tx, now: tx.now)
        let messages = mailboxes.load(of: view.id, tx).messages
        reaction.reply(call.id, reply) { view.appendRegistration(isOffline: isOffline, messages: messages, into: &$0) }
    }

    /// The ids of the agents of a type, with a status and a capability, in order.
    mutating func findRegistered(
        _ type: String?, _ status: String?, _ capability: String?, after: String?, atMost limit: Int,
        _ tx: borrowing Transaction, now: Instant
    ) -> [String] {
        index.refresh(tx.documents)
        // Agents become offline as time passes, without a write.
        let (offline, wantsOffline) = (index.term(.status, "offline"), status.map { $0.isSame(as: "offline") })
        let terms = [(AgentTerm.type, type), (.status, wantsOffline == true ? nil : status)]
        return find(terms, capability: capability, after: after, atMost: limit, tx) { number in
            wantsOffline.map { isOffline(number, offline, tx, now: now) == $0 } ?? true
        }
    }

    /// Shows the agent with a capability that has least to do: not busy before busy, then the fewest claimed tasks,
    /// waiting messages, and messages at all. Of agents that tie, each key chooses another one, the same at every node.
    mutating func showLeastBusy(
        _ call: Call, capability: String?, key: String?, _ tasks: Tasks, _ mailboxes: inout Mailboxes,
        _ tx: inout Transaction
    ) throws(NodeError) {
        index.refresh(tx.documents)
        let (now, offline, busy) = (tx.now, index.term(.status, "offline"), index.term(.status, "busy"))
        let text = Array((key ?? capability ?? "").utf8)
        let seed = XXH64.hash(text.span.bytes)
        typealias Load = (isBusy: Int, tasks: Int, waiting: Int, messages: Int, weight: UInt64)
        var best: (id: String, load: Load)?
        // An agent may be found by several of them.
        var judged: Set<UInt32> = []
        let names = capability.map { tx.agents.capabilities(including: $0).map { Optional($0) } } ?? [nil]
        func judge(_ number: UInt32) -> Bool {
            guard names.count == 1 || judged.insert(number).inserted else { return true }
            let isBusy = index.has(number, busy) ? 1 : 0
            guard isBusy <= best?.load.isBusy ?? 1, !isOffline(number, offline, tx, now: now) else { return true }
            let bytes = index.id(number)
            let id = String(decoding: bytes, as: UTF8.self)
            guard tx.may(.read, .agent, id), capability != AgentDirectory.gatewaySkill || tx.agents.isGateway(id) else {
                return true
            }
            let mail = mailboxes.load(of: id, tx)
            // Rendezvous hashing (Thaler, Ravishankar, 1998): a new agent takes over its own keys and moves no others.
            let weight = ~XXH64.avalanche(seed ^ XXH64.hash(bytes.span.bytes))
            let load: Load = (isBusy, tasks.claimedCount(by: bytes), mail.waiting, mail.messages, weight)
            if best.map({ load < $0.load }) ?? true { best = (id, load) }
            return true
        }
        for name in names { index.find([(.skill, name)]) { judge($0) } }
        guard let (id, load) = best, let view = AgentView(id, tx.documents) else {
            let having = capability.map { " with the capability \($0.shown)" } ?? ""
            throw .notFound(
                "no agent\(having) is here that is not offline; see GET /api/registry/agents, or wait for a heartbeat")
        }
        reaction.reply(call.id) { out in
            view.appendRegistration(
                isOffline: false, messages: load.messages, load: (load.tasks, load.waiting), into: &out)
        }
    }
}
