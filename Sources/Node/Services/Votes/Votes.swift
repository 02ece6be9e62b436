import CRDT
import Chats
import Engine
import Gossip
import JSON
import Kit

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

    private var documents = ReconcileQueue(.vote, maximumHeld: Votes.maximum / 2)
    private var all = DocumentsByAge<Entry>()
    private var waits = LongPolls<String>()
    private var refused = 0

    package init() {}

    /// See `DocumentsToCheck.backlog`.
    package var backlog: Int? { documents.backlog }

    // MARK: - Requests

    package mutating func answer(
        _ request: VoteRequest, _ call: Call, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        if request.traits.kind == .write { try tx.cluster.checkWritable() }
        switch request {
        case .open: try open(call, body, &tx)
        case .votes(let chat, let before, let limit):
            let end = before.flatMap {
                all[Array($0.utf8)]?.created ?? HybridTimestamp(stampOrTime: $0, tx.documents.leads)
            }
            if let before, end == nil {
                throw .badQuery(
                    "before", "expected the id of a vote that is known here, a stamp or a time, found \(before.shown)")
            }
            let found = all.newest(limit, before: end) { entry in
                chat.map { $0 == entry.chat } ?? true && Self.may(.read, entry.chat, tx.caller, tx)
            }
            let meter = tx.meter
            reaction.reply(call.id, list: found, within: meter) { key, out in
                guard let state = VoteState(String(decoding: key, as: UTF8.self), tx.documents) else {
                    return false
                }
                out += Self.render(state, meter)
                return true
            }
        case .vote(let id, let waitMs):
            let state = try state(of: id, for: tx.caller, tx)
            guard waitMs > 0, state.status == .open else { return reaction.reply(call.id, state.json) }
            try waits.add(call.id, for: id, until: tx.now.advanced(milliseconds: UInt64(waitMs)))
        case .cast(let id): try cast(id, call, body, &tx)
        case .cancel(let id):
            let state = try state(of: id, for: tx.caller, tx)
            try Self.check(.write, state.terms.chat, tx.caller, tx)
            guard tx.caller.participant.map({ $0.isSame(as: state.terms.by) }) ?? true else {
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
            let by = tx.caller.agent ?? tx.settings.name
            let stamp = try tx.put(
                DocumentKind.vote.name(id),
                [.set(field: VoteState.cancelledField, value: JSONValue.string(by).encoded())])
            try publish("VoteCancelled", try self.state(of: id, for: tx.caller, tx), &tx)
            reaction.reply(
                call.id, Reply(status: 200, stamp: stamp), try self.state(of: id, for: tx.caller, tx).json)
        }
    }

    /// Whether the caller may see or hold votes, of a chat or of the cluster.
    private static func may(
        _ verb: Grant.Verb, _ chat: String?, _ caller: Caller, _ tx: borrowing Transaction
    ) -> Bool { (try? check(verb, chat, caller, tx)) != nil }

    private static func check(
        _ verb: Grant.Verb, _ chat: String?, _ caller: Caller, _ tx: borrowing Transaction
    ) throws(NodeError) {
        guard let chat else { return try tx.check(verb, .cluster, "votes") }
        try tx.check(verb, .chat, chat)
        if let agent = caller.participant { try checkIsMember(agent, of: chat, tx) }
    }

    private func state(
        of id: String, for caller: Caller, _ tx: borrowing Transaction
    ) throws(NodeError) -> VoteState {
        guard let state = VoteState(id, tx.documents) else {
            throw .notFound(
                "unknown vote \(id.shown): open it with POST /api/votes; if that was done at another node, send that answer's "
                    + "Hypha-Clock along")
        }
        try Self.check(.read, state.terms.chat, caller, tx)
        return state
    }

    private mutating func open(
        _ call: Call, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        let (body, nowMs) = (try RequestBody(bytes), tx.nowMs)
        let by = try tx.caller.agent(or: try body.text("created_by"), "created_by") ?? tx.settings.name
        let given = try body.text("id")
        let terms = try VoteTerms(body, id: given ?? tx.newID().text, by: by, nowMs: nowMs)
        if let chat = terms.chat {
            try tx.check(.write, .chat, chat)
            guard tx.documents.exists(DocumentKind.chat.name(chat)) else {
                throw .notFound("unknown chat \(chat.shown)")
            }
        }
        try Self.check(.write, terms.chat, tx.caller, tx)
        for agent in terms.voters { try tx.agents.check(agent) }
        if given != nil, let known = VoteState(terms.id, tx.documents) {
            try Self.check(.read, known.terms.chat, tx.caller, tx)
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
        let stamp = try tx.create(
            DocumentKind.vote.name(terms.id), [.set(field: VoteState.termsField, value: value)])
        let state = VoteState(terms, created: stamp, tx.documents.leads)
        try publish("VoteOpened", state, &tx)
        reaction.reply(call.id, Reply(status: 201, stamp: stamp), state.json)
    }

    private static func checkIsMember(_ agent: String, of chat: String, _ tx: borrowing Transaction) throws(NodeError) {
        guard tx.isMember(agent, of: chat) else {
            throw NodeError(
                status: 403, message: "\(agent.shown) is no member of chat \(chat.shown), where this vote is held")
        }
    }

    private mutating func cast(
        _ id: String, _ call: Call, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        let (state, body) = (try state(of: id, for: tx.caller, tx), try RequestBody(bytes))
        guard let agent = try tx.caller.agent(or: try body.text("agent_id"), "agent_id") else {
            throw .invalid(field: "agent_id", "required, the agent that votes")
        }
        try tx.agents.check(agent)
        let terms = state.terms
        try Self.check(.write, terms.chat, tx.caller, tx)
        if !terms.voters.isEmpty {
            guard terms.voters.contains(where: { $0.isSame(as: agent) }) else {
                throw NodeError(status: 403, message: "\(agent.shown) is not among the voters of vote \(id.shown)")
            }
        } else if let chat = terms.chat {
            try Self.checkIsMember(agent, of: chat, tx)
        }
        let given = try body.requiredText("option")
        guard let option = terms.options.first(where: { $0.isSame(as: given) }) else {
            throw .invalid(
                field: "option",
                "expected one of \(terms.options.prefix(20).joined(separator: ", ")), found \(given.shown)")
        }
        guard state.status == .open, tx.nowMs < terms.deadlineMs else {
            throw .conflict("vote \(id.shown) has ended; \(agent.shown) comes too late")
        }
        let isNew = !state.ballots.contains { $0.agent.isSame(as: agent) }
        guard
            !isNew || state.ballots.count < VoteTerms.maximumVoters && state.ballotBytes < VoteState.maximumBallotBytes
        else {
            throw .conflict("\(state.ballots.count) agents have voted on \(id.shown), which is the most")
        }
        let stamp = try tx.put(
            DocumentKind.vote.name(id),
            [.set(field: VoteState.ballotPrefix + agent, value: JSONValue.string(option).encoded())])
        reaction.reply(call.id, Reply(status: 200, stamp: stamp), try self.state(of: id, for: tx.caller, tx).json)
    }

    /// Publishes a change of a vote. Agents outside a chat can read `ChatEvents`, so an event about a vote in a chat has
    /// only the id and the status.
    private func publish(
        _ type: String, _ state: VoteState, _ tx: inout Transaction
    ) throws(NodeError) {
        let terms = state.terms
        var fields: [(key: String, value: JSONValue)] = [
            ("voteId", .string(terms.id)), ("status", .string(state.status.rawValue)),
        ]
        if let chat = terms.chat {
            let change = type == "VoteOpened" ? "vote_opened" : type == "VoteEnded" ? "vote_ended" : "vote_cancelled"
            return try Chats.publishUpdate(of: chat, change, nil, by: terms.by, fields, &tx)
        }
        fields.append(("question", .string(terms.question)))
        fields.append(("outcome", .optional(state.outcome)))
        fields.append(("counts", .object(state.counts.map { ($0.key, .number($0.value)) })))
        fields.append(("late", .texts(state.late)))
        try tx.publish(topic: Self.topic, type, source: terms.by, correlation: terms.id, fields)
    }

    // MARK: - Following the log

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        documents.note(change)
        if case .everything = change { all = DocumentsByAge() }
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        documents.note(occurrence)
        switch occurrence {
        case .closing(let id): waits.hurry(id, tx.now)
        case .abandoned(let id):
            waits.remove(id)
        case .stopping(let why):
            for (id, _) in waits.takeAll() {
                tx.refuseDeferred(
                    id, NodeError(status: 503, message: "\(why); the vote goes on: ask another node"))
            }
        default: break
        }
    }

    package mutating func advance(_ tx: inout Transaction) {
        while let (key, dueMs) = documents.next(tx) { check(key, dueMs, &tx) }
        while let (request, vote) = waits.nextLate(tx.now, tx.meter) {
            reply(request, vote, &tx)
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

    private func reply(_ request: RequestID, _ vote: String, _ tx: inout Transaction) {
        guard let state = VoteState(vote, tx.documents) else {
            return tx.refuseDeferred(request, .notFound("vote \(vote.shown) is gone"))
        }
        // The agent may have been removed from the chat while it waited.
        if let chat = state.terms.chat, let agent = tx.caller(of: request).participant {
            do throws(NodeError) { try Self.checkIsMember(agent, of: chat, tx) } catch {
                return tx.refuseDeferred(request, error)
            }
        }
        let json = Self.render(state, tx.meter)
        reaction.reply(request) { $0 += json }
        tx.complete(request, isWritten: false)
    }

    /// Counts when the time is over or all have voted, and says so once.
    private mutating func check(
        _ key: [UInt8], _ dueMs: UInt64?, _ tx: inout Transaction
    ) {
        let id = String(decoding: key, as: UTF8.self)
        guard var state = VoteState(id, tx.documents) else {
            _ = all.note(key, nil)
            return documents.forget(key, reaction)
        }
        let name = DocumentKind.vote.name(id)
        let decides = tx.cluster.coordinator(of: Array(name.utf8), preferred: state.created.replica) == tx.cluster.me
        let keptUntilMs =
            state.status == .open
            ? nil : documents.keptUntilMs(key, dueMs: state.dueMs, keptMs: VoteState.keptMs, tx)
        if decides, tx.cluster.canDecide {
            do throws(NodeError) {
                tx.beginRequest()
                defer { tx.endRequest() }
                if dueMs != nil, state.status != .open, keptUntilMs == nil {
                    try tx.cluster.forgetFinished(name)
                    return
                }
                if state.status == .open, dueMs == state.dueMs || hasEverybodyVoted(state, tx) {
                    let result = VoteResult(
                        log: tx.cluster.myLog, ballots: state.ballots,
                        atMs: max(dueMs ?? 0, tx.nowMs))
                    let field = VoteState.resultPrefix + result.log.description
                    try tx.put(
                        name, [.set(field: field, value: result.json.encoded())])
                    state = VoteState(id, tx.documents) ?? state
                }
                if state.result != nil, state.cancelledBy == nil, state.told != state.tally {
                    let told = state.tally.encoded()
                    try tx.put(name, [.set(field: VoteState.toldField, value: told)])
                    try publish("VoteEnded", state, &tx)
                }
            } catch {
                tx.log(.warning, "vote \(id.shown): \(error.message)")
                return documents.forget(key, reaction)
            }
        }
        _ = all.note(key, Entry(created: state.created, status: state.status, chat: state.terms.chat))
        if state.status != .open { waits.hurry(all: id, tx.now) }
        documents.follow(key, isLive: true, dueMs: keptUntilMs ?? (decides ? state.dueMs : nil), tx)
    }

    private func hasEverybodyVoted(_ state: VoteState, _ tx: borrowing Transaction) -> Bool {
        let voters =
            state.terms.voters.isEmpty ? state.terms.chat.map { tx.members(of: $0) } ?? [] : state.terms.voters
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
