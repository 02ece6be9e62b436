import CRDT
import Engine
import JSON
import ServiceKit

/// The state machine of one task, posted or offered. It takes the task's state and an input, and returns the writes and
/// events that follow.
///
/// Each node writes only its own decision, and the claim with the highest token counts, or its `Ending`. A result
/// outranks all decisions. After a partition, each node revokes its own losing decisions, and the coordinator revokes
/// those of absent nodes.
struct TaskDecider: Sendable {
    enum Input: Sendable {
        /// The document, the agents or the members of the cluster may have changed. The flag is about the task's agent.
        case check(agentHasRetired: Bool)
        /// A time in the document has come (`TaskState.dueMs`), on this node's monotonic clock.
        case due(UInt64)
        /// An agent with the required skills claims the task or renews its claim. A nil `leaseMs` means the task's
        /// default. `at` is the connection of an agent that waits for work.
        case claim(Name, leaseMs: UInt64?, at: Worker? = nil)
        /// The task is reserved for a bidder that is not connected.
        case award(Name)
        /// A majority has stored the proposed claim.
        case confirm
        /// The connection over which an agent was given the task is gone for good.
        case lost
        /// A nil `isWaiting` leaves that unchanged.
        case heartbeat(Name, FencingToken, isWaiting: Bool? = nil)
        /// Writes the claim again, unchanged, so that it outranks an `Ending` from a node that cannot see its agent.
        case reaffirm
        /// Makes the claim this node's own, without extending its lease.
        case adopt
        case complete(Name, FencingToken, TaskOutput, journal: JournalCommit.ID? = nil)
        case fail(Name, FencingToken, FailureReport)
        /// The agent returns the task, which is offered again when one of the waits at this head has ended.
        case suspend(Name, FencingToken, journal: JournalCommit.ID?)
        /// The task cannot be done, and fails without another attempt.
        case reject(String, WorkFailure.Code = .failed)
        /// Begins a new round (`TaskRetry`).
        case retry
        case forceRetry(ForcedRetry)
        /// See `TaskState.missedCancellation`.
        case reopenForCleanup
        /// A forced cancellation skips the cleanup.
        case cancel(by: Name, forcedBy: JSONValue? = nil)
        /// 1 for good, -1 for bad. The worker rates the poster; any other caller rates the work.
        case rate(Int, by: Name, note: String? = nil)
    }

    /// The caller applies effects in order.
    enum Effect: Equatable, Sendable {
        case set(field: String, [UInt8])
        case count(Merit, Name, by: Name? = nil, note: String? = nil)
        case publish(TaskEvent)
    }

    /// How many agents may be lost before each further loss counts as a failed attempt. A task that crashes its workers
    /// would otherwise never end.
    static let maximumLosses = 10
    static let executionWasCancelled = "its execution was cancelled"
    private static let deadlineHasPassed = "its deadline has passed"

    var state: TaskState
    let cluster: ClusterView

    init(_ state: TaskState, _ cluster: ClusterView) { (self.state, self.cluster) = (state, cluster) }

    var id: Name { state.terms.id }

    /// Whether the task is strict and this node has no majority. The majority may have renewed the claim, so no timer
    /// ends anything here.
    var lacksMajority: Bool { state.terms.strict && !cluster.majority.isHere }

    mutating func handle(_ input: Input, into effects: inout [Effect]) throws(NodeError) {
        switch input {
        case .check(let hasRetired): check(hasRetired, into: &effects)
        case .due(let moment): due(moment, into: &effects)
        case .claim(let agent, let leaseMs, let worker): try claim(agent, leaseMs, worker, into: &effects)
        case .award(let agent): try claim(agent, nil, nil, isAward: true, into: &effects)
        case .confirm: confirm(into: &effects)
        case .lost:
            if let claimed = state.claimed { lose(claimed, "\(claimed.agent.shown) has disconnected", into: &effects) }
        case .heartbeat(let agent, let token, let isWaiting): try heartbeat(agent, token, isWaiting, into: &effects)
        case .reaffirm: reaffirm(into: &effects)
        case .retry: try retry(into: &effects)
        case .forceRetry(let forced): try retry(forced: forced, into: &effects)
        case .reopenForCleanup: try reopenForCleanup(into: &effects)
        case .adopt: try adopt(into: &effects)
        case .complete(let agent, let token, let output, let head):
            try complete(agent, token, output, at: head, into: &effects)
        case .fail(let agent, let token, let failure): try fail(agent, token, failure, into: &effects)
        case .suspend(let agent, let token, let head): try suspend(agent, token, at: head, into: &effects)
        case .reject(let reason, let code): reject(reason, code, into: &effects)
        case .cancel(let by, let forcedBy): try cancel(by, forcedBy: forcedBy, into: &effects)
        case .rate(let rating, let by, let note): try rate(rating, by, note, into: &effects)
        }
        advanceCleanup(into: &effects)
    }

    // MARK: - Commands

    private mutating func claim(
        _ agent: Name, _ leaseMs: UInt64?, _ worker: Worker?, isAward: Bool = false,
        into effects: inout [Effect]
    ) throws(NodeError) {
        try checkNotOver()

        if let claimed = state.claimed {
            guard claimed.agent == agent else {
                throw .conflict(
                    "task \(id.shown) is claimed by \(claimed.agent.shown) until \(claimed.lease.text); claim another "
                        + "task, or retry after that time")
            }
            return try renew(claimed, forMs: leaseMs, at: worker, into: &effects)
        }
        if state.status == .waiting, let highest = state.highest {
            throw .conflict(
                "task \(id.shown) has failed \(state.attemptInRound(highest)) of \(state.terms.maxAttempts) times, and reopens at "
                    + "\(highest.lease.text); claim it then")
        }
        guard !state.excludedVersions.contains(worker?.version) else {
            throw NodeError(
                .paused, "task \(id.shown) has paused on a bug; deploy another version, or resume its execution")
        }
        try checkBids(agent)
        guard !state.isPausedByRestore else { throw .conflict("task \(id.shown) cannot start: \(RestorePause.reason)") }
        guard state.isAvailable else {
            throw .conflict(
                "task \(id.shown) cannot start now: it is suspended, or its execution is paused, is ending or has reached max_parallel"
            )
        }
        try checkMajority()
        // The agent of a step was checked against its `Workers.Need`.
        if state.needsRegisteredAgent { try state.terms.checkIsFor(agent) }
        storeFinalInterruption(into: &effects)
        let token = state.unambiguous(nextToken, for: agent)
        var claim = TaskClaim(
            node: cluster.me, agent: agent, token: token, lease: Lease(untilMs: cluster.nowMs), state: .claimed,
            attempt: state.attempts + 1, atMs: cluster.nowMs, seen: seen)
        claim.lease = lease(for: claim, ms: leaseMs)
        (claim.seat, claim.instance, claim.losses) = (worker?.connection, worker?.instance, state.highest?.losses ?? 0)
        (claim.version, claim.defaults) = (worker?.version, state.defaults)
        if worker?.agent != agent { claim.gateway = worker?.agent }
        claim.namesBasis = state.isDispatched && state.sharesID
        guard !state.terms.strict else { return propose(claim, as: .claim, into: &effects) }
        // No agent knows of an award yet, so it ranks like an ending and yields to a claim on another side.
        if isAward { claim.ending = Ending(after: state.highest, lacksMajority: false) }
        write(claim, into: &effects)
        publish(.claimed, claim, by: agent, untilMs: claim.lease.untilMs, into: &effects)
    }

    private var settings: AttemptSettings { state.terms.settings }

    /// A lease that begins now. It never outlasts the timeout of the attempt, or the time for a strict cleanup.
    private func lease(for claim: TaskClaim, ms: UInt64?) -> Lease {
        var (settings, timeoutMs) = (self.settings, state.timeoutMs(of: claim))
        if timeoutMs == nil { settings.timeoutMs = nil }
        let length = ms ?? settings.leaseMs(hasHeartbeats: claim.hasHeartbeats, isExclusive: state.isExclusive)
        let cleanupEndMs = state.terms.strict ? state.cancellation?.expiresMs : nil
        return Lease(untilMs: min(cluster.nowMs + length, timeoutMs ?? cleanupEndMs ?? .max))
    }

    mutating func renew(
        _ claimed: TaskClaim, forMs ms: UInt64? = nil, at worker: Worker? = nil, isHeartbeat: Bool = false,
        isWaiting: Bool? = nil, into effects: inout [Effect]
    ) throws(NodeError) {
        try checkMajority()
        var renewed = decision(.claimed)
        if let worker {
            (renewed.seat, renewed.instance, renewed.version) = (worker.connection, worker.instance, worker.version)
        }
        renewed.hasHeartbeats = claimed.hasHeartbeats || isHeartbeat
        if let isWaiting { renewed.waiting.note(isWaiting: isWaiting, atMs: cluster.nowMs) }
        // Another process starts the work again.
        if renewed.instance != claimed.instance {
            renewed.waiting.note(isWaiting: false, atMs: cluster.nowMs)
            resetCleanupTime(into: &effects)
        }
        renewed.lease = lease(for: renewed, ms: ms)
        guard state.terms.strict else { return write(renewed, into: &effects) }
        propose(renewed, as: claimed.proposal ?? .renewal, into: &effects)
    }

    private mutating func heartbeat(
        _ agent: Name, _ token: FencingToken, _ isWaiting: Bool?, into effects: inout [Effect]
    )
        throws(NodeError)
    {
        let claimed = try checkHolds(agent, token)
        try checkNotOver()
        let change = isWaiting == claimed.waiting.isWaiting ? nil : isWaiting
        guard change != nil || !wasJustRenewed(claimed) else { return }
        try renew(claimed, isHeartbeat: true, isWaiting: change, into: &effects)
    }

    /// Whether this node has renewed a claim for a heartbeat so recently that the next one can be skipped. A renewal is a
    /// replicated write, so frequent heartbeats are combined.
    private func wasJustRenewed(_ claimed: TaskClaim) -> Bool {
        guard claimed.hasHeartbeats, claimed.node == cluster.me, claimed.lease.runs(at: cluster.nowMs) else {
            return false
        }
        // After a step back of the clock, the last renewal seems to be in the future.
        return (claimed.atMs..<claimed.atMs + settings.leaseMs(hasHeartbeats: true) / 12).contains(cluster.nowMs)
    }

    private mutating func reaffirm(into effects: inout [Effect]) {
        guard state.isClaimed, !state.terms.strict else { return }
        write(decision(.claimed), into: &effects)
    }

    private mutating func propose(_ claim: TaskClaim, as kind: TaskClaim.Proposal, into effects: inout [Effect]) {
        var (claim, first) = (claim, claim.firstToken)
        (claim.proposal, claim.token) = (kind, state.claims.proposalToken(claim.token, by: cluster.me))
        claim.firstToken = first
        write(claim, into: &effects)
    }

    private mutating func confirm(into effects: inout [Effect]) {
        guard let proposed = state.active, let kind = proposed.proposal else { return }
        switch kind {
        case .claim where state.isDraining: return
        case .claim where isUnknownToAgent(proposed):
            return returnTask("no majority had stored the claim of \(proposed.agent.shown) in time", into: &effects)
        case .claim, .renewal: break
        }
        var claim = decision(.claimed)
        if kind == .claim { claim.startedMs = cluster.nowMs }
        claim.lease = lease(for: claim, ms: proposed.lease.untilMs - min(proposed.atMs, proposed.lease.untilMs))
        guard cluster.mayConfirm(proposed) else { return propose(claim, as: kind, into: &effects) }
        claim.revision = proposed.revision
        claim.confirmed = claim.grant
        write(claim, into: &effects)
        guard kind == .claim else { return }
        publish(.claimed, claim, by: claim.agent, untilMs: claim.lease.untilMs, into: &effects)
    }

    /// Whether the agent cannot learn of a proposed claim any more. It would get the claim only as the response to its
    /// request, which has failed long ago. Another node may have confirmed its own proposal, so that never counts.
    private func isUnknownToAgent(_ proposed: TaskClaim) -> Bool {
        let isSentUnrequested = proposed.seat != nil || state.isDispatched
        return proposed.node == cluster.me && !isSentUnrequested && !proposed.lease.runs(at: cluster.nowMs)
    }

    /// Refuses all claims during bidding. Afterwards, if there are bids, only bidders may claim.
    private func checkBids(_ agent: Name) throws(NodeError) {
        if let until = state.bidsUntilMs {
            throw .conflict(
                "task \(id.shown) accepts bids until \(ISOTime.text(milliseconds: until)); "
                    + "bid with POST /api/tasks/{id}/bids")
        }
        guard state.bids.isEmpty || state.bids.contains(where: { $0.agent == agent }) else {
            throw .conflict(
                "task \(id.shown) will be assigned to one of the \(state.bids.count) agents that have bid for it")
        }
    }

    /// Refuses claims of a strict task on the minority side of a partition.
    func checkMajority() throws(NodeError) {
        if state.terms.strict { try cluster.majority.check("task \(id.shown)") }
    }

    /// The situation in which a result arrives.
    private enum ResultArrival {
        case inTime
        /// The same attempt has already reported it.
        case repeated
        case afterAnotherResult
        case afterFailure
        /// The task has failed, but its execution must learn of the result in order to undo its effect.
        case lateButRecorded
        /// The task's execution has no use for a result any more.
        case unwanted
    }

    private func arrival(ofResultFor attempt: TaskAttempt, isLate: Bool) -> ResultArrival {
        let own = state.results.filter { $0.agent == attempt.agent && $0.token == attempt.token }
        // A report that can complete the task now is no repetition of an earlier late result.
        let isOver = isLate || state.record.isCompleted
        if own.contains(where: { !$0.isSuperseded && (isOver || !$0.isLate) }) { return .repeated }
        if state.record.isCompleted { return .afterAnotherResult }
        if !state.acceptsResult { return .unwanted }
        guard isLate else { return .inTime }
        if state.record.lateResult != nil { return .afterAnotherResult }
        return state.acceptsLateResult ? .lateButRecorded : .afterFailure
    }

    /// Accepts the first result from any agent that has held a claim, because its work may have been expensive.
    private mutating func complete(
        _ agent: Name, _ token: FencingToken, _ output: TaskOutput, at head: JournalCommit.ID?,
        into effects: inout [Effect]
    ) throws(NodeError) {
        guard let attempt = state.record.attempt(of: agent, token) else { throw refusal(of: agent, token) }
        let isLate = state.record.hasFailed
        switch arrival(ofResultFor: attempt, isLate: isLate) {
        case .repeated: return
        case .inTime, .lateButRecorded: break
        case .afterAnotherResult, .afterFailure, .unwanted: try checkNotOver()
        }
        if state.terms.strict {
            guard let highest = state.highest, highest.covers(agent, token) else { throw refusal(of: agent, token) }
            try checkIsCurrent(highest)
        }
        try checkDeadline()
        if !isLate { try checkIsHead(head) }
        // An agent could otherwise earn the reward of a cancelled or overdue task by asking for cleanup.
        if state.cancellation != nil, state.terms.reward > 0 { return endCleanup(Cleanup(.skipped), into: &effects) }
        let other = state.record.claimed.flatMap { $0.covers(agent, token) ? nil : $0 }
        if let other {
            var ending = decision(.open)
            ending.reason = "\(agent.shown) has completed the task in an earlier attempt"
            write(ending, into: &effects)
            publish(.revoked, other, reason: ending.reason, into: &effects)
        }
        var result = TaskResult(of: attempt, output, at: cluster.nowMs)
        (result.node, result.writer) = (cluster.me, cluster.decisionField("", of: cluster.me))
        result.isLate = isLate
        result.journal = head ?? state.record.line.head
        write(result, into: &effects)
        guard !isLate else { return }
        effects.append(.count(.completed, agent))
        effects.append(
            .publish(
                TaskEvent(
                    kind: .completed, agent: agent, by: agent, token: token, attempt: attempt.number, isFinal: true)))
    }

    private mutating func fail(
        _ agent: Name, _ token: FencingToken, _ failure: FailureReport, into effects: inout [Effect]
    ) throws(NodeError) {
        if hasEndedWithoutResult(agent, token) { return }
        let claim = try checkHolds(agent, token)
        if !failure.isLost { try checkIsHead(failure.journal) }
        let reason = (failure.reason ?? failure.error?.message).map(Self.storedReason)
        if failure.isReturned { return returnTask(reason ?? "\(agent.shown) has returned it", into: &effects) }
        if failure.isLost { return lose(claim, reason ?? "\(agent.shown) has disconnected", into: &effects) }
        if state.pauses(on: failure) {
            return pause(claim, reason ?? "\(agent.shown) has a bug", failure, into: &effects)
        }
        guard state.cancellation == nil else {
            let error = failure.error ?? WorkFailure(.failed, reason ?? "\(agent.shown) failed")
            return endCleanup(with: error, report: failure, into: &effects)
        }
        end(claim, reason ?? "\(agent.shown) failed", report: failure, into: &effects)
    }

    /// Whether the latest attempt is this one and is over, so that a report of its failure is a repetition or has no effect.
    private func hasEndedWithoutResult(_ agent: Name, _ token: FencingToken) -> Bool {
        guard !state.record.isCompleted, let highest = state.highest, highest.covers(agent, token) else { return false }
        switch highest.state {
        case .waiting, .failed, .open: return true
        case .expired, .cancelled: return highest.cleanup.map { $0.status != .timedOut } ?? false
        case .claimed, .superseded: return false
        }
    }

    private mutating func reject(_ reason: String, _ code: WorkFailure.Code, into effects: inout [Effect]) {
        guard !state.status.isFinal else { return }
        guard state.cancellation == nil else { return endCleanup(with: WorkFailure(code, reason), into: &effects) }
        var claim = decision(.failed)
        (claim.reason, claim.code) = (Self.storedReason(reason), code)
        write(claim, into: &effects)
        let event = TaskEvent(
            kind: .failed, agent: claim.namedAgent, attempt: claim.attempt, reason: claim.reason, isFinal: true)
        effects.append(.publish(event))
    }

    private mutating func cancel(_ by: Name, forcedBy: JSONValue?, into effects: inout [Effect]) throws(NodeError) {
        // A repeated command.
        guard state.status != .cancelled else { return }
        try checkNotOver()
        let reason = "cancelled by \(by)"
        guard forcedBy != nil || !state.record.needsCleanup else {
            return beginCleanup(after: Cancellation(.cancelled, reason), by: by, into: &effects)
        }
        guard state.cancellation == nil else {
            return endCleanup(Cleanup(.skipped), forcedBy: forcedBy, into: &effects)
        }
        var claim = decision(.cancelled)
        (claim.reason, claim.forcedBy) = (reason, forcedBy)
        write(claim, into: &effects)
        effects.append(.publish(TaskEvent(kind: .cancelled, agent: claim.namedAgent, by: by, isFinal: true)))
    }

    private mutating func rate(
        _ rating: Int, _ by: Name, _ note: String?, into effects: inout [Effect]
    ) throws(NodeError) {
        guard let result = state.result else {
            throw .conflict("task \(id.shown) is \(state.status.rawValue); only a completed task can be rated")
        }
        // The poster and the worker may rate each other.
        let isOfPoster = by == result.agent && by != state.terms.createdBy
        if let known = (isOfPoster ? state.record.posterRating : state.record.rating)?.rating {
            if known == rating { return }
            throw .conflict("task \(id.shown) was already rated \(known); a task can be rated only once")
        }
        let value = TaskRating(rating: rating, by: by, atMs: cluster.nowMs, note: note)
        let judged = isOfPoster ? state.terms.createdBy : result.agent
        if isOfPoster { state.record.posterRating = value } else { state.record.rating = value }
        effects.append(.set(field: (isOfPoster ? TaskField.posterRating : TaskField.rating).name, value.encoded()))
        let merit: Merit = isOfPoster ? rating > 0 ? .fair : .unfair : rating > 0 ? .up : .down
        effects.append(.count(merit, judged, by: by, note: note))
        effects.append(
            .publish(TaskEvent(kind: .rated, agent: judged, by: by, rating: rating, isFinal: true)))
    }

    /// Refuses commands that come after the task has ended.
    func checkNotOver() throws(NodeError) {
        switch state.status {
        case .open, .claimed, .waiting: return
        case .completed:
            let agent = state.result?.agent.shown ?? "another agent"
            throw .conflict("task \(id.shown) was completed by \(agent); claim another task")
        case .failed:
            throw .conflict(
                "task \(id.shown) has failed \(state.attempts) times (\(state.highest?.reason ?? "no reason")), and "
                    + "will not be retried")
        case .expired: throw .conflict("the deadline of task \(id.shown) has passed; post another one")
        case .cancelled: throw .conflict("task \(id.shown) was cancelled; stop working on it")
        }
    }

    /// Refuses a client's claim or result after the deadline, even if the task has not been marked as expired yet.
    func checkDeadline() throws(NodeError) {
        guard let deadlineMs = state.terms.deadlineMs, !state.status.isFinal, state.cancellation == nil else { return }
        try cluster.checkDeadline(deadlineMs, of: "task \(id.shown)")
    }

    /// The claim under which an agent does the task. Throws if it has ended or was superseded.
    func checkHolds(_ agent: Name, _ token: FencingToken) throws(NodeError) -> TaskClaim {
        guard let claimed = state.claimed, claimed.covers(agent, token) else { throw refusal(of: agent, token) }
        try checkIsCurrent(claimed)
        return claimed
    }

    /// Refuses a strict claim that the majority may have replaced. Without a majority, this node does not end it.
    private func checkIsCurrent(_ claim: TaskClaim) throws(NodeError) {
        if state.hasLapsed(claim, at: cluster.nowMs) { try checkMajority() }
    }

    private func refusal(of agent: Name, _ token: FencingToken) -> NodeError {
        guard let highest = state.highest, token <= highest.token else {
            return .conflict(
                "unknown token \(token.rawValue) for task \(id.shown); "
                    + "if it was granted at another node, send the Hypha-Clock of that response")
        }
        guard token >= highest.firstToken else {
            return .staleToken(token, highest.token, "task \(id.shown)", whose: whose)
        }
        guard highest.agent == agent else {
            return .conflict("token \(token.rawValue) does not belong to \(agent.shown): \(whose)")
        }
        return .conflict("your claim under token \(token.rawValue) has ended: \(whose)")
    }

    /// The task's holder or outcome, for messages.
    private var whose: String {
        if let result = state.result { return "it was completed by \(result.agent.shown)" }
        guard let highest = state.highest else { return "no agent has claimed it" }
        switch state.status {
        case .claimed: return "it is claimed by \(highest.agent.shown) until \(highest.lease.text)"
        case .waiting: return "\(highest.reason ?? "the attempt failed"); it reopens at \(highest.lease.text)"
        case .open: return "it is open; claim it again"
        case .completed, .failed, .expired, .cancelled: return highest.reason ?? "it is \(state.status.rawValue)"
        }
    }

    // MARK: - Time

    private mutating func due(_ moment: UInt64, into effects: inout [Effect]) {
        guard cluster.decides, state.dueMs == moment else { return }
        guard !lacksMajority else { return }
        let claimed = state.claimed
        if let deadline = state.deadlineMs, deadline <= moment {
            guard state.cancellation == nil else { return timeOutCleanup(into: &effects) }
            guard !state.record.needsCleanup else {
                beginCleanup(after: Cancellation(.deadline, Self.deadlineHasPassed), into: &effects)
                // The lease may end at the same moment.
                return due(moment, into: &effects)
            }
            var claim = decision(.expired)
            claim.reason = Self.deadlineHasPassed
            write(claim, into: &effects)
            if let claimed, isLapseCertain { effects.append(.count(.failed, claimed.agent)) }
            let expired = TaskEvent(
                kind: .expired, agent: claimed?.agent, attempt: claim.attempt, reason: claim.reason, isFinal: true)
            effects.append(.publish(expired))
        } else if let claimed {
            if state.isCancelledByExecution {
                end(claimed, Self.executionWasCancelled, into: &effects)
            } else if state.isAmbiguous {
                reopenAmbiguous(into: &effects)
            } else if let timeoutMs = state.timeoutMs(of: claimed), timeoutMs <= moment {
                end(claimed, WorkFailure.timedOut, code: .timeout, into: &effects)
            } else if claimed.hasHeartbeats || state.cancellation != nil {
                lose(claimed, "\(claimed.agent.shown) has stopped sending heartbeats", into: &effects)
            } else {
                end(claimed, WorkFailure.leaseHasEnded(of: claimed.agent), code: .timeout, into: &effects)
            }
            // With `retry_ms` 0 the pause ends at the same moment, for which no second timer is set.
            if state.status == .waiting, state.dueMs == moment { reopen("its pause is over", into: &effects) }
        } else {
            reopen(state.highest == nil ? "bidding has closed" : "its pause is over", into: &effects)
        }
    }

    /// Whether the agent cannot have reported in time at another node. A reputation mark is permanent.
    private var isLapseCertain: Bool { state.terms.strict || !cluster.mayBePartitioned }

    /// Reopens a task whose claim never reached the agent, or was returned. That is not recorded as an attempt.
    mutating func returnTask(_ reason: String, into effects: inout [Effect]) {
        resetCleanupTime(into: &effects)
        reopen(reason, isRecorded: false, into: &effects) { $0.attempt -= 1 }
    }

    /// Ends the attempt of an agent that has disappeared. The next attempt begins at once, under the same number.
    private mutating func lose(_ claimed: TaskClaim, _ reason: String, into effects: inout [Effect]) {
        let losses = state.hasProgressed(under: claimed) ? 0 : claimed.losses
        guard losses < Self.maximumLosses else { return end(claimed, reason, into: &effects) }
        resetCleanupTime(into: &effects)
        reopen(reason, into: &effects) { ($0.attempt, $0.losses) = ($0.attempt - 1, losses + 1) }
    }

    mutating func reopen(
        _ reason: String, isRecorded: Bool = true, into effects: inout [Effect],
        change: (inout TaskClaim) -> Void = { _ in }
    ) {
        var claim = decision(.open)
        claim.reason = reason
        change(&claim)
        write(claim, isRecorded: isRecorded, into: &effects)
        let event = TaskEvent(kind: .reopened, agent: claim.namedAgent, attempt: claim.attempt, reason: reason)
        effects.append(.publish(event))
    }

    /// Ends an attempt that has failed. `report` is nil if a timer has ended it.
    private mutating func end(
        _ claimed: TaskClaim, _ reason: String, code: WorkFailure.Code = .failed, report: FailureReport? = nil,
        into effects: inout [Effect]
    ) {
        guard state.cancellation == nil else { return endCleanup(with: WorkFailure(code, reason), into: &effects) }
        endPause(into: &effects)
        // A merge may overrule the failure of the execution, and the task is then wanted again.
        guard !state.isDraining else {
            return reopen(reason, into: &effects) { $0.attempt -= 1 }
        }
        let isLast =
            report?.cleanedUp == true || report?.mayRetry == false
            || state.attemptInRound(claimed) >= state.terms.maxAttempts
        let isAgentAtFault = report != nil || isLapseCertain
        if isLast, interruptsFunction(report) {
            if isAgentAtFault { effects.append(.count(.failed, claimed.agent)) }
            let cause: WorkFailure.Code = report?.error?.code ?? code == .timeout ? .timeout : .limit
            return reopen(reason, into: &effects) { ($0.attempt, $0.code) = ($0.attempt - 1, cause) }
        }
        var claim = decision(isLast ? .failed : .waiting)
        (claim.reason, claim.isReported) = (reason, report != nil)
        if report != nil { claim.journal = state.record.line.head }
        (claim.code, claim.report) = (code, report.flatMap { ReportedFailure($0, about: state) })
        claim.lease = Lease(
            untilMs: cluster.nowMs
                + (isLast ? 0 : report?.retryMs ?? state.terms.pauseMs(after: state.attemptInRound(claimed))))
        write(claim, into: &effects)
        if isAgentAtFault { effects.append(.count(.failed, claimed.agent)) }
        publish(
            .failed, claimed, by: report == nil ? nil : claimed.agent, untilMs: isLast ? nil : claim.lease.untilMs,
            reason: reason, isFinal: isLast, into: &effects)
    }
}
