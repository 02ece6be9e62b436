import CRDT
import Deciding
import Engine
import Gossip
import JSON

/// Speaker turns (docs/guides/turns.md): an agent asks for the turn in a chat, speaks alone for a while, and gives it back.
///
/// The turns of a chat are a document. Its coordinator decides who has the turn (`TurnDecider`).
package struct Turns: DecidingService {
    package typealias Request = TurnRequest

    package static let declarations = Declarations(
        reportedFields: [.turn: .except([TurnState.grantPrefix, TurnState.coordinatorField])])

    package var commands = ForwardedCommands<TurnCommand>()
    private var documents = DocumentsToCheck(.turn)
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
        _ request: TurnRequest, _ call: Call, _ body: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        func submit(_ action: TurnCommand.Action, _ chat: String) throws(NodeError) {
            let command = TurnCommand(action, chat)
            // A command that no node could carry out is refused here.
            _ = try command.read(body, by: call.caller, TurnRules(), at: engine.settings.name)
            try self.submit(command, call, body, &engine, &reaction)
        }
        switch request {
        case .speaker(let chat):
            try Self.checkExists(chat, engine)
            let state = TurnState(of: chat, engine)
            reaction.reply(
                call.id, .object(Self.view(of: state, in: chat, state.holder(at: engine.nowMs(reaction)), engine)))
        case .setRules(let chat): try submit(.setRules, chat)
        case .ask(let chat): try submit(.ask, chat)
        case .grant(let chat): try submit(.grant, chat)
        case .release(let chat): try submit(.release, chat)
        case .revoke(let chat): try submit(.revoke, chat)
        }
    }

    private static func checkExists(_ chat: String, _ engine: borrowing Engine) throws(NodeError) {
        guard engine.documents.exists(DocumentKind.chat.name(chat)) else {
            throw .notFound(
                "unknown chat \(chat.shown): create it with POST /api/chats; if that was done at another node, send "
                    + "that answer's Hypha-Clock along")
        }
    }

    private static func view(
        of state: TurnState, in chat: String, _ holder: TurnGrant?, _ engine: borrowing Engine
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
            ("decided_by", .string(engine.shownName(coordinator(of: chat, engine)))),
        ]
    }

    // MARK: - Deciding

    package func coordinator(of command: TurnCommand, _ engine: borrowing Engine) -> ReplicaID {
        Self.coordinator(of: command.chat, engine)
    }

    private static func coordinator(of chat: String, _ engine: borrowing Engine) -> ReplicaID {
        let name = DocumentKind.turn.name(chat)
        let named = engine.documents.value(of: TurnState.coordinatorField, in: name).flatMap {
            ReplicaID(text: String(decoding: $0, as: UTF8.self))
        }
        return engine.coordinator(of: Array(name.utf8), preferred: named)
    }

    package func isStrict(_ command: TurnCommand, _ engine: borrowing Engine) -> Bool {
        let state = TurnState(of: command.chat, engine)
        return state.rules.strict || state.proposal != nil
    }

    package mutating func decide(
        _ command: TurnCommand, by caller: Caller, _ body: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) -> Decision {
        let before = TurnState(of: command.chat, engine)
        let input = try command.read(body, by: caller, before.rules, at: engine.settings.name)
        try Self.checkExists(command.chat, engine)
        try Self.check(input, by: caller, in: command.chat, before.rules, engine)
        var decider = TurnDecider(
            chat: command.chat, before, ClusterView(&engine, decides: true, isStrict: before.rules.strict, reaction))
        var effects: [TurnDecider.Effect] = []
        try decider.handle(input, into: &effects)
        let stamp = try carryOut(effects, of: decider, &engine, &reaction)
        return try response(to: command, by: caller, body, engine).map { Decision($0, stamp: stamp) }
            ?? .proposal(stamp: stamp)
    }

    package func response(
        to command: TurnCommand, by caller: Caller, _ body: RawSpan, _ engine: borrowing Engine
    ) throws(NodeError) -> JSONValue? {
        let state = TurnState(of: command.chat, engine)
        // Only a strict command can wait. New rules that make a chat strict are not one.
        guard state.proposal == nil || command.action == .setRules else { return nil }
        var view = Self.view(of: state, in: command.chat, state.proposal == nil ? state.granted : nil, engine)
        if case .ask(let agent, _) = try command.read(body, by: caller, state.rules, at: engine.settings.name) {
            view.append(("agent_id", .string(agent)))
            view.append(("granted", .bool(state.granted?.agent.isSame(as: agent) ?? false)))
            view.append(("position", state.position(of: agent).map { .number($0 + 1) } ?? .null))
        }
        return .object(view)
    }

    /// Refuses what the caller has no right to (docs/guides/turns.md has the table), and agents that are no members.
    private static func check(
        _ input: TurnDecider.Input, by caller: Caller, in id: String, _ rules: TurnRules, _ engine: borrowing Engine
    ) throws(NodeError) {
        let chat = Chat(id, engine)
        func role(of agent: String) throws(NodeError) -> ChatRole {
            guard !agent.isEmpty else { throw .forbidden("only members and operators may do this") }
            try engine.checkAgent(agent)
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
        _ effects: [TurnDecider.Effect], of decider: TurnDecider, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) -> HybridTimestamp? {
        guard !effects.isEmpty else { return nil }
        engine.beginRequest()
        defer { engine.endRequest(&reaction) }
        let name = DocumentKind.turn.name(decider.chat)
        var fields = FieldChanges()
        for effect in effects {
            switch effect {
            case .set(let field, let value): fields.set(field, value.encoded())
            case .unset(let field): fields.set(field, nil)
            case .publish: break
            }
        }
        var changes: [DocumentMap.Change] = engine.documents.exists(name) ? [] : [.create]
        changes += fields.changes(of: name, in: engine.documents)
        let own = decider.cluster.decisionField(TurnState.grantPrefix, of: engine.replica)
        if effects.contains(where: { if case .set(own, _) = $0 { true } else { false } }) {
            changes += engine.expiries(in: name, prefix: TurnState.grantPrefix + engine.replica.description, but: own)
        }
        if decider.cluster.decides {
            if decider.state.coordinator != engine.replica {
                changes.append(
                    .set(field: TurnState.coordinatorField, value: Array(engine.replica.description.utf8)))
            }
            changes += engine.forgettable(name, prefix: TurnState.grantPrefix)
        }
        let stamp = try engine.put(name, changes, &reaction)
        for case .publish(let event) in effects {
            var more: [(key: String, value: JSONValue)] = []
            if let grant = event.grant {
                more = [("token", .number(grant.token.rawValue)), ("until", .time(grant.lease.untilMs))]
            }
            if let reason = event.reason { more.append(("reason", .string(reason))) }
            try Chats.publishUpdate(
                of: decider.chat, event.change, event.agent, by: event.by ?? engine.settings.name, more, &engine,
                &reaction)
            published[event.change, default: 0] += 1
            // The agent may have released the turn in time on another side, and a mark cannot be taken back.
            let isCertain = decider.state.rules.strict || !decider.cluster.mayBePartitioned
            let merit: Merit? =
                event.change == "speaker_released" && event.grant != nil
                ? .yielded : event.change == "speaker_expired" && isCertain ? .overran : nil
            if let merit, let agent = event.agent { try engine.count(merit, of: agent, about: decider.chat, &reaction) }
        }
        return stamp
    }

    // MARK: - Following the log

    package mutating func apply(_ change: Change, _ engine: borrowing Engine) {
        documents.note(change)
        switch change {
        // Its members may have changed, or it is gone.
        case .document(.chat, let chat): if agents[chat] != nil { documents.note(chat) }
        // It may have retired.
        case .document(.agent, let agent): for chat in chats[agent] ?? [] { documents.note(chat) }
        case .everything: (chats, agents, tallies) = ([:], [:], [:])
        case .event(let event):
            guard event.kind == .chat else { break }
            let chat = engine.readEvent(at: event.position, for: .node) {
                JSONText.text(canonical: $0.extracting(event.view.address))
            }
            if let chat, counted.contains(Array(chat.utf8)) { documents.note(Array(chat.utf8)) }
        case .document: break
        }
    }

    package var followedEvents: EventKinds { counted.isEmpty ? [] : .chat }

    package mutating func notice(_ occurrence: Occurrence, _ engine: inout Engine, _ reaction: inout Reaction) {
        documents.note(occurrence)
        noticeCommands(occurrence, &engine, &reaction)
    }

    package mutating func advance(_ engine: inout Engine, _ reaction: inout Reaction) {
        advanceCommands(&engine, &reaction)
        while let (key, dueMs) = documents.next(engine, reaction) { look(at: key, dueMs, &engine, &reaction) }
    }

    package var wake: Instant? { .earliest(commands.wake, documents.wake) }

    /// Reads the turns of a chat, and decides what has become due.
    private mutating func look(
        at key: [UInt8], _ dueMs: UInt64?, _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        let chat = String(decoding: key, as: UTF8.self)
        let name = DocumentKind.turn.name(chat)
        guard engine.documents.exists(name) else {
            note(key, [])
            return documents.forget(key, reaction)
        }
        let decides = Self.coordinator(of: chat, engine) == engine.replica
        let state = TurnState(of: chat, engine)
        var decider = TurnDecider(
            chat: chat, state, ClusterView(&engine, decides: decides, isStrict: state.rules.strict, reaction))
        if engine.canDecide {
            for conflict in engine.partitions.sinceMs.map(decider.conflicts) ?? [] { engine.noteConflict(conflict) }
            do throws(NodeError) {
                guard !decides || engine.documents.exists(DocumentKind.chat.name(chat)) else {
                    // The chat was deleted. This document's removal is looked at next.
                    try engine.put(name, [.remove], &reaction)
                    return
                }
                var effects: [TurnDecider.Effect] = []
                if decides, let proposal = state.proposal,
                    !state.rules.strict
                        || decider.cluster.majority.isHere
                            && engine.isStoredByMajority(
                                decisionOf: proposal.node, TurnState.grantPrefix, of: .turn, chat, &reaction)
                {
                    try decider.handle(.confirm, into: &effects)
                }
                if let dueMs { try decider.handle(.due(dueMs), into: &effects) }
                let gone = decides ? decider.state.agents.filter { !engine.isMember($0, of: chat) } : []
                try decider.handle(.look(gone: gone), into: &effects)
                if decides, decider.state.rules.messages != nil, let granted = decider.state.granted,
                    granted.writtenMs > 0
                {
                    let count = messages(of: granted.agent, sinceMs: granted.writtenMs, in: chat, engine)
                    try decider.handle(.spoke(count), into: &effects)
                }
                try carryOut(effects, of: decider, &engine, &reaction)
            } catch {
                reaction.log(.warning, "turns of chat \(chat.shown): \(error.message)")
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
            engine, reaction)
    }

    /// How many messages an agent has sent in a chat since it has the turn. Private ones need none.
    private mutating func messages(of agent: String, sinceMs: UInt64, in chat: String, _ engine: borrowing Engine)
        -> Int
    {
        let (address, name, key) = (JSONText.canonical(chat), JSONText.canonical(agent), Array(chat.utf8))
        var (count, end) = (0, 0)
        if let known = tallies[key], known.sinceMs == sinceMs, known.agent.isSame(as: agent) {
            (count, end) = (known.count, known.end)
        }
        engine.index.descending(.chat, address: address.span.bytes) { position in
            guard position >= end, engine.wallMs(of: engine.cluster.log.stamp(at: position)) >= sinceMs else {
                return false
            }
            engine.readEvent(at: position, for: .node) { json in
                guard let view = EventView(json), !view.isPrivate, json.extracting(view.agent).isEqual(to: name) else {
                    return
                }
                count += 1
            }
            return true
        }
        tallies[key] = (agent, sinceMs, count, engine.index.end)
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
