import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Speaker turns (docs/guides/turns.md): an agent asks for the turn in a chat, speaks alone for a while, and gives it back.
///
/// The turns of a chat are a document. Its coordinator decides who has the turn (`TurnDecider`).
package struct Turns: DecidingService {
    package typealias Request = TurnRequest

    package static let declarations = Declarations(
        reportedFields: [.turn: .except([TurnState.grantPrefix, TurnState.coordinatorField])])

    package var commands = ForwardedCommands<TurnCommand>()
    private var documents = ReconcileQueue(.turn)
    /// By agent, the chats in which it has the turn or waits for it.
    private var chats: [[UInt8]: Set<[UInt8]>] = [:]
    /// By chat, these agents.
    private var agents: [[UInt8]: Set<[UInt8]>] = [:]
    /// Chats where a turn ends after so many messages.
    private var counted: Set<[UInt8]> = []
    /// For these chats: the messages of the current turn that were counted, and the position up to which the log was read.
    private var tallies: [[UInt8]: (agent: String, sinceMs: UInt64, count: Int, end: Int)] = [:]
    /// How many changes of each kind this node has published.
    private var published: [String: Int] = [:]

    package init() {}

    // MARK: - Requests

    package mutating func answer(
        _ request: TurnRequest, _ call: Call, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        func submit(_ action: TurnCommand.Action, _ chat: String) throws(NodeError) {
            let command = TurnCommand(action, chat)
            // A command that no node could carry out is refused here.
            _ = try command.read(body, by: tx.caller, TurnRules(), at: tx.settings.name)
            try self.submit(command, call, body, &tx)
        }
        switch request {
        case .speaker(let chat):
            try Self.checkExists(chat, tx)
            let state = TurnState(of: chat, tx)
            reaction.reply(
                call.id, .object(Self.view(of: state, in: chat, state.holder(at: tx.nowMs), tx)))
        case .setRules(let chat): try submit(.setRules, chat)
        case .ask(let chat): try submit(.ask, chat)
        case .grant(let chat): try submit(.grant, chat)
        case .release(let chat): try submit(.release, chat)
        case .revoke(let chat): try submit(.revoke, chat)
        }
    }

    private static func checkExists(_ chat: String, _ tx: borrowing Transaction) throws(NodeError) {
        guard tx.documents.exists(DocumentKind.chat.name(chat)) else {
            throw .notFound(
                "unknown chat \(chat.shown): create it with POST /api/chats; if that was done at another node, send "
                    + "that answer's Hypha-Clock along")
        }
    }

    private static func view(
        of state: TurnState, in chat: String, _ holder: TurnGrant?, _ tx: borrowing Transaction
    ) -> [(key: String, value: JSONValue)] {
        let waiting = state.queue.map { waiting in
            JSONValue.object([
                ("agent_id", .string(waiting.agent)), ("priority", .number(waiting.priority)),
                ("requested_at", .time(waiting.sinceMs)),
            ])
        }
        return [
            ("chat_id", .string(chat)), ("current_speaker", .optional(holder?.agent)),
            ("token", holder.map { .number($0.token.rawValue) } ?? .null),
            ("until", holder.map { .time($0.lease.untilMs) } ?? .null), ("queue", .texts(state.queue.map(\.agent))),
            ("waiting", .array(waiting)),
        ] + state.rules.fields + [
            ("last_updated", state.updatedMs > 0 ? .time(state.updatedMs) : .null),
            ("decided_by", .string(tx.cluster.name(of: coordinator(of: chat, tx)))),
        ]
    }

    // MARK: - Deciding

    package func coordinator(of command: TurnCommand, _ tx: borrowing Transaction) -> ReplicaID {
        Self.coordinator(of: command.chat, tx)
    }

    private static func coordinator(of chat: String, _ tx: borrowing Transaction) -> ReplicaID {
        let name = DocumentKind.turn.name(chat)
        let named = tx.documents.value(of: TurnState.coordinatorField, in: name).flatMap {
            ReplicaID(text: String(decoding: $0, as: UTF8.self))
        }
        return tx.cluster.coordinator(of: Array(name.utf8), preferred: named)
    }

    package func isStrict(_ command: TurnCommand, _ tx: borrowing Transaction) -> Bool {
        let state = TurnState(of: command.chat, tx)
        return state.rules.strict || state.proposal != nil
    }

    package mutating func decide(
        _ command: TurnCommand, by caller: Caller, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) -> Decision {
        let before = TurnState(of: command.chat, tx)
        let input = try command.read(body, by: caller, before.rules, at: tx.settings.name)
        try Self.checkExists(command.chat, tx)
        try Self.check(input, by: caller, in: command.chat, before.rules, tx)
        var decider = TurnDecider(
            chat: command.chat, before, ClusterView(&tx, decides: true, isStrict: before.rules.strict, reaction))
        var effects: [TurnDecider.Effect] = []
        try decider.handle(input, into: &effects)
        let stamp = try carryOut(effects, of: decider, &tx)
        return try response(to: command, by: caller, body, tx).map { Decision($0, stamp: stamp) }
            ?? .proposal(stamp: stamp)
    }

    package func response(
        to command: TurnCommand, by caller: Caller, _ body: RawSpan, _ tx: borrowing Transaction
    ) throws(NodeError) -> JSONValue? {
        let state = TurnState(of: command.chat, tx)
        // Only a strict command can wait. New rules that make a chat strict are not one.
        guard state.proposal == nil || command.action == .setRules else { return nil }
        var view = Self.view(of: state, in: command.chat, state.proposal == nil ? state.granted : nil, tx)
        if case .ask(let agent, _) = try command.read(body, by: caller, state.rules, at: tx.settings.name) {
            view.append(("agent_id", .string(agent)))
            view.append(("granted", .bool(state.granted?.agent.isSame(as: agent) ?? false)))
            view.append(("position", state.position(of: agent).map { .number($0 + 1) } ?? .null))
        }
        return .object(view)
    }

    /// Refuses what the caller has no right to (docs/guides/turns.md has the table), and agents that are no members.
    private static func check(
        _ input: TurnDecider.Input, by caller: Caller, in id: String, _ rules: TurnRules, _ tx: borrowing Transaction
    ) throws(NodeError) {
        let chat = Chat(id, tx)
        func role(of agent: String) throws(NodeError) -> ChatRole {
            guard !agent.isEmpty else { throw .forbidden("only members and operators may do this") }
            try tx.agents.check(agent)
            if let role = chat.role(of: agent) { return role }
            throw .forbidden(
                "\(agent.shown) is not a member of chat \(id.shown); join it with PUT "
                    + "/api/chats/{id}/members/{agent_id}, or ask a member to invite it")
        }
        func checkLeads(_ action: String, moderator: String? = nil) throws(NodeError) {
            guard let agent = caller.participant else { return }
            let role = try role(of: agent)
            guard role < .admin, !(moderator?.isSame(as: agent) ?? false) else { return }
            let able = moderator.map { "the moderator \($0.shown), the owner or an admin" } ?? "its owner or an admin"
            throw .forbidden(
                "\(agent.shown) is \(role.rawValue) of chat \(id.shown) and may not \(action); \(able) may")
        }
        switch input {
        case .ask(let agent, _): _ = try role(of: agent)
        case .grant(let agent, _):
            try checkLeads("grant or revoke turns", moderator: rules.moderator)
            if let agent { _ = try role(of: agent) }
        case .revoke: try checkLeads("grant or revoke turns", moderator: rules.moderator)
        case .setRules(let new, _):
            try checkLeads("change how turns are taken")
            if let moderator = new.moderator, moderator != rules.moderator { _ = try role(of: moderator) }
        // An agent that is no member any more may still give back its turn.
        case .release, .look, .due, .spoke, .confirm: break
        }
    }

    /// Writes and publishes what was decided, all of it together. Returns the stamp of the document.
    @discardableResult
    private mutating func carryOut(
        _ effects: [TurnDecider.Effect], of decider: TurnDecider, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp? {
        guard !effects.isEmpty else { return nil }
        tx.beginRequest()
        defer { tx.endRequest() }
        let name = DocumentKind.turn.name(decider.chat)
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
        let own = decider.cluster.decisionField(TurnState.grantPrefix, of: tx.cluster.me)
        if effects.contains(where: { if case .set(own, _) = $0 { true } else { false } }) {
            changes += tx.expiries(in: name, prefix: TurnState.grantPrefix + tx.cluster.me.description, but: own)
        }
        if decider.cluster.decides {
            if decider.state.coordinator != tx.cluster.me {
                changes.append(
                    .set(field: TurnState.coordinatorField, value: Array(tx.cluster.me.description.utf8)))
            }
            changes += tx.forgettable(name, prefix: TurnState.grantPrefix)
        }
        let stamp = try tx.put(name, changes)
        for case .publish(let event) in effects {
            var more: [(key: String, value: JSONValue)] = []
            if let grant = event.grant {
                more = [("token", .number(grant.token.rawValue)), ("until", .time(grant.lease.untilMs))]
            }
            if let reason = event.reason { more.append(("reason", .string(reason))) }
            try Chats.publishUpdate(
                of: decider.chat, event.change, event.agent, by: event.by ?? tx.settings.name, more, &tx)
            published[event.change, default: 0] += 1
            // The agent may have released the turn in time on another side, and a mark cannot be taken back.
            let isCertain = decider.state.rules.strict || !decider.cluster.mayBePartitioned
            let merit: Merit? =
                event.change == "speaker_released" && event.grant != nil
                ? .yielded : event.change == "speaker_expired" && isCertain ? .overran : nil
            if let merit, let agent = event.agent { try tx.count(merit, of: agent, about: decider.chat) }
        }
        return stamp
    }

    // MARK: - Following the log

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        documents.note(change)
        switch change {
        // Its members may have changed, or it is gone.
        case .document(.chat, let chat): if agents[chat] != nil { documents.note(chat) }
        // It may have retired.
        case .document(.agent, let agent): for chat in chats[agent] ?? [] { documents.note(chat) }
        case .everything: (chats, agents, tallies) = ([:], [:], [:])
        case .event(let event):
            guard event.kind == .chat else { break }
            let chat = tx.events.read(at: event.position, for: .node) {
                JSONText.text(canonical: $0.extracting(event.view.address))
            }
            if let chat, counted.contains(Array(chat.utf8)) { documents.note(Array(chat.utf8)) }
        case .document: break
        }
    }

    package var followedEvents: EventKinds { counted.isEmpty ? [] : .chat }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        documents.note(occurrence)
        noticeCommands(occurrence, &tx)
    }

    package mutating func advance(_ tx: inout Transaction) {
        advanceCommands(&tx)
        while let (key, dueMs) = documents.next(tx) { look(at: key, dueMs, &tx) }
    }

    package var wake: Instant? { .earliest(commands.wake, documents.wake) }

    /// Reads the turns of a chat, and decides what has become due.
    private mutating func look(
        at key: [UInt8], _ dueMs: UInt64?, _ tx: inout Transaction
    ) {
        let chat = String(decoding: key, as: UTF8.self)
        let name = DocumentKind.turn.name(chat)
        guard tx.documents.exists(name) else {
            note(key, [])
            return documents.forget(key, reaction)
        }
        let decides = Self.coordinator(of: chat, tx) == tx.cluster.me
        let state = TurnState(of: chat, tx)
        var decider = TurnDecider(
            chat: chat, state, ClusterView(&tx, decides: decides, isStrict: state.rules.strict, reaction))
        if tx.cluster.canDecide {
            for conflict in tx.cluster.partitionedSinceMs.map(decider.conflicts) ?? [] { tx.cluster.noteConflict(conflict) }
            do throws(NodeError) {
                guard !decides || tx.documents.exists(DocumentKind.chat.name(chat)) else {
                    // The chat was deleted. This document's removal is looked at next.
                    try tx.put(name, [.remove])
                    return
                }
                var effects: [TurnDecider.Effect] = []
                if decides, let proposal = state.proposal,
                    !state.rules.strict
                        || decider.cluster.majority.isHere
                            && tx.isStoredByMajority(
                                decisionOf: proposal.node, TurnState.grantPrefix, of: .turn, chat)
                {
                    try decider.handle(.confirm, into: &effects)
                }
                if let dueMs { try decider.handle(.due(dueMs), into: &effects) }
                let gone = decides ? decider.state.agents.filter { !tx.isMember($0, of: chat) } : []
                try decider.handle(.look(gone: gone), into: &effects)
                if decides, decider.state.rules.messages != nil, let granted = decider.state.granted,
                    granted.writtenMs > 0
                {
                    let count = messages(of: granted.agent, sinceMs: granted.writtenMs, in: chat, tx)
                    try decider.handle(.spoke(count), into: &effects)
                }
                try carryOut(effects, of: decider, &tx)
            } catch {
                tx.log(.warning, "turns of chat \(chat.shown): \(error.message)")
                return documents.forget(key, reaction)
            }
        }
        let present = decider.state.agents
        note(key, present)
        if decider.state.rules.messages != nil, decider.state.granted != nil {
            counted.insert(key)
        } else {
            counted.remove(key)
            tallies[key] = nil
        }
        // A timer that has ended without a majority is set again when that is back.
        let isTimed = decides && (dueMs == nil || !decider.lacksMajority)
        documents.follow(
            key, isLive: !present.isEmpty || decider.awaitsRevocation, dueMs: isTimed ? decider.state.dueMs : nil,
            tx)
    }

    /// How many messages an agent has sent in a chat since it has the turn. Private ones need none.
    private mutating func messages(of agent: String, sinceMs: UInt64, in chat: String, _ tx: borrowing Transaction)
        -> Int
    {
        let (address, name, key) = (JSONText.canonical(chat), JSONText.canonical(agent), Array(chat.utf8))
        var (count, end) = (0, 0)
        if let known = tallies[key], known.sinceMs == sinceMs, known.agent.isSame(as: agent) {
            (count, end) = (known.count, known.end)
        }
        tx.events.index.descending(.chat, address: address.span.bytes) { position in
            guard position >= end, tx.wallMs(of: tx.events.stamp(at: position)) >= sinceMs else {
                return false
            }
            tx.events.read(at: position, for: .node) { json in
                guard let view = EventView(json), !view.isPrivate, json.extracting(view.agent).isEqual(to: name) else {
                    return
                }
                count += 1
            }
            return true
        }
        tallies[key] = (agent, sinceMs, count, tx.events.index.end)
        return count
    }

    /// Notes the agents that have the turn in a chat or wait for it.
    private mutating func note(_ chat: [UInt8], _ names: [String]) {
        let (before, now) = (agents[chat] ?? [], Set(names.map { Array($0.utf8) }))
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
        out.gauge("turns_timed", "Turns whose end this node decides.", documents.timedCount)
        out.counter("turns_granted_total", "Turns granted by this node.", published["speaker_granted"] ?? 0)
        out.counter("turns_expired_total", "Turns that ended here with their time.", published["speaker_expired"] ?? 0)
        out.counter("turns_revoked_total", "Turns revoked by this node.", published["speaker_revoked"] ?? 0)
    }
}
