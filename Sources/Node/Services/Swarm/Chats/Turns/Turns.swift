import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Speaker turns (docs/reference/chats.md): an agent requests the turn in a chat, is the only speaker for a limited
/// time, and releases the turn.
///
/// The turns of a chat are stored in one document, whose coordinator decides which agent has the turn (`TurnDecider`).
/// That document and the indexes of this service name a chat by its key (`ChatIdentity`).
package struct Turns: Service, ~Copyable {
    /// The number of messages in the turn that began at `grant`, counted up to the log position `end`.
    private struct Tally {
        let grant: HybridTimestamp
        var count = 0, end = 0
    }

    private static let grantPrefix = TurnState.grantTable.prefix

    package static let declarations = Declarations(
        reportedFields: [.turn: .except([grantPrefix, TurnState.requestTable.prefix, TurnState.coordinatorField])],
        clientFields: [.turn: ClientFields(.only([TurnState.rulesField.name]), interpret: Chats.interpret)],
        interpretations: [.turn: { $0.withChatID }])

    package static let reconcilers: [Reconciler<Self>] = [
        Reconciler(
            queue: { $1(&$0.documents) }, index: { try $0.load($1, $2) },
            decide: { try $0.decide($1.key, $1.state, $2, &$3) })
    ]

    private var documents = ReconcileQueue(.turn)
    /// For each agent, the chats in which it holds or awaits the turn.
    private var chats: [Name: Set<Name>] = [:]
    /// The inverse of `chats`.
    private var agents: [Name: Set<Name>] = [:]
    /// Chats whose current turn has a message limit.
    private var counted: Set<Name> = []
    /// The latest tally of each chat in `counted`. Every node keeps them, because each one enforces the limit.
    private var tallies: [Name: Tally] = [:]
    private var polls = TurnPolls()
    /// How many changes of each kind this node has published.
    private var published: [String: Int] = [:]

    package init() {}

    // MARK: - Requests

    static func show(_ path: ChatPath, _ tx: borrowing Transaction) throws(NodeError) -> Response<Speaker> {
        let chat = try Chats.identity(of: path.id, tx)
        let state = try TurnState(of: chat.key, tx)
        return .ok(speaker(state, in: chat, state.holder(at: tx.nowMs), tx))
    }

    /// Throws if an agent may not post in a chat because it does not have the turn, according to this node's replica.
    /// `token` is the fencing token that the message carries, and `client` the id of its `TurnHolder`.
    static func checkTurn(
        _ agent: Name, _ role: ChatRole, in chat: ChatIdentity, token: Int?, client: Name?, _ tx: borrowing Transaction
    ) throws(NodeError) {
        var state = TurnState()
        if tx.exists(.turn, chat.key) {
            // Load only the grants and the rules. The queue may be long, and is not needed here.
            state = try TurnState(tx.documents.fields(of: DocumentKind.turn.name(chat.key), prefix: grantPrefix))
            state.rules = try TurnState.rulesField.value(of: chat.key, tx) ?? state.rules
        }
        if let proposal = state.proposal {
            throw NodeError(
                .noMajority,
                "chat \(chat.id.shown) is strict, and no majority has stored the turn of \(proposal.agent.shown) yet; "
                    + "send the message again in a moment, or to a node on the majority side")
        }
        let holder = state.holder(at: tx.nowMs)
        if let token {
            guard let given = FencingToken(rawValue: token), let highest = state.highest, given <= highest.token else {
                throw .conflict("unknown token \(token) for a turn in chat \(chat.id.shown)").because(
                    .turnEnded, advice: "if it was granted at another node, send the Hypha-Clock of that response")
            }
            if given < highest.token {
                throw .staleToken(
                    given, highest.token, "the turn in chat \(chat.id.shown)", whose: TurnDecider.holderText(highest)
                ).because(.turnEnded)
            }
        }
        if let holder {
            let isOfAnotherClient = token == nil && holder.holder != nil && holder.holder?.id != client
            guard holder.agent == agent, !isOfAnotherClient else {
                throw .notYourTurn(agent, in: chat.id, holder, reason: token == nil ? .turnRequired : .turnEnded)
            }
            // The coordinator ends a turn after its last message, but the next one may arrive before that decision.
            guard let most = state.rules.messages, let stamp = holder.stamp,
                tx.reading(Self.self, { $0.tally(of: agent, after: stamp, in: chat.key, tx).count }) >= most
            else { return }
        }
        if token != nil {
            let ending = holder == nil ? TurnDecider.holderText(state.highest) : "it has reached max_messages"
            throw .conflict("your turn in chat \(chat.id.shown) is over: \(ending)")
                .because(.turnEnded, advice: "request it again with POST /api/chats/{id}/speaker/request")
        }
        guard role == .guest || state.rules.required else { return }
        throw .conflict(
            "not your turn: no agent has the turn in chat \(chat.id.shown), where "
                + (state.rules.required ? "every sender needs it" : "guests need it to send")
        ).because(.turnRequired, advice: "request it with POST /api/chats/{id}/speaker/request")
    }

    private static func speaker(
        _ state: TurnState, in chat: ChatIdentity, _ holder: TurnGrant?, _ tx: borrowing Transaction
    ) -> Speaker {
        Speaker(
            chat: chat.id, state: state, holder: holder,
            coordinator: tx.cluster.name(of: coordinator(of: chat.key, state, tx)))
    }

    // MARK: - Deciding

    private static func coordinator(of key: Name, _ state: TurnState, _ tx: borrowing Transaction) -> ReplicaID {
        tx.cluster.coordinator(of: DocumentKind.turn.name(ChatKey(key).id), preferred: state.coordinator)
    }

    private static func input(
        of request: some TurnRequest, _ rules: TurnRules, _ tx: borrowing Transaction
    ) throws(NodeError) -> TurnDecider.Input {
        let actor = tx.caller.agent.flatMap { $0.isEmpty ? nil : $0 } ?? Name(tx.settings.name)
        return try request.input(rules, by: tx.caller, actor: actor)
    }

    static func locate(_ request: some TurnRequest, _ tx: borrowing Transaction) throws(NodeError) -> Coordinator {
        let chat = try Chats.identity(of: request.chat, tx)
        let state = try TurnState(of: chat.key, tx)
        // Reject a request that would fail at every node before forwarding it.
        let input = try input(of: request, state.rules, tx)
        return Coordinator(
            coordinator(of: chat.key, state, tx), of: "the turns of chat \(chat.id.shown)",
            isStrict: state.rules.strict || state.proposal != nil, attachment: Attendance.attachment(for: input, tx))
    }

    mutating func decide(_ request: some TurnRequest, _ tx: inout Transaction) throws(NodeError) -> Response<Speaker> {
        let chat = try Chats.identity(of: request.chat, tx)
        let before = try TurnState(of: chat.key, tx)
        let input = try Self.input(of: request, before.rules, tx)
        try Self.check(input, in: chat, before.rules, tx)
        let current = Self.speaker(before, in: chat, before.proposal == nil ? before.granted : nil, tx)
        try request.fixed.check(against: current.json, advice: "use POST /api/chats/{id}/speaker/request and /grant")
        if case .ask(let agent, _, let holder) = input, before.granted?.isFor(agent, holder: holder) != true,
            before.position(of: agent) == nil
        {
            try tx.checkCapacity(
                of: DocumentKind.turn.name(chat.key), prefix: TurnState.queueTable.prefix,
                limit: TurnState.maximumQueue,
                unit: "agents waiting for the turn in chat \(chat.id.shown)",
                remedy: "retry after a turn has ended", code: .conflict)
        }
        let cluster = ClusterView(&tx, decides: true, isStrict: before.rules.strict)
        var decider = TurnDecider(chat: chat.id, before, cluster, Attendance(of: before, and: input.candidate, tx))
        var effects: [TurnDecider.Effect] = []
        try decider.handle(input, into: &effects)
        var change: ChatChange?
        if decider.state.rules != before.rules {
            let write = TurnState.rulesField.set(decider.state.rules)
            change = try tx.with(Chats.self) { try $0.describe([write], in: chat.key, $1) }
        }
        let stamp = try carryOut(effects, of: decider, in: chat.key, &tx)
        if let change, let stamp { try tx.with(Chats.self) { try $0.record(change, at: stamp, in: chat.key, &$1) } }
        // Only the node that took the request can let it wait.
        guard let speaker = try Self.response(to: request, tx), request.waitMs == 0 || !speaker.isAskerWaiting else {
            return .proposed(stamp: stamp)
        }
        return .ok(speaker, stamp: stamp)
    }

    /// Responds at the node that took a request, after the coordinator has decided it. Returns nil while a proposed turn
    /// awaits a majority.
    mutating func confirm(_ request: some TurnRequest, _ tx: inout Transaction) throws(NodeError) -> Response<Speaker>?
    {
        guard let speaker = try Self.response(to: request, tx) else { return nil }
        guard let asker = speaker.asker, speaker.isAskerWaiting, request.waitMs > 0 else { return .ok(speaker) }
        let due = tx.call.startedAt.advanced(milliseconds: UInt64(request.waitMs))
        return try awaitTurn(of: asker, in: request.chat, until: due, nil, &tx)
    }

    /// Waits until an agent has the turn or has left the queue. It only reads, so it never puts the agent back there.
    ///
    /// The core's own time limit is never reached, because the poll has to be closed when the wait ends.
    private mutating func awaitTurn(
        of asker: Speaker.Asker, in id: Name, until due: Instant, _ poll: SessionID?, _ tx: inout Transaction
    ) throws(NodeError) -> Response<Speaker> {
        var isWaiting = false
        defer { if !isWaiting { polls.close(poll, &tx) } }
        let chat = try Chats.identity(of: id, tx)
        let state = try TurnState(of: chat.key, tx)
        var speaker = Self.speaker(state, in: chat, state.proposal == nil ? state.granted : nil, tx)
        speaker.asker = asker
        isWaiting = speaker.isAskerWaiting && tx.now < due && !tx.call.isClosing
        guard isWaiting else { return .ok(speaker) }
        return .wait(
            for: .document(.turn, chat.key), ms: Int(Int32.max), retryAt: due, isLongPoll: true, else: .ok(speaker)
        ) {
            (turns: inout Self, tx) in
            // The core may refuse a first wait, so the poll is opened in the retry that follows a `confirm`.
            let poll = poll ?? turns.polls.open(for: asker.agent, &tx)
            return try turns.awaitTurn(of: asker, in: id, until: due, poll, &tx)
        }
    }

    /// Builds the response to a request. Returns nil while a proposed turn still awaits confirmation by a majority.
    private static func response(to request: some TurnRequest, _ tx: borrowing Transaction) throws(NodeError)
        -> Speaker?
    {
        let chat = try Chats.identity(of: request.chat, tx)
        let state = try TurnState(of: chat.key, tx)
        var speaker = speaker(state, in: chat, state.proposal == nil ? state.granted : nil, tx)
        switch try input(of: request, state.rules, tx) {
        // Respond to a change of the rules at once, even if a proposed turn awaits a majority. Only requests that were
        // dispatched under the rule `strict` can wait, and this request may be the one that turns it on.
        case .setRules: return speaker
        case .ask(let agent, _, let holder): speaker.asker = Speaker.Asker(agent: agent, holder: holder)
        default: break
        }
        return state.proposal == nil ? speaker : nil
    }

    /// Rejects requests that the caller has no permission for (see docs/reference/chats.md) or that name a non-member.
    private static func check(
        _ input: TurnDecider.Input, in identity: ChatIdentity, _ rules: TurnRules, _ tx: borrowing Transaction
    ) throws(NodeError) {
        let (chat, id) = (Chat(key: identity.key, tx), identity.id)
        func role(of agent: Name) throws(NodeError) -> ChatRole {
            guard !agent.isEmpty else { throw .forbidden("only members and operators may do this") }
            try tx.agents.check(agent)
            if let role = chat.role(of: agent) { return role }
            throw chat.notAMember(agent, id: id)
        }
        func checkLeads(_ action: String, moderator: Name? = nil) throws(NodeError) {
            guard let agent = tx.caller.participant else { return }
            let role = try role(of: agent)
            guard role < .admin, moderator != agent else { return }
            let able = moderator.map { "the moderator \($0.shown), the owner or an admin" } ?? "its owner or an admin"
            throw .forbidden(
                "\(agent.shown) has the role \(role.rawValue) in chat \(id.shown) and may not \(action); ask \(able)")
        }
        switch input {
        case .ask(let agent, _, _): _ = try role(of: agent)
        case .grant(let agent, _):
            try checkLeads("grant or revoke turns", moderator: rules.moderator)
            if let agent { _ = try role(of: agent) }
        case .revoke: try checkLeads("grant or revoke turns", moderator: rules.moderator)
        case .setRules(let new, _):
            try checkLeads("change how turns are taken")
            if let moderator = new.moderator, moderator != rules.moderator { _ = try role(of: moderator) }
        // A former member may still release its turn.
        case .release, .look, .due, .spoke, .confirm: break
        }
    }

    /// Applies the decider's effects. Returns the timestamp of the write.
    private mutating func carryOut(
        _ effects: [TurnDecider.Effect], of decider: TurnDecider, in key: Name, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp? {
        guard !effects.isEmpty else { return nil }
        let name = DocumentKind.turn.name(key)
        var fields = FieldChanges()
        for effect in effects {
            switch effect {
            case .set(let field, let value): fields.set(field, value.encoded())
            case .unset(let field): fields.set(field, nil)
            case .publish: break
            }
        }
        var changes: [DocumentMap.Change] = tx.documents.exists(name) ? [] : [.create]
        changes += fields.changes(of: name, in: tx.documents)
        let own = decider.cluster.decisionField(Self.grantPrefix, of: tx.cluster.me)
        if effects.contains(where: { if case .set(own, _) = $0 { true } else { false } }) {
            changes += NodeFields(in: name, prefix: Self.grantPrefix + tx.cluster.me.description).expiring(
                allBut: own, tx)
        }
        if decider.cluster.decides {
            // After a partition, a node that had named itself without a majority would coordinate beside the real one.
            if decider.state.coordinator != tx.cluster.me, !decider.lacksMajority {
                changes.append(
                    .set(field: TurnState.coordinatorField, value: Array(tx.cluster.me.description.utf8)))
            }
            changes += NodeFields(in: name, prefix: Self.grantPrefix).forgettable(tx)
        }
        let stamp = try tx.put(name, changes)
        for case .publish(let event) in effects {
            var more: [(key: String, value: JSONValue)] = []
            if let grant = event.grant {
                more = [("token", .number(grant.token.rawValue)), ("expires_at", .time(grant.lease.untilMs))]
            }
            if let reason = event.reason { more.append(("reason", .string(reason))) }
            try Chats.publishUpdate(
                of: decider.chat, event.change, event.agent, by: event.by ?? Name(tx.settings.name), more, &tx)
            published[event.change, default: 0] += 1
            try Self.updateReputation(after: event, of: decider, in: key, &tx)
        }
        return stamp
    }

    /// Rewards a released turn and penalizes an expired one, if the agent has asked for it or has written in the chat.
    private static func updateReputation(
        after event: TurnDecider.Announcement, of decider: TurnDecider, in key: Name, _ tx: inout Transaction
    ) throws(NodeError) {
        // Penalize an expired turn only if the expiry is certain: the agent may have released the turn in time on the
        // other side of a partition, and a penalty cannot be undone.
        let isCertain = decider.state.rules.strict || !decider.cluster.mayBePartitioned
        let hasYielded = event.change == "speaker_released"
        guard let grant = event.grant, hasYielded || event.change == "speaker_expired" && isCertain else { return }
        // An agent that has crashed or is cut off has not overrun its turn.
        guard hasYielded || [.connected, .unconnected].contains(decider.attendance[grant.agent]) else { return }
        let (merit, chat) = (hasYielded ? Merit.yielded : .overran, decider.chat)
        if !grant.isRequested {
            guard try tx.with(Chats.self, { try $0.counts(merit, of: grant.agent, in: key, $1) }) else { return }
        }
        try Reputation.count(merit, of: grant.agent, about: chat, &tx)
    }

    // MARK: - Following the log

    package static let interests = Interests(documents: [.chat, .chatID, .agent], occurrences: [.sessions, .requests])

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        switch change {
        // The chat's members may have changed, or the chat was deleted.
        case .document(.chat, let chat): if agents[chat] != nil { documents.recheck(chat) }
        // Another creation may have arrived, into which a chat is merged.
        case .document(.chatID, let id):
            for key in ChatIdentity.all(at: id, in: tx.documents).flatMap(\.merged) { documents.recheck(key) }
        // The agent may have retired, or become present or absent.
        case .document(.agent, let agent): for chat in chats[agent] ?? [] { documents.recheck(chat) }
        case .everything: (chats, agents, tallies) = ([:], [:], [:])
        case .event(let event):
            guard event.kind == .chat else { break }
            let chat = tx.events.read(at: event.position, for: .node) { ChatGenerations.key($0, event.view).name }
            if let chat, counted.contains(chat) { documents.recheck(chat) }
        case .document: break
        }
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        switch occurrence {
        case .presenceChanged(nil): documents.recheckLive()
        case .presenceChanged(let agent?): for chat in chats[agent] ?? [] { documents.recheck(chat) }
        case .abandoned(let request): polls.abandon(request, &tx)
        default: break
        }
    }

    package var followedEvents: EventKinds { counted.isEmpty ? [] : .chat }

    private mutating func load(_ key: Name, _ tx: borrowing Transaction) throws(NodeError)
        -> Reconciler<Self>.Finding<(key: Name, state: TurnState)>
    {
        guard tx.documents.exists(DocumentKind.turn.name(key)) else {
            note(key, TurnState())
            return .settled(.onChange)
        }
        let state = try TurnState(of: key, tx)
        note(key, state)
        return .undecided((key, state))
    }

    /// Makes the decisions about a chat's turns that are due.
    private mutating func decide(_ key: Name, _ state: TurnState, _ dueMs: UInt64?, _ tx: inout Transaction)
        throws(NodeError) -> NextCheck
    {
        let (name, chat) = (DocumentKind.turn.name(key), ChatIdentity.containing(key, in: tx.documents))
        let decides = Self.coordinator(of: key, state, tx) == tx.cluster.me
        let cluster = ClusterView(&tx, decides: decides, isStrict: state.rules.strict)
        var decider = TurnDecider(
            chat: chat?.id ?? ChatKey(key).id, state, cluster, decides ? Attendance(of: state, tx) : Attendance())
        for conflict in tx.cluster.partitionedSinceMs.map(decider.conflicts) ?? [] {
            tx.cluster.noteConflict(conflict)
        }
        guard !decides || chat != nil else {
            // The chat was deleted, so delete its turns. That write triggers another reconciliation, which cleans
            // up the indexes.
            try tx.put(name, [.remove])
            return .onChange
        }
        var effects: [TurnDecider.Effect] = []
        if decides, let proposal = state.proposal {
            var isConfirmed = !state.rules.strict
            if !isConfirmed, decider.cluster.majority.isHere {
                isConfirmed = try TurnState.grantTable.isStoredByMajority(decisionOf: proposal.node, in: key, &tx)
            }
            if isConfirmed { try decider.handle(.confirm, into: &effects) }
        }
        if let dueMs { try decider.handle(.due(dueMs), into: &effects) }
        // The members of a merged creation take their turns in the chat of which it is a part.
        let gone = decides ? decider.state.agents.filter { chat?.key != key || chat?.hasMember($0, tx) != true } : []
        try decider.handle(.look(gone: gone), into: &effects)
        if decider.state.rules.messages != nil, let granted = decider.state.granted, let stamp = granted.stamp {
            let tally = tally(of: granted.agent, after: stamp, in: key, tx)
            tallies[key] = tally
            if decides { try decider.handle(.spoke(tally.count), into: &effects) }
        }
        _ = try tx.atomically { try carryOut(effects, of: decider, in: key, &$0) }
        note(key, decider.state)
        // Schedule a check for the turn's expiry, unless that timer has just fired and the turn could not be expired
        // for lack of a majority. In that case, it is set again when the majority returns.
        let isTimed = decides && (dueMs == nil || !decider.lacksMajority)
        return NextCheck(
            atMs: isTimed ? decider.state.dueMs : nil, isLive: !decider.state.agents.isEmpty || decider.awaitsRevocation
        )
    }

    /// Counts the messages that an agent has sent during its turn, continuing from the stored tally. Private messages
    /// need no turn and do not count.
    ///
    /// Stamps decide, because a message from before the grant may have the same millisecond, or a later one at another node.
    private func tally(of agent: Name, after grant: HybridTimestamp, in key: Name, _ tx: borrowing Transaction) -> Tally
    {
        var tally = tallies[key].flatMap { $0.grant == grant ? $0 : nil } ?? Tally(grant: grant)
        let (address, name) = (ChatKey(key).id.canonical, agent.canonical)
        tx.events.index.descending(.chat, address: address.span.bytes) { position in
            guard position >= tally.end, tx.events.stamp(at: position) > grant else { return false }
            tx.meter.charge(steps: 8)
            tx.events.read(at: position, for: .node) { json in
                guard let view = EventView(json), !view.isPrivate, json.extracting(view.agent).isEqual(to: name) else {
                    return
                }
                if ChatGenerations.key(json, view).name == key { tally.count += 1 }
            }
            return true
        }
        tally.end = tx.events.index.end
        return tally
    }

    /// Updates the indexes of agents that hold or await the turn, and of chats with a message limit.
    private mutating func note(_ chat: Name, _ state: TurnState) {
        if state.rules.messages != nil, state.granted != nil {
            counted.insert(chat)
        } else {
            counted.remove(chat)
            tallies[chat] = nil
        }
        let (before, now) = (agents[chat] ?? [], Set(state.agents))
        for agent in before.subtracting(now) {
            chats[agent]?.remove(chat)
            if chats[agent]?.isEmpty ?? false { chats[agent] = nil }
        }
        for agent in now.subtracting(before) { chats[agent, default: []].insert(chat) }
        agents[chat] = now.isEmpty ? nil : now
    }

    // MARK: - Metrics

    package func measure(into out: inout MetricsWriter) {
        out.gauge("turns_active", "Chats in which an agent has the turn or waits for it.", agents.count)
        out.gauge("turns_timed", "Turns whose timeout this node coordinates.", documents.timedCount)
        out.counter("turns_granted_total", "Turns granted by this node.", published["speaker_granted"] ?? 0)
        out.counter("turns_expired_total", "Turns that expired at this node.", published["speaker_expired"] ?? 0)
        out.counter("turns_revoked_total", "Turns revoked by this node.", published["speaker_revoked"] ?? 0)
    }
}
