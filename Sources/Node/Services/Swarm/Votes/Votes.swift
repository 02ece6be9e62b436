import CRDT
import Chats
import Engine
import Gossip
import JSON
import ServiceKit

/// Votes (docs/reference/chats.md), among the members of a chat or all agents of the cluster.
///
/// A vote is a document with one field per agent, so each agent has one ballot even if it votes on several sides of a
/// partition. A majority of the nodes ends the vote, once. Ballots that it lacks then are late.
package struct Votes: Service, ~Copyable {
    package static let declarations = Declarations(
        reports: [Report(topic, on: .cluster, .fixed("votes"))],
        limits: [CountLimit("votes", maximum, of: [.vote], remedy: "votes are deleted a week after they end, so wait")],
        lifetimes: [.vote: "votes and ballots, which count until a week after the vote ends"])
    package static let reconcilers: [Reconciler<Self>] = [
        Reconciler(
            queue: { $1(&$0.documents) }, feedsLists: true, index: { try $0.load($1, $2) },
            decide: { try $0.decide($1, $2, &$3) })
    ]

    private static let topic = "hypha.votes"
    /// The maximum number of stored votes, by default.
    private static let maximum = 100_000

    /// The fields needed to filter and sort lists of votes.
    private struct Entry: DocumentEntry {
        let created: HybridTimestamp
        let status: VoteState.Status
        let chat: Name?, chatCreation: ChatCreation?
    }

    private var documents = ReconcileQueue(.vote, maximumHeld: Votes.maximum / 2)
    private var all = DocumentsByAge<Entry>()
    /// The vote that has received the latest ballot at this node. Without it, each ballot would parse all earlier ones.
    private var latest: (state: VoteState, revision: DocumentMap.Revision)?

    package static let exports: [ExportRule] = [
        ExportRule(.vote) { document, _, tx in
            guard !tx.documents.exists(document.name) else { return try .existingWork(document, tx) }
            guard let state = try VoteState(document.stored, created: .never, tx.documents.leads) else {
                throw NodeError.invalid("the vote has no terms; export it again")
            }
            // A count that is not published yet would be announced as the vote's end.
            guard state.status == .cancelled || state.status != .open && state.published == state.counts.map(\.value)
            else { return .unfinished }
            return .write { try document.write(&$0) }
        }
    ]

    package init() {}

    /// The key on which requests wait for a vote to end. Waiting on the document instead would wake them after every
    /// ballot.
    private static func end(of id: Name) -> WaitKey { .condition("vote-ended", id) }

    // MARK: - Requests

    func list(_ query: VoteQuery, _ tx: borrowing Transaction) throws(NodeError) -> Response<[Encoded<VoteState>]> {
        var wanted = query.chat
        if let id = wanted, let chat = try ChatIdentity.resolving(id, for: tx.caller.participant, tx) {
            wanted = chat.id
        }
        return try query.page.response(of: all, tx.meter) { _, entry in
            (wanted == nil || wanted == entry.chat.map { Self.chat($0, entry.chatCreation, tx)?.id ?? $0 })
                && (try? Self.check(.read, entry.chat, entry.chatCreation, tx)) != nil
        } element: {
            try VoteState($0, tx.documents)?.rendered(tx.meter)
        }
    }

    static func show(_ read: ReadVote, _ tx: borrowing Transaction) throws(NodeError) -> Response<Encoded<VoteState>> {
        let (state, meter) = (try state(of: read.path.id, tx), tx.meter)
        guard state.status == .open else { return .ok(state.rendered(meter)) }
        return .wait(for: end(of: read.path.id), ms: read.waitMs, else: .ok(state.rendered(meter)))
    }

    /// The chat in which a vote is held; nil if it was deleted.
    static func chat(_ id: Name, _ creation: ChatCreation?, _ tx: borrowing Transaction) -> ChatIdentity? {
        guard let creation else { return ChatIdentity.containing(id, in: tx.documents) }
        return creation.chat(id, in: tx.documents)
    }

    /// Refuses a caller who may not see or hold votes in a chat, or in the cluster if `chat` is nil.
    private static func check(
        _ verb: Grant.Verb, _ chat: Name?, _ creation: ChatCreation?, _ tx: borrowing Transaction
    ) throws(NodeError) {
        guard let chat else { return try tx.check(verb, .cluster, "votes") }
        try tx.check(verb, .chat, chat)
        if let agent = tx.caller.participant { try checkIsMember(agent, of: chat, creation, tx) }
    }

    static func check(_ verb: Grant.Verb, _ vote: VoteState, _ tx: borrowing Transaction) throws(NodeError) {
        try check(verb, vote.terms.motion.chat, vote.chatCreation, tx)
    }

    static func state(of id: Name, _ tx: borrowing Transaction) throws(NodeError) -> VoteState {
        guard let state = try VoteState(id, tx.documents) else {
            throw .notFound(
                "unknown vote \(id.shown): open it with POST /api/votes; if it was opened at another node, send the "
                    + "Hypha-Clock of that response")
        }
        try check(.read, state, tx)
        return state
    }

    mutating func open(_ new: NewVote, _ tx: inout Transaction) throws(NodeError) -> Response<VoteState> {
        let agent = try tx.caller.agent(or: new.by, "created_by")
        let (by, nowMs) = (agent ?? Name(tx.settings.name), tx.nowMs)
        var (motion, creation): (Motion, ChatCreation?) = (new.motion, nil)
        if let id = motion.chat, let chat = try ChatIdentity.resolving(id, for: agent, tx) {
            (motion.chat, creation) = (chat.id, ChatCreation(of: chat.key, in: tx.documents))
        }
        let closesInMs = new.deadlineMs == nil ? new.closesInMs ?? VoteTerms.defaultTimeMs : nil
        let terms = VoteTerms(
            id: new.id ?? Name(tx.newID().text), by: by, motion: motion,
            deadlineMs: new.deadlineMs ?? nowMs + (closesInMs ?? 0), closesInMs: closesInMs)
        let isRetry = tx.documents.exists(DocumentKind.vote.name(terms.id))
        if let chat = motion.chat {
            try tx.check(.write, .chat, chat)
            guard isRetry || creation != nil else { throw .unknownChat(chat) }
        }
        try Self.check(.write, motion.chat, creation, tx)
        if let known = try VoteState(terms.id, tx.documents) {
            let first = known.terms.motion
            try Self.check(.read, known, tx)
            let hasSameEnd =
                new.deadlineMs.map { $0 == known.terms.deadlineMs } ?? (closesInMs == known.terms.closesInMs)
            guard first == motion, known.terms.by == by, hasSameEnd else {
                throw .conflict(
                    "vote \(terms.id.shown) already exists with different content; use a new id for a different vote")
            }
            return .ok(known, stamp: known.created)
        }
        for agent in motion.voters { try tx.agents.check(agent) }
        guard terms.deadlineMs > nowMs, terms.deadlineMs <= nowMs + UInt64(VoteTerms.times.upperBound) else {
            throw .invalid(
                field: "deadline_at",
                "expected a time within a year from now; the time at this node is \(ISOTime.text(milliseconds: nowMs))")
        }
        let changes = [VoteState.termsField.set(terms)] + (creation.map { [VoteState.chatField.set($0)] } ?? [])
        let stamp = try tx.create(DocumentKind.vote.name(terms.id), changes)
        let state = VoteState(terms, in: creation, created: stamp, tx.documents.leads)
        try Self.publish("VoteOpened", state, &tx)
        return .created(state, stamp: stamp)
    }

    private static func checkIsMember(
        _ agent: Name, of chat: Name, _ creation: ChatCreation?, _ tx: borrowing Transaction
    ) throws(NodeError) {
        guard let identity = Self.chat(chat, creation, tx) else {
            throw .forbidden("this vote was held in a deleted chat that had the id \(chat.shown)")
        }
        guard identity.hasMember(agent, tx) else {
            throw .forbidden("\(agent.shown) is not a member of chat \(identity.id.shown), where this vote is held")
        }
    }

    /// `latest`, if it is this vote and its document has not changed since.
    private func cached(_ id: Name, _ tx: borrowing Transaction) -> VoteState? {
        guard let latest, latest.state.terms.id == id else { return nil }
        return latest.revision == tx.documents.revision(of: DocumentKind.vote.name(id)) ? latest.state : nil
    }

    mutating func cast(_ ballot: NewBallot, _ tx: inout Transaction) throws(NodeError) -> Response<VoteState> {
        let (id, document) = (ballot.path.id, DocumentKind.vote.name(ballot.path.id))
        var state = if let known = cached(id, tx) { known } else { try Self.state(of: id, tx) }
        try Self.check(.read, state, tx)
        let agent = try tx.agent(or: ballot.agent)
        let motion = state.terms.motion
        try tx.agents.check(agent)
        try Self.check(.write, state, tx)
        if !motion.voters.isEmpty {
            guard motion.voters.contains(agent) else {
                throw .forbidden("\(agent.shown) is not among the voters of vote \(id.shown)")
            }
        } else if let chat = motion.chat {
            try Self.checkIsMember(agent, of: chat, state.chatCreation, tx)
        }
        guard let option = motion.options.firstIndex(of: ballot.option) else {
            let options = motion.options.prefix(20).map(\.text).joined(separator: ", ")
            throw .invalid(field: "option", "expected one of \(options), found \(ballot.option.shown)")
        }
        guard state.status == .open, state.endings.isEmpty, tx.nowMs < state.terms.deadlineMs else {
            throw .conflict("vote \(id.shown) has ended; the ballot of \(agent.shown) is too late")
        }
        if !state.hasBallot(of: agent) { try Self.checkCapacity(of: state, tx) }
        let stamp = try tx.set(VoteState.ballotTable[agent], in: id, to: ballot.option)
        latest = nil
        if tx.documents.field(VoteState.ballotTable[agent].name, of: document)?.stamp == stamp {
            state.record((agent, option))
        }
        latest = tx.documents.revision(of: document).map { (state, $0) }
        return .ok(state, stamp: stamp)
    }

    /// Refuses a new ballot at a limit. Owners have shares only if any agent may vote, because a closed electorate
    /// must be able to use the whole limit.
    private static func checkCapacity(of state: VoteState, _ tx: borrowing Transaction) throws(NodeError) {
        let (id, motion) = (state.terms.id, state.terms.motion)
        let owner = motion.voters.isEmpty && motion.chat == nil ? tx.caller.owner : .operator
        func own() -> [Name] {
            state.ballots.map(\.key).filter { tx.owns(VoteState.ballotTable[$0].name, in: DocumentKind.vote.name(id)) }
        }
        let remedy = "open another vote with fewer voters"
        try Quota(Motion.maximumVoters).check(
            owner, held: own().count, total: state.ballots.count, unit: "ballots for vote \(id.shown)", remedy: remedy,
            code: .conflict)
        try Quota(VoteState.maximumBallotBytes).check(
            owner, held: own().reduce(0) { $0 + $1.canonical.count }, total: state.ballotBytes,
            unit: "bytes for the names in the ballots for vote \(id.shown)", remedy: remedy, code: .conflict)
    }

    /// Publishes a change to a vote. Agents outside an open chat can read its events, so one about a vote in a chat
    /// has only the id and the status.
    static func publish(_ type: String, _ state: VoteState, _ tx: inout Transaction) throws(NodeError) {
        let terms = state.terms
        var fields: [(key: String, value: JSONValue)] = [
            ("vote_id", .name(terms.id)), ("status", .string(state.status.rawValue)),
        ]
        if let chat = terms.motion.chat {
            let change = type == "VoteOpened" ? "vote_opened" : type == "VoteEnded" ? "vote_ended" : "vote_cancelled"
            return try Chats.publishUpdate(of: chat, change, nil, by: terms.by, fields, &tx)
        }
        fields.append(("question", .string(terms.motion.question)))
        fields.append(("outcome", .optional(state.outcome?.text)))
        fields.append(("counts", .object(state.counts.map { ($0.key.text, .number($0.value)) })))
        fields.append(("late", .texts(state.late.map(\.text))))
        try tx.publish(topic: topic, type, source: terms.by, correlation: terms.id, JSONValue.object(fields))
    }

    // MARK: - Following the log

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        if case .everything = change { (all, latest) = (DocumentsByAge(), nil) }
    }

    private mutating func load(_ id: Name, _ tx: borrowing Transaction) throws(NodeError)
        -> Reconciler<Self>.Finding<VoteState>
    {
        var state = cached(id, tx)
        if state == nil { state = try VoteState(id, tx.documents) }
        guard let state else {
            _ = all.note(id, nil)
            return .settled(.onChange)
        }
        note(state, tx)
        guard Self.coordinator(of: state, tx) == tx.cluster.me else {
            return .settled(NextCheck(atMs: keptUntilMs(state, tx), isLive: true))
        }
        return .undecided(state)
    }

    /// Ends or deletes a vote that this node coordinates.
    private mutating func decide(_ state: VoteState, _ dueMs: UInt64?, _ tx: inout Transaction) throws(NodeError)
        -> NextCheck
    {
        guard state.status != .open else { return try Self.advance(state, dueMs, &tx) }
        let keptUntilMs = keptUntilMs(state, tx)
        if dueMs != nil, keptUntilMs == nil {
            try tx.cluster.forgetFinished(DocumentKind.vote.name(state.terms.id))
            return .onChange
        }
        try tx.atomically { try Self.announce(state, &$0) }
        return NextCheck(atMs: keptUntilMs ?? state.dueMs, isLive: true)
    }

    private mutating func note(_ state: VoteState, _ tx: borrowing Transaction) {
        let (chat, creation) = (state.terms.motion.chat, state.chatCreation)
        _ = all.note(
            state.terms.id, Entry(created: state.created, status: state.status, chat: chat, chatCreation: creation))
        if state.status != .open { tx.wake(Self.end(of: state.terms.id)) }
    }

    private mutating func keptUntilMs(_ state: VoteState, _ tx: borrowing Transaction) -> UInt64? {
        guard state.status != .open else { return nil }
        return documents.keptUntilMs(state.terms.id, dueMs: state.dueMs, keptMs: VoteState.keptMs, tx)
    }

    package func measure(into out: inout MetricsWriter) {
        out.family("votes", .gauge, "Known votes, by status.")
        for status in VoteState.Status.allCases { out.sample(["status": status.rawValue], all.count(of: status)) }
    }
}
