import CRDT
import Engine
import JSON
import Kit
import Mailboxes
import Tasks

struct RegistrationDraft: JSONRecord {
    var name: Name?, id: Name?, type: String?, capabilities: [AgentView.Member]?, status: String?, description: String?
    var metadata: AgentChanges.Fields?, extra: AgentChanges.Fields = []
    private var ignored: JSONValue?

    static let requestSchemaName: String? = "RegistrationDraft"
    static let fields: [JSONField<Self>] =
        [
            .field("name", \.name, .optional(.name), "Required, unless the request names its agent (`Hypha-Agent`)."),
            .field("agent_id", \.id, .optional(.name), "The same as `name`."),
            .field("agent_type", \.type, .optional(.shortText)),
            .field("capabilities", \.capabilities, .optional(AgentCapability.list)),
            .field("status", \.status, .optional(Agents.workStatus)),
            .field("metadata", \.metadata, .optional(.freeFields)),
            .field("description", \.description, .optional(.text)), .rest(\.extra),
        ] + JSONField.readOnly(\.ignored, also: ["registered_at", "last_heartbeat", "message_count"])

    func validate() throws(NodeError) {
        guard let name, let id, name != id else { return }
        throw .invalid(field: "agent_id", "name is \(name.shown); leave it out, or name the same agent")
    }
}

/// The agent registry: registration, heartbeats, and selection of the least busy agent.
extension Agents {
    static let workStatus = JSONType<String>.oneOf(["active", "idle", "busy", "offline"])
    /// A disconnected agent counts as offline after this long without a heartbeat.
    private static let offlineAfterMs: UInt64 = 300_000

    // MARK: - Writing

    mutating func register(_ draft: RegistrationDraft, _ tx: inout Transaction) throws(NodeError) -> Response<
        Registration
    > {
        guard let agent = try tx.caller.agent(or: draft.name ?? draft.id, "name") else {
            throw .invalid(field: "name", "required, a non-empty string")
        }
        var changes = AgentChanges(of: agent, tx)
        let isBack = changes.view.map { $0.status == "offline" } ?? true
        if let status = draft.status ?? (isBack ? AgentView.defaultStatus : nil) {
            changes.set(.status, .string(status))
        }
        if let type = draft.type { changes.set(.type, .string(type)) }
        if let description = draft.description { changes.set(.description, .string(description)) }
        if let set = draft.capabilities { changes.replace(.capability, with: set) }
        if let metadata = draft.metadata { try changes.replace(.metadata, with: metadata, in: "metadata") }
        try changes.merge(.extra, with: draft.extra, in: "the registration")
        changes.set(.registered, .number(Int(tx.nowMs)))
        var (view, reply) = try write(changes, by: tx.caller, &tx)
        if changes.view?.value(.registered) == nil { reply.status = 201 }
        return .with(reply, try registration(view, &tx))
    }

    /// Records a heartbeat. An agent that was offline becomes active.
    package mutating func heartbeat(
        of agent: Name, by caller: Caller, _ tx: inout Transaction
    ) throws(NodeError) -> (AgentView, Reply) {
        var changes = AgentChanges(of: agent, tx)
        guard let view = changes.view else { throw .unknownAgent(agent) }
        let nowMs = tx.nowMs
        let wasOffline = isOffline(view, tx)
        if wasOffline || nowMs >= (view.number(.heartbeat) ?? 0) + Self.signsOfLifeEveryMs {
            changes.set(.heartbeat, .number(Int(nowMs)))
        }
        if wasOffline { changes.set(.status, .string(AgentView.defaultStatus)) }
        return try write(changes, by: caller, &tx)
    }

    mutating func setStatus(of agent: Name, to status: String, _ tx: inout Transaction) throws(NodeError) -> Response<
        Registration
    > {
        try tx.caller.check(is: agent)
        var changes = AgentChanges(of: agent, tx)
        guard let view = changes.view else { throw .unknownAgent(agent) }
        let nowMs = tx.nowMs
        changes.set(.status, .string(status))
        // A status update also counts as a heartbeat.
        if status != "offline", nowMs >= view.aliveMs + Self.signsOfLifeEveryMs {
            changes.set(.heartbeat, .number(Int(nowMs)))
        }
        let (changed, reply) = try write(changes, by: tx.caller, &tx)
        return .with(reply, try registration(changed, &tx))
    }

    // MARK: - Who is offline

    /// Whether an agent has the status `offline`, or has no connection to any node and no recent heartbeat.
    package func isOffline(_ view: AgentView, _ tx: borrowing Transaction) -> Bool {
        view.status == "offline" || isSilent(view.id, since: view.aliveMs, tx)
    }

    /// The same check using the index, which must be up to date. `offline` is the term for that status.
    private func isOffline(_ number: UInt32, _ offline: UInt32?, _ tx: borrowing Transaction) -> Bool {
        index.has(number, offline)
            || isSilent(
                index.id(number), since: index.aliveMs(number), tx)
    }

    private func isSilent(
        _ agent: @autoclosure () -> Name, since aliveMs: UInt64, _ tx: borrowing Transaction
    ) -> Bool {
        tx.nowMs > aliveMs + Self.offlineAfterMs && !tx.clients.presence.isOnline(agent(), now: tx.now)
    }

    // MARK: - Reading

    func registration(_ view: AgentView, _ tx: inout Transaction) throws(NodeError) -> Registration {
        let messages = try tx.with(Mailboxes.self) { $0.load(of: view.id, $1).messages }
        return Registration(agent: view, isOffline: isOffline(view, tx), messages: messages)
    }

    /// The sorted ids of the agents that match the query's type, status and capability.
    mutating func findRegistered(_ query: RegistryQuery, _ tx: borrowing Transaction) -> [Name] {
        index.refresh(tx.documents)
        // Agents become offline as time passes, without a write.
        let (offline, wantsOffline) = (index.term(.status, "offline"), query.status.map { $0 == "offline" })
        let terms = [(AgentTerm.type, query.type), (.status, wantsOffline == true ? nil : query.status)]
        return find(terms, capability: query.capability, after: query.page.after, atMost: query.page.limit, tx) {
            number in
            wantsOffline.map { isOffline(number, offline, tx) == $0 } ?? true
        }
    }

    /// Returns the least busy agent with a capability. Agents that are not busy rank first, then those with the fewest
    /// claimed tasks, waiting messages and total messages. Ties are broken by `key`, in the same way at every node.
    mutating func leastBusy(
        capability: Name?, key: Name?, _ tasks: Tasks, _ mailboxes: inout Mailboxes, _ tx: borrowing Transaction
    ) throws(NodeError) -> Load {
        index.refresh(tx.documents)
        let (offline, busy) = (index.term(.status, "offline"), index.term(.status, "busy"))
        let text = (key ?? capability ?? "").bytes
        let seed = XXH64.hash(text.span.bytes)
        typealias Rank = (isBusy: Int, tasks: Int, waiting: Int, messages: Int, weight: UInt64)
        var best: (id: Name, load: Rank)?
        // An agent may match several capabilities.
        var judged: Set<UInt32> = []
        let names = capability.map { tx.agents.capabilities(including: $0).map { Optional($0) } } ?? [nil]
        func judge(_ number: UInt32) -> Bool {
            guard names.count == 1 || judged.insert(number).inserted else { return true }
            let isBusy = index.has(number, busy) ? 1 : 0
            guard isBusy <= best?.load.isBusy ?? 1, !isOffline(number, offline, tx) else { return true }
            let id = index.id(number)
            let bytes = id.bytes
            guard tx.may(.read, .agent, id), capability != AgentDirectory.gatewaySkill || tx.agents.isGateway(id) else {
                return true
            }
            let mail = mailboxes.load(of: id, tx)
            // Rendezvous hashing (Thaler, Ravishankar, 1998): a new agent takes over its own keys and moves no others.
            let weight = ~XXH64.avalanche(seed ^ XXH64.hash(bytes.span.bytes))
            let load: Rank = (isBusy, tasks.claimedCount(by: id), mail.waiting, mail.messages, weight)
            if best.map({ load < $0.load }) ?? true { best = (id, load) }
            return true
        }
        for name in names { index.find([(.skill, name)]) { judge($0) } }
        guard let (id, load) = best, let view = AgentView(id, tx.documents) else {
            let having = capability.map { " with the capability \($0.shown)" } ?? ""
            throw .notFound(
                "no agent\(having) is here that is not offline; see GET /api/registry/agents, or wait for a heartbeat")
        }
        let registration = Registration(agent: view, isOffline: false, messages: load.messages)
        return Load(registration: registration, tasks: load.tasks, waiting: load.waiting)
    }
}
