import CRDT
import Engine
import JSON
import ServiceKit
import Spending

extension DocumentKind {
    /// A posted task, by its id: its terms and its `TaskRecord`.
    package static let task = DocumentKind(rawValue: "task")
}

/// The fields of a task, after its `TaskAddress.prefix`. Only a posted task has `terms`, bids and a reward.
enum TaskField {
    static let terms = Stored(.task, "terms", TaskTerms.jsonType)
    static let allowedAgents = Stored(.task, "agents", AllowedAgents.jsonType)
    /// The patterns of the poster's `not use model` grants, for a prompt agent.
    static let deniedModels = Stored(.task, "denied_models", JSONType<[String]>.list(of: .text))
    /// Missing if the poster is the only starter.
    static let starters = Stored(.task, "starters", Starters.jsonType)
    static let trace = Stored(.task, "trace", TraceContext.jsonType)
    static let incarnation = WorkIncarnation.field(of: .task)
    /// The start of the `TaskAddress.prefix` of a posted task with an `WorkIncarnation`. The fields that are written by
    /// posting it, and the reward, never have a prefix.
    static let incarnationPrefix = "in/"
    /// The last decision of each node, by `<node>[/<log>]`.
    static let claims = Table(.task, "claim", TaskClaim.jsonType)
    /// The attempts that have ended without a result, by `<first token>/<granting node>`.
    static let attempts = Table(.task, "attempt", TaskAttempt.jsonType)
    /// The model calls that gateways or agents have reported, by `<first token of the attempt>/<log>[/<move>]`.
    /// See also `InheritedUsage`.
    static let usage = Table(.task, "usage", [Usage].jsonType)
    /// Ends the keys in `usage` of the calls that steps of the journal have reported.
    static let directSuffix = "/direct"
    /// The result that each node has accepted, by `<node>[/<log>]`.
    static let results = Table(.task, "done", TaskResult.jsonType)
    /// By `JournalCommit.ID`.
    static let journal = Table(.task, "journal", JournalCommit.jsonType)
    static let cancellation = Stored(.task, "cancellation", StoredCancellation.jsonType)
    /// The rating of the work, and the worker's rating of the poster.
    static let rating = Stored(.task, "rating", TaskRating.jsonType)
    static let posterRating = Stored(.task, "poster_rating", TaskRating.jsonType)
    /// Null once it has ended.
    static let pause = Stored<BugPause?>(.task, "pause", .optional(.record))
    static let resumption = Stored(.task, "resumption", BugPause.Resumption.jsonType)
    /// By agent.
    static let bids = Table(.task, "bid", Bid.jsonType)
    /// By the node that has paid.
    static let payments = Table(.task, "paid", TaskPayment.jsonType)
    /// The agent's progress, for the next attempt.
    static let note = Stored(.task, "note", .json)
    /// By `JournalLine.answerKey`.
    static let answers = Table(.task, "answer", .json)
    /// By node: the token of a claim that did not reach its agent there.
    static let returned = Table(.task, "back", FencingToken.jsonType)
    /// By the first token of an attempt under a `Permit`: the time of the last heartbeat after its end, and that of its
    /// agent's last report, in milliseconds since the Unix epoch.
    static let stopping = Table<UInt64>(.task, "stopping", .count)
    static let stopped = Table<UInt64>(.task, "stopped", .count)
    /// The name of the shared counter that holds the reserved reward.
    static let reward = "reward"
    /// By the node that has reserved a reward: the agent whose credits those are. Both sides of a partition may have
    /// posted the task, for different agents.
    static let posters = Table<Name>(.task, "poster", .anyName)
}

extension JSONType<UInt64> {
    /// Milliseconds since the Unix epoch, as a number.
    package static let moment = integer(0...1 << 48 - 1)
}

/// One node's latest decision about a task.
///
/// An attempt begins with a claim and keeps that claim's token until another node renews it, which takes a higher
/// token. The agent may report with any token of its attempt.
struct TaskClaim: Equatable, FencedDecision, JSONRecord {
    enum State: String, CaseIterable, Sendable {
        case claimed
        /// The agent gave up or took too long. After a pause the task is open again.
        case waiting
        /// Any agent may claim it.
        case open
        /// It has failed and is not retried.
        case failed
        case expired
        case cancelled
        /// It has lost to a concurrent decision of another node.
        case superseded
    }

    enum Proposal: String, CaseIterable, Sendable {
        case claim, renewal
    }

    /// Taken from the name of the field.
    var node = ReplicaID(0)
    /// The agent that does it, or did it last; empty for none.
    var agent: Name = ""
    var token = FencingToken.lowest
    /// The end of the claim or the pause.
    var lease = Lease(untilMs: 0)
    var state = State.open
    /// Starts at 1; 0 before the first attempt.
    var attempt = 0
    /// How many agents have disappeared while they held the task. Those attempts do not count.
    var losses = 0
    /// The latest retry that its node knew.
    var retry: TaskRetry?
    /// Whether another node has decided in a later round. It is not stored.
    var isOutdated = false
    var reason: String?
    /// Whether the agent has returned the task until one of the waits at `journal` ends.
    var isSuspension = false
    /// When this was decided, in milliseconds since the Unix epoch.
    var atMs: UInt64 = 0
    /// The first token of the attempt and the time of its start, unless they are `token` and `atMs`.
    private var earlierToken: FencingToken?, earlierMs: UInt64?
    /// The head of the journal with which the agent has suspended or failed the task.
    var journal: JournalCommit.ID?
    /// Whether the agent has sent a heartbeat in this attempt.
    var hasHeartbeats = false
    var waiting = WaitingTime()
    /// Set if this decision has ended the cleanup after a cancellation.
    var cleanup: Cleanup?
    /// The `Author` who has cancelled the task with `force`.
    var forcedBy: JSONValue?
    /// Whether the execution has dispatched this attempt under a correlation id that differs from those of void work.
    var namesBasis = false
    /// Whether the agent has reported this failure, as opposed to a timer.
    var isReported = false
    var report: ReportedFailure?
    /// The kind of a failure that the node has decided. See `failure` and `TaskRecord.finalInterruption`.
    var code = WorkFailure.Code.failed
    var seen = SeenTokens()
    var connection = GrantConnection()
    /// The process at the other end of `connection`, if it has named itself; or the one that has suspended the task.
    var instance: WorkerInstance?
    /// The gateway that does the work, if `agent` is a prompt agent.
    var gateway: Name?
    /// See `WorkerVersion`.
    var version: String?
    /// Those of its agent when the attempt began (`TaskState.applyDefaults`).
    var defaults = TaskDefaults()
    /// Nil unless this claim of a strict task waits for its confirmation.
    var proposal: Proposal?
    var revision = 0
    /// Nil for a cancellation, and for a claim that an agent has made or received.
    var ending: Ending?
    var confirmed: GrantVersion?
    /// When this was written, in milliseconds since the Unix epoch; 0 if it was not yet.
    var writtenMs: UInt64 = 0
    /// The key and the stamp of its field.
    var writer = "", stamp = HybridTimestamp(time: 0, replica: ReplicaID(0))

    var firstToken: FencingToken {
        get { earlierToken ?? token }
        set { earlierToken = newValue == token ? nil : newValue }
    }

    var startedMs: UInt64 {
        get { earlierMs ?? atMs }
        set { earlierMs = newValue == atMs ? nil : newValue }
    }

    /// Whether an agent knows of this claim, or is about to.
    var isGranted: Bool { state == .claimed && proposal != .claim }
    /// Whether the agent's node, which did not make this claim, may still return it instead of sending it to the agent.
    var mayBeUndelivered: Bool { seat.map { $0.node != node } == true && !hasHeartbeats && startedMs == atMs }
    var namedAgent: Name? { agent.isEmpty ? nil : agent }
    var isProposal: Bool { proposal != nil }
    var isFinal: Bool { !isOutdated && (state == .cancelled || state == .failed && isReported) }

    /// Whether a token was issued to an agent for this attempt.
    func covers(_ agent: Name, _ token: FencingToken) -> Bool {
        self.agent == agent && firstToken <= token && token <= self.token
    }

    func holds(at nowMs: UInt64) -> Bool { state == .claimed && lease.runs(at: nowMs) }

    /// The connection over which the agent was given the task; nil if it has claimed the task by itself.
    var seat: ConsumerID? {
        get { connection.consumer }
        set { connection = GrantConnection(newValue) }
    }

    var worker: Worker? {
        seat.map { Worker(connection: $0, agent: gateway ?? agent, instance: instance, version: version) }
    }

    static let fields: [JSONField<Self>] = [
        .field("agent", \.agent, .anyName), .required("token", \.token, .record),
        .required(
            "until", \.lease, JSONType<UInt64>.moment.converting(read: { Lease(untilMs: $0) }, write: { $0.untilMs })),
        .required("state", \.state, .choice), .field("attempt", \.attempt, .integer(0...1 << 31)),
        .ifSet("reason", \.reason, .text), .field("at", \.atMs, .moment),
        .field("seen", \.seen, .record).omitting(json: "{}"), .ifSet("retry", \.retry, .record),
        .field("waiting", \.waiting, .record).omitting(json: "{}"), .ifSet("cleanup", \.cleanup, .record),
        .ifSet("first", \.earlierToken, .record), .ifSet("started", \.earlierMs, .moment),
        .field("losses", \.losses, .integer(0...1 << 31)).omitting(json: "0"), .flag("heartbeats", \.hasHeartbeats),
        .flag("reported", \.isReported), .flag("suspended", \.isSuspension), .ifSet("forced", \.forcedBy, .json),
        .inline(\.connection), .field("proposal", \.proposal, .optional(.choice)).omittingNull,
        .field("revision", \.revision, .revision).omitting(json: "0"),
        .ifSet("version", \.version, .text), .ifSet("report", \.report, .record),
        .ifSet("gateway", \.gateway, .anyName),
        .field("defaults", \.defaults, .record).omitting(json: #"{"strict":false}"#),
        .field("code", \.code, .choice).omitting(json: #""failed""#),
        .field("ends", \.ending, .optional(.record)).omittingNull,
        .field("confirmed", \.confirmed, .optional(.record)).omittingNull, .flag("names_basis", \.namesBasis),
        .ifSet("instance", \.instance, WorkerInstance.type), .ifSet("journal", \.journal, .record),
    ]

    init() {}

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
    /// Taken from the name of the field. `writer` is its key.
    var node = ReplicaID(0), writer = ""
    var agent: Name = ""
    /// The first token of the attempt.
    var token = FencingToken.lowest
    var attempt = 1
    var startedMs: UInt64 = 0
    var atMs: UInt64 = 0
    var output = TaskOutput()
    /// The head of the line that has led to this result.
    var journal: JournalCommit.ID?
    /// It does not complete the task: it came after a failure (`Offer.acceptsLateResult`), or for a `VoidClaim`.
    var isLate = false
    /// Another node accepted an earlier result, and this one was revoked.
    var isSuperseded = false
    /// See `TaskClaim.gateway`.
    var gateway: Name?
    /// When this was written, in milliseconds since the Unix epoch; 0 if it was not yet.
    var writtenMs: UInt64 = 0

    static let fields: [JSONField<Self>] = [
        .required("agent", \.agent, .anyName), .required("token", \.token, .record),
        .field("attempt", \.attempt, .integer).omitting(json: "1"), .field("result", \.output.value, .json),
        .field("parts", \.output.parts, TaskPart.list).omitting(json: "[]"),
        .ifSet("metadata", \.output.metadata, .object),
        .field("started", \.startedMs, .moment), .field("at", \.atMs, .moment),
        .flag("late", \.isLate), .ifSet("journal", \.journal, .record),
        .flag("superseded", \.isSuperseded), .ifSet("gateway", \.gateway, .anyName),
    ]

    init() {}

    init(of attempt: TaskAttempt, _ output: TaskOutput, at atMs: UInt64) {
        (agent, token, self.attempt, startedMs) = (attempt.agent, attempt.token, attempt.number, attempt.startedMs)
        (self.output, self.atMs, gateway) = (output, atMs, attempt.gateway)
    }
}

/// The time during which one agent held a task.
struct TaskAttempt: Equatable, JSONRecord {
    /// Starts at 1. An attempt whose agent was lost has the same number as the next one.
    var number = 1
    var agent: Name = ""
    /// The first and the last token that the agent was given.
    var token = FencingToken.lowest, lastToken = FencingToken.lowest
    var startedMs: UInt64 = 0
    /// Nil while it runs.
    var endedMs: UInt64?
    var error: String?
    var usage: [Usage] = []
    /// See `TaskClaim.gateway`.
    var gateway: Name?
    /// See `TaskClaim.namesBasis`.
    var namesBasis = false

    static let fields: [JSONField<Self>] = [
        .field("number", \.number, .integer), .required("agent", \.agent, .anyName),
        .required("token", \.token, .record),
        .required("last", \.lastToken, .record), .field("started", \.startedMs, .moment),
        .ifSet("ended", \.endedMs, .moment), .ifSet("error", \.error, .text),
        .flag("names_basis", \.namesBasis), .ifSet("gateway", \.gateway, .anyName),
    ]

    init() {}

    init(_ claim: TaskClaim) {
        (number, agent, gateway, startedMs) = (claim.attempt, claim.agent, claim.gateway, claim.startedMs)
        (token, lastToken, namesBasis) = (claim.firstToken, claim.token, claim.namesBasis)
    }

    /// Whether an agent or its gateway may report with a token for this attempt.
    func covers(_ agent: Name, _ token: FencingToken) -> Bool {
        (self.agent == agent || gateway == agent) && self.token <= token && token <= lastToken
    }

    func isSame(as other: TaskAttempt) -> Bool { token == other.token && agent == other.agent }
}

/// The price that an agent asks for a task.
struct Bid: Equatable, JSONRecord {
    /// Taken from the name of the field.
    var agent: Name = ""
    var price = 0
    var note: String?, atMs: UInt64 = 0

    static let fields: [JSONField<Self>] = [
        .required("price", \.price, .integer(TaskTerms.rewards)), .field("note", \.note, .optional(.text)),
        .field("at", \.atMs, .moment),
    ]

    init() {}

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
