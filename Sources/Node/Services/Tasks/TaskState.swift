import CRDT
import Engine
import JSON
import Kit

/// The content of the document `task/<id>`; see `TaskField`.
package struct TaskState: Equatable, Sendable {
    static let maximumBids = 1_000
    /// How long a task is kept after it has ended, in milliseconds: a week.
    static let keptMs: UInt64 = 7 * 86_400_000

    package enum Status: String, CaseIterable, Sendable {
        case open, claimed, waiting, completed, failed, expired, cancelled

        package var isFinal: Bool { self != .open && self != .claimed && self != .waiting }
    }

    package let terms: TaskTerms
    /// When it was posted, and in whose log.
    let created: HybridTimestamp
    /// The wall time of `created`.
    let createdMs: UInt64
    private(set) var claims: [TaskClaim] = []
    private(set) var results: [TaskResult] = []
    var rating: TaskRating?
    /// What the agent that did it says of the one that posted it.
    var posterRating: TaskRating?
    /// By price, then by age.
    package private(set) var bids: [Bid] = []
    private(set) var paid: TaskPayment?
    package private(set) var note = JSONValue.null
    private var asked: TaskQuestion?
    /// The tokens of claims that did not reach their agents.
    private var returned: [FencingToken] = []
    var updatedMs: UInt64 = 0

    init(_ terms: TaskTerms, created: HybridTimestamp, atMs: UInt64? = nil) {
        createdMs = atMs ?? created.milliseconds
        (self.terms, self.created) = (terms, created)
        updatedMs = createdMs
    }

    /// Nil for a document that holds no task.
    init?(_ fields: [DocumentMap.Field], created: HybridTimestamp) throws(NodeError) {
        guard let terms = try TaskField.terms.value(in: fields) else { return nil }
        self.init(terms, created: created, atMs: fields.wallMs(of: created))
        updatedMs = fields.reduce(updatedMs) { max($0, $1.wallMs) }
        (rating, posterRating) = (try TaskField.rating.value(in: fields), try TaskField.posterRating.value(in: fields))
        (note, asked) = (try TaskField.note.value(in: fields) ?? .null, try TaskField.question.value(in: fields))
        paid = try TaskField.payments.entries(in: fields).last?.value
        returned = try TaskField.returned.entries(in: fields).map(\.value)
        claims = try TaskField.claims.decisions(in: fields).map { node, entry in
            var claim = entry.value
            (claim.node, claim.writtenMs) = (node, entry.field.wallMs)
            return claim
        }
        results = try TaskField.results.entries(in: fields).compactMap { entry in
            guard let node = ReplicaID(text: entry.key.text) else { return nil }
            var result = entry.value
            (result.node, result.writtenMs) = (node, entry.field.wallMs)
            return result
        }
        bids = try TaskField.bids.entries(in: fields).map { entry in
            var bid = entry.value
            bid.agent = entry.key
            return bid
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
        guard let claimed, let asked, asked.attempt == claimed.attempt else { return nil }
        return asked.question
    }
    /// Until when agents may bid, in milliseconds since the Unix epoch; nil for a task that takes no bids, or no more.
    package var bidsUntilMs: UInt64? {
        highest == nil && result == nil ? terms.bidMs.map { createdMs + $0 } : nil
    }
    /// What an agent is paid that has done it.
    func price(of agent: Name) -> Int {
        terms.choice == .bids ? bids.first { $0.agent == agent }?.price ?? terms.reward : terms.reward
    }
    package var attempts: Int { highest?.attempt ?? 0 }
    /// Who had it last, if anybody.
    package var last: Name? { highest?.namedAgent }
    /// It is over, or waits for an answer.
    var needsAttention: Bool { status.isFinal || question != nil }
    /// The claim did not reach its agent.
    package var isReturned: Bool { claimed.map { returned.contains($0.token) } ?? false }
    /// Who does it, or did it last; nil for nobody, and while it is open.
    var agent: Name? { result?.agent ?? (status == .open ? nil : last) }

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
            return min(terms.deadlineMs ?? .max, highest.lease.untilMs)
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
