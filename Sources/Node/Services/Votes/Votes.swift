import CRDT
import Chats
import Deciding
import Engine
import Gossip
import JSON

/// Votes (docs/guides/votes.md), among the members of a chat or all agents of the cluster.
///
/// A vote is a document with a field for each agent, so each has one vote, however many sides of a partition it votes on. When the time
/// is over, the coordinator closes it. Ballots that were cast in time on another side of a partition count when they arrive.
package struct Votes: Service {
    package typealias Request = VoteRequest

    package static let declarations = Declarations(reports: [Report(topic, on: .cluster, .fixed("votes"))])
    private static let topic = "VoteEvents"
    /// The most votes that there may be.
    private static let maximum = 100_000

    /// What lists have to know of a vote.
    private struct Entry: DocumentEntry {
        let created: HybridTimestamp
        let status: VoteState.Status
        let chat: String?
    }

    private var documents = DocumentsToCheck(.vote, maximumHeld: Votes.maximum / 2)
    private var all = DocumentsByAge<Entry>()
    private var waits = LongPolls<String>()
    private var refused = 0

    package init() {}

    /// See `DocumentsToCheck.backlog`.
    package var backlog: Int? { documents.backlog }

    // MARK: - Requests

    package mutating func answer(
        _ request: VoteRequest, _ call: Call, _ body: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        if request.traits.kind == .write { try engine.checkWritable() }
        switch request {
        case .open: try open(call, body, &engine, &reaction)
        case .votes(let chat, let before, let limit):
            let end = before.flatMap {
                all[Array($0.utf8)]?.created ?? HybridTimestamp(stampOrTime: $0, engine.documents.leads)
            }
            if let before, end == nil {
                throw .badQuery(
                    "before", "expected the id of a vote that is known here, a stamp or a time, found \(before.shown)")
            }
            let found = all.newest(limit, before: end) { entry in
                chat.map { $0 == entry.chat } ?? true && Self.may(.read, entry.chat, call.caller, engine)
            }
            let meter = engine.meter
            reaction.reply(call.id, list: found, within: meter) { key, out in
                guard let state = VoteState(String(decoding: key, as: UTF8.self), engine.documents) else {
                    return false
                }
                out += Self.render(state, meter)
                return true
            }
        case .vote(let id, let waitMs):
            let state = try state(of: id, for: call.caller, engine)
            guard waitMs > 0, state.status == .open else { return reaction.reply(call.id, state.json) }
            try waits.add(call.id, for: id, until: reaction.now.advanced(milliseconds: UInt64(waitMs)))
        case .cast(let id): try cast(id, call, body, &engine, &reaction)
        case .cancel(let id):
            let state = try state(of: id, for: call.caller, engine)
            try Self.check(.write, state.terms.chat, call.caller, engine)
            guard call.caller.participant.map({ $0.isSame(as: state.terms.by) }) ?? true else {
                throw NodeError(
                    status: 403,
                    message: "vote \(id.shown) was opened by \(state.terms.by.shown), who alone may cancel it")
            }
            guard state.status == .open else {
                guard state.status == .cancelled else {
                    throw .conflict("vote \(id.shown) is over: it is \(state.status.rawValue)")
                }
                return reaction.reply(call.id, state.json)
            }
            let by = call.caller.agent ?? engine.settings.name
            let stamp = try engine.put(
                DocumentKind.vote.name(id),
                [.set(field: VoteState.cancelledField, value: JSONValue.string(by).encoded())], &reaction)
            try publish("VoteCancelled", try self.state(of: id, for: call.caller, engine), &engine, &reaction)
            reaction.reply(
                call.id, Reply(status: 200, stamp: stamp), try self.state(of: id, for: call.caller, engine).json)
        }
    }

    /// Whether the caller may see or hold votes, of a chat or of the cluster.
    private static func may(
        _ verb: Grant.Verb, _ chat: String?, _ caller: Caller, _ engine: borrowing Engine
    ) -> Bool { (try? check(verb, chat, caller, engine)) != nil }

    private static func check(
        _ verb: Grant.Verb, _ chat: String?, _ caller: Caller, _ engine: borrowing Engine
    ) throws(NodeError) {
        guard let chat else { return try engine.check(verb, .cluster, "votes") }
        try engine.check(verb, .chat, chat)
        if let agent = caller.participant { try checkIsMember(agent, of: chat, engine) }
    }

    private func state(
        of id: String, for caller: Caller, _ engine: borrowing Engine
    ) throws(NodeError) -> VoteState {
        guard let state = VoteState(id, engine.documents) else {
            throw .notFound(
                "unknown vote \(id.shown): open it with POST /api/votes; if that was done at another node, send that answer's "
                    + "Hypha-Clock along")
        }
        try Self.check(.read, state.terms.chat, caller, engine)
        return state
    }

    private mutating func open(
        _ call: Call, _ bytes: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        let (body, nowMs) = (try RequestBody(bytes), engine.nowMs(reaction))
        let by = try call.caller.agent(or: try body.text("created_by"), "created_by") ?? engine.settings.name
        let given = try body.text("id")
        let terms = try VoteTerms(body, id: given ?? engine.newID().text, by: by, nowMs: nowMs)
        if let chat = terms.chat {
            try engine.check(.write, .chat, chat)
            guard engine.documents.exists(DocumentKind.chat.name(chat)) else {
                throw .notFound("unknown chat \(chat.shown)")
            }
        }
        try Self.check(.write, terms.chat, call.caller, engine)
        for agent in terms.voters { try engine.checkAgent(agent) }
        if given != nil, let known = VoteState(terms.id, engine.documents) {
            try Self.check(.read, known.terms.chat, call.caller, engine)
            guard known.terms.question == terms.question, known.terms.options == terms.options,
                known.terms.by.isSame(as: by)
            else {
                throw .conflict(
                    "vote \(terms.id.shown) exists with another content; open a different one under a new id")
            }
            return reaction.reply(call.id, Reply(status: 200, stamp: known.created), known.json)
        }
        guard terms.deadlineMs > nowMs, terms.deadlineMs <= nowMs + UInt64(VoteTerms.times.upperBound) else {
            throw .invalid(
                field: "deadline",
                "expected a time within a year from now; it is \(ISOTime.text(milliseconds: nowMs)) here")
        }
        guard all.count < Self.maximum else {
            refused += 1
            throw NodeError(
                status: 507,
                message:
                    "there are \(Self.maximum) votes already, which is the most; they are forgotten a week after their end"
            )
        }
        let value = JSONValue.object(terms.fields).encoded()
        let stamp = try engine.create(
            DocumentKind.vote.name(terms.id), [.set(field: VoteState.termsField, value: value)], &reaction)
        let state = VoteState(terms, created: stamp, engine.documents.leads)
        try publish("VoteOpened", state, &engine, &reaction)
        reaction.reply(call.id, Reply(status: 201, stamp: stamp), state.json)
    }

    private static func checkIsMember(_ agent: String, of chat: String, _ engine: borrowing Engine) throws(NodeError) {
        guard engine.isMember(agent, of: chat) else {
            throw NodeError(
                status: 403, message: "\(agent.shown) is no member of chat \(chat.shown), where this vote is held")
        }
    }

    private mutating func cast(
        _ id: String, _ call: Call, _ bytes: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        let (state, body) = (try state(of: id, for: call.caller, engine), try RequestBody(bytes))
        guard let agent = try call.caller.agent(or: try body.text("agent_id"), "agent_id") else {
            throw .invalid(field: "agent_id", "required, the agent that votes")
        }
        try engine.checkAgent(agent)
        let terms = state.terms
        try Self.check(.write, terms.chat, call.caller, engine)
        if !terms.voters.isEmpty {
            guard terms.voters.contains(where: { $0.isSame(as: agent) }) else {
                throw NodeError(status: 403, message: "\(agent.shown) is not among the voters of vote \(id.shown)")
            }
        } else if let chat = terms.chat {
            try Self.checkIsMember(agent, of: chat, engine)
        }
        let given = try body.requiredText("option")
        guard let option = terms.options.first(where: { $0.isSame(as: given) }) else {
            throw .invalid(
                field: "option",
                "expected one of \(terms.options.prefix(20).joined(separator: ", ")), found \(given.shown)")
        }
        guard state.status == .open, engine.nowMs(reaction) < terms.deadlineMs else {
            throw .conflict("vote \(id.shown) has ended; \(agent.shown) comes too late")
        }
        let isNew = !state.ballots.contains { $0.agent.isSame(as: agent) }
        guard
            !isNew || state.ballots.count < VoteTerms.maximumVoters && state.ballotBytes < VoteState.maximumBallotBytes
        else {
            throw .conflict("\(state.ballots.count) agents have voted on \(id.shown), which is the most")
        }
        let stamp = try engine.put(
            DocumentKind.vote.name(id),
            [.set(field: VoteState.ballotPrefix + agent, value: JSONValue.string(option).encoded())], &reaction)
        reaction.reply(call.id, Reply(status: 200, stamp: stamp), try self.state(of: id, for: call.caller, engine).json)
    }

    /// Publishes a change of a vote. Agents outside a chat can read `ChatEvents`, so an event about a vote in a chat has
    /// only the id and the status.
    private func publish(
        _ type: String, _ state: VoteState, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        let terms = state.terms
        var fields: [(key: String, value: JSONValue)] = [
            ("voteId", .string(terms.id)), ("status", .string(state.status.rawValue)),
        ]
        if let chat = terms.chat {
            let change = type == "VoteOpened" ? "vote_opened" : type == "VoteEnded" ? "vote_ended" : "vote_cancelled"
            return try Chats.publishUpdate(of: chat, change, nil, by: terms.by, fields, &engine, &reaction)
        }
        fields.append(("question", .string(terms.question)))
        fields.append(("outcome", .optional(state.outcome)))
        fields.append(("counts", .object(state.counts.map { ($0.key, .number($0.value)) })))
        fields.append(("late", .texts(state.late)))
        try engine.publish(topic: Self.topic, type, source: terms.by, correlation: terms.id, fields, &reaction)
    }

    // MARK: - Following the log

    package mutating func apply(_ change: Change, _ engine: borrowing Engine) {
        documents.note(change)
        if case .everything = change { all = DocumentsByAge() }
    }

    package mutating func notice(_ occurrence: Occurrence, _ engine: inout Engine, _ reaction: inout Reaction) {
        documents.note(occurrence)
        switch occurrence {
        case .closing(let id): waits.hurry(id, reaction.now)
        case .abandoned(let id):
            waits.remove(id)
        case .stopping(let why):
            for (id, _) in waits.takeAll() {
                engine.refuseDeferred(
                    id, NodeError(status: 503, message: "\(why); the vote goes on: ask another node"), &reaction)
            }
        default: break
        }
    }

    package mutating func advance(_ engine: inout Engine, _ reaction: inout Reaction) {
        while let (key, dueMs) = documents.next(engine, reaction) { check(key, dueMs, &engine, &reaction) }
        while let (request, vote) = waits.nextLate(reaction.now, engine.meter) {
            reply(request, vote, &engine, &reaction)
        }
    }

    package var wake: Instant? { .earliest(documents.wake, waits.wake) }

    /// Renders a vote, and charges the work of reading and rendering it.
    private static func render(_ state: VoteState, _ meter: Meter) -> [UInt8] {
        let value = state.json
        let json = value.encoded()
        meter.charge(steps: 10 * (value.valueCount + state.ballots.count), bytes: 4 * json.count)
        return json
    }

    private func reply(_ request: RequestID, _ vote: String, _ engine: inout Engine, _ reaction: inout Reaction) {
        guard let state = VoteState(vote, engine.documents) else {
            return engine.refuseDeferred(request, .notFound("vote \(vote.shown) is gone"), &reaction)
        }
        // The agent may have been removed from the chat while it waited.
        if let chat = state.terms.chat, let agent = engine.caller(of: request).participant {
            do throws(NodeError) { try Self.checkIsMember(agent, of: chat, engine) } catch {
                return engine.refuseDeferred(request, error, &reaction)
            }
        }
        let json = Self.render(state, engine.meter)
        reaction.reply(request) { $0 += json }
        engine.complete(request, isWritten: false, &reaction)
    }

    /// Counts when the time is over or all have voted, and says so once.
    private mutating func check(
        _ key: [UInt8], _ dueMs: UInt64?, _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        let id = String(decoding: key, as: UTF8.self)
        guard var state = VoteState(id, engine.documents) else {
            _ = all.note(key, nil)
            return documents.forget(key, reaction)
        }
        let name = DocumentKind.vote.name(id)
        let decides = engine.coordinator(of: Array(name.utf8), preferred: state.created.replica) == engine.replica
        let keptUntilMs =
            state.status == .open
            ? nil : documents.keptUntilMs(key, dueMs: state.dueMs, keptMs: VoteState.keptMs, engine, reaction)
        if decides, engine.canDecide {
            do throws(NodeError) {
                engine.beginRequest()
                defer { engine.endRequest(&reaction) }
                if dueMs != nil, state.status != .open, keptUntilMs == nil {
                    try engine.forgetFinished(name, &reaction)
                    return
                }
                if state.status == .open, dueMs == state.dueMs || hasEverybodyVoted(state, engine) {
                    let result = VoteResult(
                        log: engine.cluster.log.me, ballots: state.ballots,
                        atMs: max(dueMs ?? 0, engine.nowMs(reaction)))
                    let field = VoteState.resultPrefix + result.log.description
                    try engine.put(
                        name, [.set(field: field, value: result.json.encoded())], &reaction)
                    state = VoteState(id, engine.documents) ?? state
                }
                if state.result != nil, state.cancelledBy == nil, state.told != state.tally {
                    let told = state.tally.encoded()
                    try engine.put(name, [.set(field: VoteState.toldField, value: told)], &reaction)
                    try publish("VoteEnded", state, &engine, &reaction)
                }
            } catch {
                reaction.log(.warning, "vote \(id.shown): \(error.message)")
                return documents.forget(key, reaction)
            }
        }
        _ = all.note(key, Entry(created: state.created, status: state.status, chat: state.terms.chat))
        if state.status != .open { waits.hurry(all: id, reaction.now) }
        documents.follow(key, isLive: true, dueMs: keptUntilMs ?? (decides ? state.dueMs : nil), engine, reaction)
    }

    private func hasEverybodyVoted(_ state: VoteState, _ engine: borrowing Engine) -> Bool {
        let voters =
            state.terms.voters.isEmpty ? state.terms.chat.map { engine.members(of: $0) } ?? [] : state.terms.voters
        guard !voters.isEmpty, state.ballots.count >= voters.count else { return false }
        let voted = Set(state.ballots.map(\.agent))
        return voters.allSatisfy { voted.contains($0) }
    }

    package func measure(into out: inout MetricsWriter) {
        out.family("votes", .gauge, "Votes known, by what has become of them.")
        for status in VoteState.Status.allCases { out.sample(["status": status.rawValue], all.count(of: status)) }
        out.gauge("vote_waits", "Requests that wait for the end of a vote.", waits.count)
        out.counter("votes_refused_total", "Votes refused at the bound.", refused)
    }
}
