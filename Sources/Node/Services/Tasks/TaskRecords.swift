import CRDT
import Engine
import JSON
import Kit

extension DocumentKind {
    /// A task, by its id: its terms and the decisions of its coordinators (`TaskState`).
    package static let task = DocumentKind(rawValue: "task")
}

/// The fields of the document `task/<id>`.
enum TaskField {
    static let terms = Stored(.task, "terms", TaskTerms.jsonType)
    /// The last decision of each node, by `<node>[/<log>]`.
    static let claims = Table(.task, "claim", TaskClaim.jsonType)
    /// The result that each node has accepted.
    static let results = Table(.task, "done", TaskResult.jsonType)
    /// The rating of the work, and the worker's rating of the poster.
    static let rating = Stored(.task, "rating", TaskRating.jsonType)
    static let posterRating = Stored(.task, "poster_rating", TaskRating.jsonType)
    /// By agent.
    static let bids = Table(.task, "bid", Bid.jsonType)
    /// By the node that has paid.
    static let payments = Table(.task, "paid", TaskPayment.jsonType)
    /// The agent's progress, for the next attempt.
    static let note = Stored(.task, "note", .json)
    static let question = Stored(.task, "question", TaskQuestion.jsonType)
    /// By node: the token of a claim that did not reach its agent there.
    static let returned = Table(.task, "back", FencingToken.jsonType)
    /// The name of the shared counter that holds the reserved reward.
    static let reward = "reward"
}

extension JSONType<UInt64> {
    /// Milliseconds since the Unix epoch, as a number.
    fileprivate static let moment = integer(0...1 << 48 - 1)
}

/// What one node last decided about who does a task.
package struct TaskClaim: Equatable, FencedDecision, JSONRecord {
    enum State: String, CaseIterable, Sendable {
        case claimed
        /// The agent gave up or took too long. After a pause the task is open again.
        case waiting
        /// Any agent may claim it.
        case open
        /// It failed as often as it may.
        case failed
        case expired
        case cancelled
        /// Another node's claim counts more, which this node did not know of.
        case superseded
    }

    enum Proposal: String, CaseIterable, Sendable {
        case claim, renewal
    }

    /// Taken from the name of the field.
    package internal(set) var node = ReplicaID(0)
    /// The agent that does it, or did it last; empty for none.
    package var agent: Name = ""
    package var token = FencingToken.lowest
    /// Until when the claim or the pause lasts.
    package var lease = Lease(untilMs: 0)
    var state = State.open
    /// From 1 on; 0 before the first attempt.
    package var attempt = 0
    var reason: String?
    /// When this was decided, in milliseconds since the Unix epoch.
    var atMs: UInt64 = 0
    package var seen = SeenTokens()
    var connection = GrantConnection()
    /// Nil unless this claim of a strict task waits for its confirmation.
    var proposal: Proposal?
    package var revision = 0
    /// Nil for a cancellation, and for a claim that an agent has made or received.
    package var ending: Ending?
    package var confirmed: GrantVersion?
    /// When this was written, in milliseconds since the Unix epoch; 0 if it was not yet.
    var writtenMs: UInt64 = 0

    var namedAgent: Name? { agent.isEmpty ? nil : agent }
    package var isProposal: Bool { proposal != nil }
    package var isCancellation: Bool { state == .cancelled }

    package func holds(at nowMs: UInt64) -> Bool { state == .claimed && lease.runs(at: nowMs) }

    /// The connection over which the agent was given the task; nil if it has claimed the task by itself.
    package var seat: ConsumerID? {
        get { connection.consumer }
        set { connection = GrantConnection(newValue) }
    }

    package static let fields: [JSONField<Self>] = [
        .field("agent", \.agent, .anyName), .required("token", \.token, .record),
        .required(
            "until", \.lease, JSONType<UInt64>.moment.converting(read: { Lease(untilMs: $0) }, write: { $0.untilMs })),
        .required("state", \.state, .choice), .field("attempt", \.attempt, .integer(0...1 << 31)),
        .field("reason", \.reason, .optional(.text)), .field("at", \.atMs, .moment), .field("seen", \.seen, .record),
        .inline(\.connection), .field("proposal", \.proposal, .optional(.choice)).omittingNull,
        .field("revision", \.revision, .revision).omitting(json: "0"),
        .field("ends", \.ending, .optional(.record)).omittingNull,
        .field("confirmed", \.confirmed, .optional(.record)).omittingNull,
    ]

    package init() {}

    init(
        node: ReplicaID, agent: Name, token: FencingToken, lease: Lease, state: State, attempt: Int,
        reason: String? = nil, atMs: UInt64, seen: SeenTokens
    ) {
        (self.node, self.agent, self.token, self.lease) = (node, agent, token, lease)
        (self.state, self.attempt, self.reason, self.atMs, self.seen) = (state, attempt, reason, atMs, seen)
    }
}

/// A result that one node accepted for a task. It has a field of its own: no later claim, decided on the other side of
/// a partition, can overwrite it.
struct TaskResult: Equatable, JSONRecord {
    /// Taken from the name of the field.
    var node = ReplicaID(0)
    var agent: Name = "", token = FencingToken.lowest, attempt = 1, result = JSONValue.null, atMs: UInt64 = 0
    /// Another node accepted another result, and that one counts.
    var isSuperseded = false
    /// When this was written, in milliseconds since the Unix epoch; 0 if it was not yet.
    var writtenMs: UInt64 = 0

    static let fields: [JSONField<Self>] = [
        .required("agent", \.agent, .anyName), .required("token", \.token, .record),
        .field("attempt", \.attempt, .integer),
        .field("result", \.result, .json), .field("at", \.atMs, .moment), .field("superseded", \.isSuperseded, .bool),
    ]
}

/// The price that an agent asks for a task.
package struct Bid: Equatable, JSONRecord {
    /// Taken from the name of the field.
    package internal(set) var agent: Name = ""
    package internal(set) var price = 0
    var note: String?, atMs: UInt64 = 0

    package static let fields: [JSONField<Self>] = [
        .required("price", \.price, .integer(TaskTerms.rewards)), .field("note", \.note, .optional(.text)),
        .field("at", \.atMs, .moment),
    ]

    package init() {}

    init(price: Int, note: String?, atMs: UInt64) { (self.price, self.note, self.atMs) = (price, note, atMs) }
}

struct TaskRating: Equatable, JSONRecord {
    var rating = 0, by: Name = "", atMs: UInt64 = 0, note: String?

    static let fields: [JSONField<Self>] = [
        .required("rating", \.rating, .integer(-1...1)), .field("by", \.by, .anyName), .field("at", \.atMs, .moment),
        .field("note", \.note, .optional(.text)),
    ]
}

struct TaskPayment: Equatable, JSONRecord {
    var agent: Name = "", amount = 0

    static let fields: [JSONField<Self>] = [
        .required("agent_id", \.agent, .anyName), .required("amount", \.amount, .count),
    ]
}

/// The question of the agent of one attempt.
struct TaskQuestion: Equatable, JSONRecord {
    var question = JSONValue.null, attempt = 0

    static let fields: [JSONField<Self>] = [
        .required("question", \.question, .json), .required("attempt", \.attempt, .integer),
    ]
}
