import Accounts
import CRDT
import Engine
import JSON
import Kit

extension DocumentKind {
    /// A task, by its id: what was posted and what coordinators decided about it (`TaskState`).
    package static let task = DocumentKind(rawValue: "task")
}

/// A task as it was posted. It never changes.
package struct TaskTerms: Equatable, Sendable {
    package let id: String
    package let createdBy: String
    /// Only these agents may claim it; empty for any.
    package let reservedFor: [String]
    package let description: String
    /// Capabilities or resources that an agent must have to claim it.
    package let skills: [String]
    /// When the task must be done, in milliseconds since the Unix epoch.
    let deadlineMs: UInt64?
    /// How long a claim lasts unless it is renewed, in milliseconds.
    let leaseMs: UInt64
    /// The pause after the first failed attempt, in milliseconds; each further pause is twice as long.
    let retryMs: UInt64
    let maxAttempts: Int
    /// During a partition it can be claimed only on the side that sees more than half of the cluster.
    package let strict: Bool
    /// What the agent earns that does it, in credits.
    package let reward: Int
    package let choice: Choice
    /// How long agents may bid, in milliseconds.
    let bidMs: UInt64
    /// Members of the body that this node does not know.
    package let extras: [(key: String, value: JSONValue)]

    /// Which of the agents gets it that wait for work.
    package enum Choice: String, CaseIterable, Sendable {
        /// The one with the best reputation; of those that tie, the one with the least to do, then the cheapest.
        case best
        /// One by chance, the likelier the better it did such tasks lately (`Tasks.strength`).
        case signals
        /// The one that asks for the least.
        case bids
    }

    static let leases = 100...86_400_000
    static let rewards = 0...Accounts.amounts.upperBound
    static let biddingTimes = 100...3_600_000
    static let defaultBidMs = 5_000
    static let defaultLeaseMs = 300_000
    static let retries = 0...3_600_000
    static let defaultRetryMs = 1_000
    static let attempts = 1...100
    static let defaultAttempts = 3
    /// The longest pause between attempts, in milliseconds.
    static let longestPauseMs: UInt64 = 3_600_000
    private static let names = [
        "id", "created_by", "assigned_to", "description", "skills_required", "deadline", "lease_ms", "retry_ms",
        "max_attempts", "strict", "reward", "choose", "bid_ms",
    ]
    /// Members that the node adds to its answers. A client's values for them are not kept.
    private static let ours = [
        "status", "created_at", "last_updated", "token", "lease_until", "retry_at", "attempt", "result", "reason",
        "rating", "poster_rating", "decided_by", "paid", "bids", "question",
    ]

    /// Reads a request's body, or the field of a document.
    init(_ body: RequestBody, id: String, createdBy: String) throws(NodeError) {
        (self.id, self.createdBy) = (id, createdBy)
        // One agent may be named without an array.
        reservedFor =
            body["assigned_to"]?.string == nil
            ? try body.texts("assigned_to", most: 100) ?? [] : [try body.requiredText("assigned_to")]
        description = try body.requiredText("description", limit: 64 << 10)
        skills = try body.texts("skills_required", most: 100) ?? []
        deadlineMs = try body.moment("deadline")
        leaseMs = UInt64(try body.number("lease_ms", Self.leases) ?? Self.defaultLeaseMs)
        retryMs = UInt64(try body.number("retry_ms", Self.retries) ?? Self.defaultRetryMs)
        maxAttempts = try body.number("max_attempts", Self.attempts) ?? Self.defaultAttempts
        strict = try body.bool("strict") ?? false
        reward = try body.number("reward", Self.rewards) ?? 0
        let word = try body.text("choose")
        guard let choice = word.map({ Choice(rawValue: $0) }) ?? .best else {
            throw .invalid(
                field: "choose",
                "expected \(Choice.allCases.map(\.rawValue).joined(separator: ", ")), found \(word?.shown ?? "")")
        }
        self.choice = choice
        bidMs = UInt64(try body.number("bid_ms", Self.biddingTimes) ?? Self.defaultBidMs)
        extras = body.others(Self.names + Self.ours)
    }

    /// Reads the field of a document; nil if it holds no task.
    init?(document value: [UInt8]) {
        guard let body = try? RequestBody(value.span.bytes), let id = try? body.text("id"),
            let createdBy = try? body.text("created_by"),
            let terms = try? TaskTerms(body, id: id, createdBy: createdBy)
        else { return nil }
        self = terms
    }

    /// Refuses agents for which the task is not meant.
    func checkIsFor(_ agent: String) throws(NodeError) {
        guard reservedFor.isEmpty || reservedFor.contains(where: { $0.isSame(as: agent) }) else {
            throw NodeError(
                status: 403,
                message:
                    "task \(id.shown) is for \(reservedFor.map(\.shown).joined(separator: ", ")) alone; claim one that is "
                    + "for anybody")
        }
    }

    var json: JSONValue {
        .object(
            [
                ("id", .string(id)), ("created_by", .string(createdBy)), ("assigned_to", .texts(reservedFor)),
                ("description", .string(description)), ("skills_required", .texts(skills)),
                ("deadline", deadlineMs.map { .time($0) } ?? .null), ("lease_ms", .number(Int(leaseMs))),
                ("retry_ms", .number(Int(retryMs))), ("max_attempts", .number(maxAttempts)), ("strict", .bool(strict)),
            ] + market + extras)
    }

    /// What it pays, and who gets it.
    var market: [(key: String, value: JSONValue)] {
        [("reward", .number(reward)), ("choose", .string(choice.rawValue))]
            + (choice == .bids ? [("bid_ms", .number(Int(bidMs)))] : [])
    }

    /// The pause after a failed attempt, in milliseconds.
    func pauseMs(after attempt: Int) -> UInt64 {
        var pause = min(retryMs, Self.longestPauseMs)
        for _ in 1..<max(attempt, 1) where pause < Self.longestPauseMs { pause = min(pause * 2, Self.longestPauseMs) }
        return pause
    }

    package static func == (a: Self, b: Self) -> Bool { a.json.means(b.json) }
}

/// What one node last decided about who does a task.
package struct TaskClaim: Equatable, FencedDecision {
    enum State: String, Sendable {
        /// The agent does it.
        case claimed
        /// The agent gave up or took too long. After a pause the task is open again.
        case waiting
        /// Any agent may claim it.
        case open
        /// It failed as often as it may.
        case failed
        /// Its deadline passed.
        case expired
        /// Nobody needs it any more.
        case cancelled
        /// Another node's claim counts more, which this node did not know of.
        case superseded
    }

    enum Proposal: String, Sendable {
        case claim, renewal
    }

    package let node: ReplicaID
    /// Who does it, or did it last; empty for nobody.
    package var agent: String
    package var token: FencingToken
    /// Until when the claim or the pause lasts.
    package var lease: Lease
    var state: State
    /// Which attempt it is, from 1 on; 0 before the first.
    package var attempt: Int
    /// Why it failed.
    var reason: String?
    /// When this was decided, in milliseconds since the Unix epoch.
    var atMs: UInt64
    package var seen: SeenTokens
    /// The connection over which the agent was given the task; nil if it has claimed the task by itself.
    package var seat: ConsumerID?
    /// Nil unless this claim of a strict task waits for its confirmation.
    var proposal: Proposal?
    package var revision = 0
    /// Nil for a cancellation, and for a claim that an agent has made or received.
    package var ending: Ending?
    package var confirmed: GrantVersion?
    /// When this was written, in milliseconds since the Unix epoch; 0 if it was not yet.
    var writtenMs: UInt64 = 0

    package var isProposal: Bool { proposal != nil }
    package var isCancellation: Bool { state == .cancelled }

    package func holds(at nowMs: UInt64) -> Bool { state == .claimed && lease.runs(at: nowMs) }

    init(
        node: ReplicaID, agent: String, token: FencingToken, lease: Lease, state: State, attempt: Int,
        reason: String? = nil, atMs: UInt64, seen: SeenTokens
    ) {
        (self.node, self.agent, self.token, self.lease) = (node, agent, token, lease)
        (self.state, self.attempt, self.reason, self.atMs, self.seen) = (state, attempt, reason, atMs, seen)
    }

    /// Nil for a value that is no claim.
    init?(node: ReplicaID, _ value: JSONValue) {
        guard let token = FencingToken(value["token"]), let until = Self.moment(value["until"]),
            let state = value["state"]?.string.flatMap({ State(rawValue: $0) })
        else { return nil }
        let attempt = value["attempt"]?.double.flatMap { Int(exactly: $0) } ?? 0
        self.init(
            node: node, agent: value["agent"]?.string ?? "", token: token, lease: Lease(untilMs: until), state: state,
            attempt: min(max(attempt, 0), 1 << 31), reason: value["reason"]?.string,
            atMs: Self.moment(value["at"]) ?? 0, seen: SeenTokens(value["seen"]))
        seat = ConsumerID(value)
        proposal = value["proposal"]?.string.flatMap { Proposal(rawValue: $0) }
        (revision, ending) = (value.revision, Ending(value["ends"]))
        confirmed = GrantVersion(value["confirmed"])
    }

    static func moment(_ value: JSONValue?) -> UInt64? {
        value?.whole.flatMap { $0 < 1 << 48 ? $0 : nil }
    }

    var json: JSONValue {
        var fields: [(key: String, value: JSONValue)] = [
            ("agent", .string(agent)), ("token", .number(token.rawValue)), ("until", .number(Int(lease.untilMs))),
            ("state", .string(state.rawValue)), ("attempt", .number(attempt)), ("reason", .optional(reason)),
            ("at", .number(Int(atMs))), ("seen", seen.json),
        ]
        if let seat { fields += seat.members }
        if let proposal { fields.append(("proposal", .string(proposal.rawValue))) }
        if revision > 0 { fields.append(("revision", .number(revision))) }
        if let ending { fields.append(("ends", ending.json)) }
        if let confirmed { fields.append(("confirmed", .object(confirmed.members))) }
        return .object(fields)
    }
}

/// A result that one node accepted for a task. It has a field of its own: no later claim, decided on the other side of
/// a partition, can overwrite it.
struct TaskResult: Equatable, Sendable {
    let node: ReplicaID
    let agent: String
    let token: FencingToken
    let attempt: Int
    let result: JSONValue
    let atMs: UInt64
    /// Another node accepted another result, and that one counts.
    var isSuperseded: Bool
    /// When this was written, in milliseconds since the Unix epoch; 0 if it was not yet.
    var writtenMs: UInt64 = 0

    init(
        node: ReplicaID, agent: String, token: FencingToken, attempt: Int, result: JSONValue, atMs: UInt64,
        isSuperseded: Bool = false
    ) {
        (self.node, self.agent, self.token, self.attempt) = (node, agent, token, attempt)
        (self.result, self.atMs, self.isSuperseded) = (result, atMs, isSuperseded)
    }

    /// Nil for a value that is no result.
    init?(node: ReplicaID, _ value: JSONValue) {
        guard let agent = value["agent"]?.string, let token = FencingToken(value["token"]) else { return nil }
        self.init(
            node: node, agent: agent, token: token, attempt: value["attempt"]?.double.flatMap { Int(exactly: $0) } ?? 1,
            result: value["result"] ?? .null, atMs: TaskClaim.moment(value["at"]) ?? 0,
            isSuperseded: value["superseded"] == .bool(true))
    }

    var json: JSONValue {
        .object([
            ("agent", .string(agent)), ("token", .number(token.rawValue)), ("attempt", .number(attempt)),
            ("result", result), ("at", .number(Int(atMs))), ("superseded", .bool(isSuperseded)),
        ])
    }
}

/// What an agent asks for a task.
package struct Bid: Equatable, Sendable {
    package let agent: String
    package let price: Int
    let note: String?
    let atMs: UInt64

    init(agent: String, price: Int, note: String?, atMs: UInt64) {
        (self.agent, self.price, self.note, self.atMs) = (agent, price, note, atMs)
    }

    /// Nil for a value that is no bid.
    init?(agent: String, _ value: JSONValue) {
        guard let price = value["price"]?.double.flatMap({ Int(exactly: $0) }), TaskTerms.rewards.contains(price) else {
            return nil
        }
        self.init(agent: agent, price: price, note: value["note"]?.string, atMs: TaskClaim.moment(value["at"]) ?? 0)
    }

    var json: JSONValue {
        .object([("price", .number(price)), ("note", .optional(note)), ("at", .number(Int(atMs)))])
    }
}

/// The document `task/<id>`.
///
/// | field | value |
/// |---|---|
/// | `terms` | JSON, see `TaskTerms` |
/// | `claim/<node>[/<log>]` | JSON `{agent, token, until, state, attempt, reason, at, seen, proposal, revision, ends, confirmed}`: that node's last decision |
/// | `done/<node>` | JSON `{agent, token, attempt, result, at, superseded}`: the result that node accepted |
/// | `rating` | JSON `{rating, by, at, note}`, of the work; in `poster_rating` of whoever posted it |
/// | `bid/<agent>` | JSON `{price, note, at}`: for how much that agent would do it |
/// | `reward/<node>` | the counter `reward` (`SharedCounters`): what is put aside for whoever does it |
/// | `paid/<node>` | JSON `{agent, amount}`: whom that node has paid |
/// | `note` | JSON: how far the agent has come, for whoever does the task next |
/// | `question` | JSON `{question, attempt}`: what the agent of that attempt wants to know |
/// | `back/<node>` | the token of a task that an agent was given at that node and could not take |
package struct TaskState: Equatable, Sendable {
    static let termsField = "terms"
    static let ratingField = "rating"
    static let posterRatingField = "poster_rating"
    static let bidPrefix = "bid/"
    static let rewardName = "reward"
    static let paidPrefix = "paid/"
    static let maximumBids = 1_000
    static let noteField = "note"
    static let questionField = "question"
    static let backPrefix = "back/"
    static let claimPrefix = "claim/"
    static let donePrefix = "done/"
    /// How long a task is kept after it has ended, in milliseconds: a week.
    static let keptMs: UInt64 = 7 * 86_400_000

    /// What clients see.
    package enum Status: String, CaseIterable, Sendable {
        case open, claimed, waiting, completed, failed, expired, cancelled

        /// Whether the task has ended.
        package var isFinal: Bool {
            switch self {
            case .open, .claimed, .waiting: false
            case .completed, .failed, .expired, .cancelled: true
            }
        }
    }

    package let terms: TaskTerms
    /// When it was posted, and in whose log.
    let created: HybridTimestamp
    /// The wall time of `created`.
    let createdMs: UInt64
    private(set) var claims: [TaskClaim] = []
    private(set) var results: [TaskResult] = []
    var rating: JSONValue?
    /// What the agent that did it says of the one that posted it.
    var posterRating: JSONValue?
    /// By price, then by age.
    package private(set) var bids: [Bid] = []
    private(set) var paid: JSONValue = .null
    package private(set) var note = JSONValue.null
    private var asked: JSONValue?
    /// The tokens of claims that did not reach their agents.
    private var returned: [FencingToken] = []
    var updatedMs: UInt64 = 0

    init(_ terms: TaskTerms, created: HybridTimestamp, atMs: UInt64? = nil) {
        createdMs = atMs ?? created.milliseconds
        (self.terms, self.created) = (terms, created)
        updatedMs = createdMs
    }

    /// Nil for a document that holds no task.
    init?(_ fields: [DocumentMap.Field], created: HybridTimestamp) {
        guard let value = fields.first(where: { $0.name == Self.termsField })?.value,
            let terms = TaskTerms(document: value)
        else { return nil }
        self.init(terms, created: created, atMs: fields.wallMs(of: created))
        for field in fields {
            updatedMs = max(updatedMs, field.wallMs)
            func node(_ prefix: String) -> ReplicaID? {
                guard field.name.utf8.starts(with: prefix.utf8) else { return nil }
                return ReplicaID(text: field.name.dropping(bytes: prefix.utf8.count))
            }
            guard field.name != Self.termsField, !field.name.utf8.starts(with: Self.claimPrefix.utf8),
                let value = try? JSONValue(field.value)
            else { continue }
            if field.name == Self.ratingField { rating = value }
            if field.name == Self.posterRatingField { posterRating = value }
            if field.name.hasPrefix(Self.bidPrefix) {
                let agent = field.name.dropping(bytes: Self.bidPrefix.utf8.count)
                if let bid = Bid(agent: agent, value) { bids.append(bid) }
            }
            if field.name.hasPrefix(Self.paidPrefix) { paid = value }
            if field.name == Self.noteField { note = value }
            if field.name == Self.questionField { asked = value }
            if node(Self.backPrefix) != nil, let token = FencingToken(value) { returned.append(token) }
            if var result = node(Self.donePrefix).flatMap({ TaskResult(node: $0, value) }) {
                result.writtenMs = field.wallMs
                results.append(result)
            }
        }
        for stored in fields.decisions(Self.claimPrefix) {
            guard var claim = TaskClaim(node: stored.node, stored.value) else { continue }
            claim.writtenMs = stored.field.wallMs
            claims.append(claim)
        }
        bids.sort { ($0.price, $0.atMs, $0.agent) < ($1.price, $1.atMs, $1.agent) }
    }

    /// The decision that counts.
    var highest: TaskClaim? { claims.highest }
    /// The result that counts. A task with a result is completed, whatever else was decided.
    var result: TaskResult? { results.max { ($0.token, $0.node) < ($1.token, $1.node) } }
    /// The claim under which an agent does it. Its lease may have ended: the coordinator has to say so.
    package var claimed: TaskClaim? { result == nil ? highest.flatMap { $0.state == .claimed ? $0 : nil } : nil }
    /// What its agent wants to know before it goes on.
    package var question: JSONValue? {
        guard let claimed, let asked, asked["attempt"]?.double == Double(claimed.attempt) else { return nil }
        return asked["question"]
    }
    /// Until when agents may bid, in milliseconds since the Unix epoch; nil for a task that takes no bids, or no more.
    package var bidsUntilMs: UInt64? {
        terms.choice == .bids && highest == nil && result == nil ? createdMs + terms.bidMs : nil
    }
    /// What an agent is paid that has done it.
    func price(of agent: String) -> Int {
        terms.choice == .bids ? bids.first { $0.agent.isSame(as: agent) }?.price ?? terms.reward : terms.reward
    }
    /// How often it was begun.
    package var attempts: Int { highest?.attempt ?? 0 }
    /// Who had it last, if anybody.
    package var last: String? { highest.flatMap { $0.agent.isEmpty ? nil : $0.agent } }
    /// It is over, or waits for an answer.
    var needsAttention: Bool { status.isFinal || question != nil }
    /// The claim did not reach its agent.
    package var isReturned: Bool { claimed.map { returned.contains($0.token) } ?? false }
    /// Who does it, or did it last; nil for nobody, and while it is open.
    var agent: String? {
        if let result { return result.agent }
        guard status != .open, let agent = highest?.agent, !agent.isEmpty else { return nil }
        return agent
    }

    package var status: Status {
        guard result == nil else { return .completed }
        switch highest?.state {
        case nil, .open, .superseded: return .open
        case .claimed: return .claimed
        case .waiting: return .waiting
        case .failed: return .failed
        case .expired: return .expired
        case .cancelled: return .cancelled
        }
    }

    /// When the coordinator has something to do, in milliseconds since the Unix epoch.
    var dueMs: UInt64? {
        switch status {
        case .completed: return result.map { $0.atMs + Self.keptMs }
        case .failed, .expired, .cancelled: return highest.map { $0.atMs + Self.keptMs }
        case .open: return [terms.deadlineMs, bidsUntilMs].compactMap { $0 }.min()
        case .claimed, .waiting:
            guard let highest, !highest.isProposal else { return terms.deadlineMs }
            let until = highest.lease.untilMs
            return terms.deadlineMs.map { min($0, until) } ?? until
        }
    }

    /// Notes when the decisions were written that were made since this was read.
    mutating func noteWritten(at ms: UInt64) {
        for at in claims.indices where claims[at].writtenMs == 0 { claims[at].writtenMs = ms }
        for at in results.indices where results[at].writtenMs == 0 { results[at].writtenMs = ms }
        updatedMs = max(updatedMs, ms)
    }

    mutating func set(_ claim: TaskClaim) {
        claims.removeAll { $0.node == claim.node }
        claims.append(claim)
        claims.sort { $0.node < $1.node }
    }

    mutating func set(_ result: TaskResult) {
        results.removeAll { $0.node == result.node }
        results.append(result)
        results.sort { $0.node < $1.node }
    }
}
