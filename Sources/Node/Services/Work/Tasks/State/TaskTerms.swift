import Accounts
import Engine
import JSON

/// The settings that posted tasks and the steps of workflows have in common.
///
/// Three durations limit an attempt. `timeoutMs` is its total length. Its *lease* is the time for which the agent may
/// be silent: at first `leaseMs`, and `heartbeatMs` once the agent has sent a heartbeat. Without either, the lease
/// lasts until the timeout.
struct AttemptSettings: Equatable, JSONRecord {
    static let longestMs = TaskDefaults.longestTimeoutMs
    static let leases = TaskDefaults.leases
    private static let defaultLeaseMs: UInt64 = 300_000
    /// The default lease after a heartbeat. It outlasts the takeover from a dead coordinator, and still replaces a dead
    /// agent within 15 seconds.
    private static let defaultHeartbeatMs: UInt64 = 12_000
    /// The same for exclusive work, whose worker stops when it cannot renew its claim (`TaskState.stopAfterMs`). That must
    /// not happen in a failover: 3 seconds until the next heartbeat, 10 until a node is declared dead, 3 for a request that
    /// times out, and a reserve for a busy machine.
    static let exclusiveHeartbeatMs: UInt64 = 30_000

    var timeoutMs: UInt64?
    /// Whether an agent's `TaskDefaults` may replace `timeoutMs`. It is not stored.
    var hasDefaultTimeout = false
    var leaseMs: UInt64?
    private(set) var heartbeatMs: UInt64?
    private(set) var isStrict = false
    var priority = 0

    static let fields: [JSONField<Self>] = [
        .ifSet(
            "timeout_ms", \.timeoutMs, .integer(1...longestMs),
            "The time limit of one attempt, not counting the time in which it waits."),
        .ifSet(
            "lease_ms", \.leaseMs, .integer(leases),
            "How long a claim lasts unless it is renewed. By default until the timeout, or 300,000 without one."),
        .ifSet(
            "heartbeat_ms", \.heartbeatMs, .integer(leases),
            "How long a claim lasts after a heartbeat; by default 12,000, or 30,000 if it is strict or has a concurrency key. If it is set, checkpoints count as heartbeats."
        ),
        .field(
            "strict", \.isStrict, .bool, "A claim needs a majority of the nodes, and superseded tokens are refused."),
        .field("priority", \.priority, .integer(-100...100), "Waiting agents get the tasks with higher values first."),
    ]

    init() {}

    /// The length of a lease, before the timeout limits it.
    func leaseMs(hasHeartbeats: Bool, isExclusive: Bool = false) -> UInt64 {
        let initial = leaseMs ?? timeoutMs ?? Self.defaultLeaseMs
        guard hasHeartbeats else { return initial }
        return heartbeatMs ?? min(initial, isExclusive ? Self.exclusiveHeartbeatMs : Self.defaultHeartbeatMs)
    }

    /// Fills in the task's missing settings. A posted task without any limit is stored with the default lease.
    func applying(_ defaults: TaskDefaults) -> AttemptSettings {
        var settings = self
        let hasDefaultLease = timeoutMs == nil && leaseMs == Self.defaultLeaseMs
        if timeoutMs == nil || hasDefaultTimeout { settings.timeoutMs = defaults.timeoutMs ?? timeoutMs }
        if leaseMs == nil || hasDefaultLease {
            settings.leaseMs = defaults.leaseMs ?? (settings.timeoutMs == nil ? leaseMs : nil)
        }
        settings.isStrict = isStrict || defaults.isStrict
        return settings
    }
}

/// The work to be done, and the rules for it. The terms of a posted task never change.
struct TaskTerms: Equatable, JSONRecord {
    /// Empty in a request that leaves it to the node, like `createdBy`.
    var id: Name = ""
    var createdBy: Name = ""
    /// Only these agents may claim it; empty for any.
    var reservedFor: [Name] = []
    var description = ""
    var skills: [Name] = []
    private(set) var deadlineMs: UInt64?
    var settings = AttemptSettings()
    private(set) var retryMs: UInt64 = 1_000
    /// For a step: the pauses between attempts, instead of doubling `retryMs`. The last one is repeated.
    private var pausesMs: [UInt64] = []
    private(set) var maxAttempts = 3
    private(set) var reward = 0
    private(set) var choice = Choice.best
    /// Nil unless the task takes bids.
    private(set) var bidMs: UInt64?
    /// Nil for a step, which runs under the key of its execution.
    private(set) var concurrencyKey: Name?
    /// Empty for a step, whose execution computes it when it is needed.
    var input = TaskInput()

    /// Only in a request. It is stored apart from the terms, because a repeated request has another one.
    private(set) var trace: TraceContext?

    var strict: Bool { settings.isStrict }

    /// The rule that picks one of the waiting agents.
    enum Choice: String, CaseIterable, Sendable {
        /// The best reputation; ties go to the lowest load, then the lowest price.
        case best
        /// A random choice, weighted by recent success at such tasks (`SkillSignals.sampleSuccessRate`).
        case signals
        /// The lowest bid.
        case bids
    }

    static let rewards = 0...Accounts.amounts.upperBound
    static let longestPauseMs: UInt64 = 3_600_000
    private static let names = JSONType<[Name]>.distinct(.name, count: 0...100)
    private static let namesOrOne = JSONType<Either<[Name], Name>>.either(names, .name).converting { given in
        switch given {
        case .first(let all): all
        case .second(let one): [one]
        }
    } write: {
        .first($0)
    }

    init() {}

    /// The terms of a step.
    init(
        id: Name, createdBy: Name, description: String, _ settings: AttemptSettings, attempts: Int, pausesMs: [UInt64]
    ) {
        (self.id, self.createdBy, self.description, self.settings) = (id, createdBy, description, settings)
        (maxAttempts, self.pausesMs, retryMs) = (attempts, pausesMs, min(pausesMs.first ?? 0, Self.longestPauseMs))
    }

    mutating func validate() throws(NodeError) {
        guard !id.isStep else {
            throw .invalid(
                field: "id", "ids with a colon are reserved for the steps of executions; choose an id without a colon")
        }
        guard id != "claim" else {
            throw .invalid(field: "id", "the id claim is reserved for the route /api/tasks/claim; choose another id")
        }
        guard choice == .bids || bidMs == nil else { throw .invalid(field: "bid_ms", "needs \"choose\": \"bids\"") }
        if choice == .bids { bidMs = bidMs ?? 5_000 }
        if settings.timeoutMs == nil { settings.leaseMs = settings.leaseMs(hasHeartbeats: false) }
    }

    /// Refuses agents for which the task is not meant.
    func checkIsFor(_ agent: Name) throws(NodeError) {
        guard reservedFor.isEmpty || reservedFor.contains(agent) else {
            throw .forbidden(
                "task \(id.shown) is reserved for \(reservedFor.map(\.shown).joined(separator: ", ")); "
                    + "claim another task")
        }
    }

    /// The pause after a failed attempt, in milliseconds.
    func pauseMs(after attempt: Int) -> UInt64 {
        guard pausesMs.isEmpty else { return pausesMs[min(max(attempt, 1), pausesMs.count) - 1] }
        // 22 doublings take even one millisecond past the limit.
        return min(retryMs << min(max(attempt, 1) - 1, 22), Self.longestPauseMs)
    }

    static func == (a: Self, b: Self) -> Bool { a.json.means(b.json) }

    static let fields: [JSONField<Self>] = [
        .field("id", \.id, .name(bytes: 1...Name.maximumBytes, pattern: "^[^:]+$"), "A new UUID by default.").inputOnly
            .alias("_id"),
        .computed("id", \.id, .anyName),
        .field("created_by", \.createdBy, .name, "The agent that posts the task; the caller by default."),
        .field("assigned_to", \.reservedFor, namesOrOne, "The agent or agents that may claim the task.").inputOnly,
        .computed(
            "assigned_to", \.reservedFor, names,
            "The agents that may claim the task; after a claim, the assigned agent."),
        .required("description", \.description, .text(bytes: 1...(64 << 10))),
        .field("skills_required", \.skills, names, "The capabilities or resources that an agent needs to claim it."),
        .field("deadline_at", \.deadlineMs, .optional(.time), "The deadline, which must be in the future.")
            .alias("deadline"),
        .inline(\.settings),
        .field(
            "retry_ms", \.retryMs, .integer(0...3_600_000),
            "The delay after the first failure. It doubles with each further failure."),
        .field("max_attempts", \.maxAttempts, .integer(1...1_000)),
        .field(
            "reward", \.reward, .integer(rewards),
            "Credits for the agent that completes the task, reserved from the poster's account."),
        .field(
            "choose", \.choice, .choice,
            "How the agent is chosen: `best` by reputation, load and price, by `signals`, or by the lowest of `bids`."),
        .field(
            "bid_ms", \.bidMs, .optional(.integer(100...3_600_000)),
            "With `choose: bids`, how long agents may bid; 5,000 by default."
        ).omittingNull,
        .concurrencyKey(\.concurrencyKey), .inline(\.input), .traceparent(\.trace),
    ]
}
