import CRDT
import Engine
import JSON
import ServiceKit

/// A task: its terms, the decisions about it, and for a step the conditions of its `Offer`.
///
/// A request copies it dozens of times, so its large parts are boxed. Changing `record` copies that part.
struct TaskState: Equatable, Sendable {
    static let maximumBids = 1_000

    enum Status: String, CaseIterable, Sendable {
        case open, claimed, waiting, completed, failed, expired, cancelled

        var isFinal: Bool { self != .open && self != .claimed && self != .waiting }
    }

    /// The parts that no decision changes.
    private struct Origin: Equatable, Sendable {
        var terms: TaskTerms
        let created: HybridTimestamp, createdMs: UInt64
        let offer: Offer?, incarnation: WorkIncarnation?
        let address: TaskAddress, demand: Offer.Demand
        /// The settings of `terms` before `defaults` were applied.
        let ownSettings: AttemptSettings
        var defaults = TaskDefaults()
    }

    private static let emptyRecord = Box(TaskRecord())

    private var origin: Box<Origin>
    private var boxedRecord: Box<TaskRecord>
    /// For a suspended task: whether one of its waits has ended. `TaskRegistry.find` sets it.
    var hasOutcome = false
    /// Whether its cleanup depends on a call that waits for an agent. It is set only when a timer has fired.
    var awaitsAbsentCallee = false
    /// Whether it waits for the end of a `RestorePause`. `TaskRegistry.find` sets it.
    var isPausedByRestore = false

    init(
        _ terms: TaskTerms, created: HybridTimestamp, atMs: UInt64? = nil, _ record: TaskRecord = TaskRecord(),
        offer: Offer? = nil, incarnation: WorkIncarnation? = nil
    ) {
        let address =
            offer?.address
            ?? TaskAddress(
                .task, terms.id, prefix: incarnation.map { "\(TaskField.incarnationPrefix)\($0.text)/" } ?? "")
        origin = Box(
            Origin(
                terms: terms, created: created, createdMs: atMs ?? created.milliseconds, offer: offer,
                incarnation: incarnation, address: address, demand: offer?.demand ?? .wanted,
                ownSettings: terms.settings))
        boxedRecord = Box(record)
    }

    /// Reads the document of a posted task; nil if it has no terms.
    init?(_ fields: [DocumentMap.Field], created: HybridTimestamp) throws(NodeError) {
        let fields = OriginalTimes.applied(to: fields)
        guard let terms = try TaskField.terms.value(in: fields) else { return nil }
        let incarnation = try TaskField.incarnation.value(in: fields)
        self.init(terms, created: created, atMs: fields.wallMs(of: created), incarnation: incarnation)
        try read(fields)
    }

    /// Applies new fields of a posted task.
    mutating func read(_ fields: [DocumentMap.Field]) throws(NodeError) {
        let prefix = address.prefix
        // The record leaves its box, so that its journal grows without being copied.
        var record = exchange(&boxedRecord, with: Self.emptyRecord).value
        defer { self.record = record }
        for field in fields {
            if prefix.isEmpty || field.name == TaskField.allowedAgents.name || field.name == TaskField.trace.name
                || field.name == TaskField.starters.name || field.name == TaskField.deniedModels.name
                || field.name.hasPrefix(Transaction.reportedPrefix)
            {
                try record.read(field, named: field.name)
            } else if let name = field.name.dropping(prefix: prefix) {
                try record.read(field, named: name)
            }
        }
    }

    static func == (a: Self, b: Self) -> Bool {
        a.origin.value == b.origin.value && a.record == b.record && a.hasOutcome == b.hasOutcome
            && a.awaitsAbsentCallee == b.awaitsAbsentCallee
    }

    /// Applies an agent's `TaskDefaults` to the terms: by default those of the only agent that the task names.
    ///
    /// Each claim stores the defaults with which it began, so a deployment changes no running attempt, and all nodes
    /// agree on its rules. A task that has been strict stays so, because its journal and its tokens rely on that.
    mutating func applyDefaults(of next: Name? = nil, _ tx: borrowing Transaction) {
        var defaults = TaskDefaults()
        if record.isClaimed || record.isCompleted || record.hasFailed {
            defaults = record.decisionDefaults ?? defaults
        } else if let agent = next ?? (terms.reservedFor.count == 1 ? terms.reservedFor.first : nil) {
            defaults = tx.agents.taskDefaults(of: agent)
        }
        if record.hasStrictDefaults { defaults.isStrict = true }
        guard defaults != self.defaults else { return }
        var changed = origin.value
        (changed.defaults, changed.terms.settings) = (defaults, changed.ownSettings.applying(defaults))
        origin = Box(changed)
    }

    /// The terms in force, once `applyDefaults` has run.
    var terms: TaskTerms { origin.value.terms }
    var defaults: TaskDefaults { origin.value.defaults }
    /// When its document was created, and in whose log.
    var created: HybridTimestamp { origin.value.created }
    /// When it was posted or offered, in milliseconds since the Unix epoch.
    var createdMs: UInt64 { origin.value.createdMs }
    /// Nil for a posted task.
    var offer: Offer? { origin.value.offer }
    var incarnation: WorkIncarnation? { origin.value.incarnation }
    var record: TaskRecord {
        get { boxedRecord.value }
        set { boxedRecord = Box(newValue) }
    }

    var id: Name { terms.id }
    var poster: Name { terms.createdBy }
    var address: TaskAddress { origin.value.address }
    var demand: Offer.Demand { origin.value.demand }

    var claims: [TaskClaim] { record.claims }
    var results: [TaskResult] { record.results }
    var bids: [Bid] { record.bids }
    var highest: TaskClaim? { record.decision }
    var result: TaskResult? { record.result }
    /// The claim that the coordinator has to follow.
    var claimed: TaskClaim? { isClaimed ? record.decision : nil }
    var isClaimed: Bool { record.isClaimed && demand != .withdrawn }
    /// The claim whose agent should be working.
    var active: TaskClaim? { isActive ? record.decision : nil }
    var isActive: Bool { record.isClaimed && !isCancelledByExecution && !awaitsRetry }

    /// Whether the claim's lease or the task's deadline has passed, so that another node may have ended the claim.
    func hasLapsed(_ claim: TaskClaim, at nowMs: UInt64) -> Bool {
        let isPastDeadline = deadlineMs.map { $0 <= nowMs } ?? false
        return isPastDeadline || !claim.holds(at: nowMs)
    }

    /// Whether only a node with a majority may accept the report that ends the latest attempt.
    func needsMajorityToEnd(at nowMs: UInt64) -> Bool {
        guard terms.strict, !record.isCompleted, let highest else { return false }
        return hasLapsed(highest, at: nowMs)
    }

    var isCancelledByExecution: Bool { if case .cancelled = demand { true } else { demand == .withdrawn } }
    /// Whether the execution only waits for the end of the running attempt.
    var isDraining: Bool { if case .cancelled = demand { true } else { demand == .draining } }

    /// The end of bidding, in milliseconds since the Unix epoch; nil unless the task takes bids now.
    var bidsUntilMs: UInt64? {
        record.decisionState == nil && !record.isCompleted ? terms.bidMs.map { createdMs + $0 } : nil
    }

    /// The time at which an attempt times out, in milliseconds since the Unix epoch; nil while it waits or cleans up.
    func timeoutMs(of claim: TaskClaim) -> UInt64? {
        guard !claim.waiting.isWaiting, cancellation == nil else { return nil }
        return terms.settings.timeoutMs.map { claim.startedMs + claim.waiting.totalMs + $0 }
    }

    /// The credits that an agent is paid for the task.
    func price(of agent: Name) -> Int {
        terms.choice == .bids ? bids.first { $0.agent == agent }?.price ?? terms.reward : terms.reward
    }

    var attempts: Int { highest?.attempt ?? 0 }
    /// The agent that held it last.
    var last: Name? { highest?.namedAgent }
    /// The claim did not reach its agent.
    var isReturned: Bool { !record.returned.isEmpty && claimed.map { record.wasReturned($0) } == true }
    /// A report about the claim could also be about void work (`VoidClaim`).
    var isAmbiguous: Bool {
        guard let offer, !offer.voidAttempts.isEmpty, let claimed, claimed.isGranted else { return false }
        return offer.isAmbiguous(TaskAttempt(claimed))
    }
    /// The agent that does it, or did it last; nil while it is open.
    var agent: Name? { result?.agent ?? (status == .open ? nil : last) }
    /// Whether the next agent may claim it now.
    var isAvailable: Bool {
        status == .open && !awaitsRetry && demand == .wanted && bidsUntilMs == nil && !isSuspended && !isPausedByRestore
    }

    var status: Status {
        guard !record.isCompleted else { return .completed }
        if record.hasFailed, awaitsRetry { return .open }
        switch record.decisionState {
        case .failed: return .failed
        case .expired: return .expired
        case .cancelled: return .cancelled
        case _ where isCancelledByExecution: return .cancelled
        case nil, .open, .superseded: return .open
        case .claimed: return .claimed
        case .waiting: return .waiting
        }
    }

    /// The coordinator's next deadline, in milliseconds since the Unix epoch.
    var dueMs: UInt64? {
        if case .cancelled(let untilMs) = demand { return claimed.map { min(untilMs, $0.lease.untilMs) } }
        switch status {
        case .completed, .failed, .expired, .cancelled: return nil
        case .open: return [deadlineMs, bidsUntilMs].compactMap { $0 }.min()
        case .claimed, .waiting:
            guard let highest, !highest.isProposal else { return deadlineMs }
            return min(deadlineMs ?? .max, highest.lease.untilMs)
        }
    }
}
