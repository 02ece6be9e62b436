import JSON
import ServiceKit

/// The phase between the cancellation and the end of a task whose journal has asked for cleanup.
///
/// Claims, losses, suspensions and pauses work as before, but the attempt's timeout does not apply and a failure is final.
/// The time limit begins when an agent has the task, and again after a loss or a pause. So neither an outage nor a bad
/// deployment uses it up.
extension TaskDecider {
    /// Runs after every input. It ends a retry delay, or starts the time limit.
    mutating func advanceCleanup(into effects: inout [Effect]) {
        guard let notice = state.cancellation, cluster.decides, !lacksMajority, state.demand != .blocked else { return }
        if state.status == .waiting { return reopen("it has to clean up", into: &effects) }
        guard notice.expiresMs == nil, state.claimed?.isGranted == true else { return }
        var stored = state.record.cancellation ?? StoredCancellation(notice)
        stored.notice.expiresMs = cluster.nowMs + (state.record.cleanupLimitMs ?? 0)
        write(stored, into: &effects)
    }

    /// Gives the next agent the whole time limit.
    mutating func resetCleanupTime(into effects: inout [Effect]) {
        guard var stored = state.record.cancellation, stored.notice.expiresMs != nil else { return }
        stored.notice.expiresMs = nil
        write(stored, into: &effects)
    }

    /// Whether the end of the last attempt has interrupted a function that has asked for cleanup. An agent that reports
    /// the timeout of a recorded operation has unwound its function, and rules out another attempt.
    func interruptsFunction(_ report: FailureReport?) -> Bool {
        let isInterrupted = report.map { $0.error?.code == .timeout && $0.mayRetry && !$0.cleanedUp } ?? true
        return isInterrupted && state.record.needsCleanup
    }

    /// Call this before the decision from which `TaskRecord.finalInterruption` follows is replaced.
    mutating func storeFinalInterruption(into effects: inout [Effect]) {
        if state.record.finalInterruption != nil, let stored = state.record.cancellation {
            write(stored, into: &effects)
        }
    }

    /// Only a new round outranks a final decision.
    mutating func reopenForCleanup(into effects: inout [Effect]) throws(NodeError) {
        guard let notice = state.missedCancellation else { return }
        try checkMajority()
        let cancellation = StoredCancellation(notice, by: state.record.cancellation?.by)
        var retry = state.record.retry ?? TaskRetry()
        (retry.round, retry.yieldsToCancellation) = (retry.round + 1, false)
        reopen("it has to clean up", into: &effects) { $0.retry = retry }
        write(cancellation, into: &effects)
    }

    /// The first cancellation counts, unless a merge may still overrule it.
    mutating func beginCleanup(after notice: Cancellation, by: Name? = nil, into effects: inout [Effect]) {
        guard state.cancellation == nil || state.record.finalInterruption != nil else { return }
        write(StoredCancellation(notice, by: by), into: &effects)
    }

    /// Ends the task as cancelled, expired or failed. `error` is the one with which its function has ended.
    mutating func endCleanup(with error: WorkFailure, report: FailureReport? = nil, into effects: inout [Effect]) {
        let isCancellation = error.code == .cancelled || error.code == .deadline
        endCleanup(
            isCancellation ? Cleanup(.completed) : Cleanup(.failed, error.scrubbed), report: report, into: &effects)
    }

    /// A step that was running already, or an agent that has died unnoticed, may have used up the time before the cleanup
    /// could begin. The node sees neither, so it offers the task once more.
    mutating func timeOutCleanup(into effects: inout [Effect]) {
        // The lease of a strict claim ends with the limit.
        let isIdle = state.claimed.map { $0.waiting.isWaiting && !state.terms.strict } ?? true
        if isIdle, state.awaitsAbsentCallee { return resetCleanupTime(into: &effects) }
        // A cancelled child has its own limit.
        if state.status == .open, !state.isSuspended || !state.record.line.awaitsOnlyShielded {
            return resetCleanupTime(into: &effects)
        }
        if var stored = state.record.cancellation, !stored.isExtended {
            (stored.isExtended, stored.notice.expiresMs) = (true, nil)
            write(stored, into: &effects)
            guard state.isClaimed else { return }
            return reopen("it has not stopped in time after its cancellation", into: &effects) { $0.attempt -= 1 }
        }
        let message = "it did not end within its time limit of \(state.record.cleanupLimitMs ?? 0) ms"
        endCleanup(Cleanup(.timedOut, WorkFailure(.timeout, message)), into: &effects)
    }

    mutating func endCleanup(
        _ cleanup: Cleanup, report: FailureReport? = nil, forcedBy: JSONValue? = nil, into effects: inout [Effect]
    ) {
        guard let notice = state.cancellation else { return }
        if state.record.cancellation == nil { write(StoredCancellation(notice), into: &effects) }
        storeFinalInterruption(into: &effects)
        endPause(into: &effects)
        let failureCode = state.record.cancellation?.failureCode
        let (ending, kind): (TaskClaim.State, TaskEvent.Kind) =
            switch notice.cause {
            case _ where failureCode != nil: (.failed, .failed)
            case .cancelled: (.cancelled, .cancelled)
            case .deadline: (.expired, .expired)
            }
        var claim = decision(ending)
        if let failureCode { (claim.code, claim.isReported) = (failureCode, report != nil) }
        claim.reason = Self.storedReason(
            notice.message + (cleanup.error.map { "; its cleanup has failed: \($0.message)" } ?? ""))
        (claim.cleanup, claim.journal, claim.forcedBy) = (cleanup, state.record.line.head, forcedBy)
        // A retry needs the rest of the report. Its error is in `cleanup`.
        var rest = report ?? FailureReport()
        rest.error = nil
        claim.report = ReportedFailure(rest, about: state)
        write(claim, into: &effects)
        let event = TaskEvent(
            kind: kind, agent: claim.namedAgent, by: state.record.cancellation?.by,
            attempt: claim.attempt, reason: claim.reason, isFinal: true)
        effects.append(.publish(event))
    }

    private mutating func write(_ cancellation: StoredCancellation, into effects: inout [Effect]) {
        var cancellation = cancellation
        (cancellation.round, cancellation.atMs) = (state.record.round, cancellation.atMs ?? cluster.nowMs)
        state.record.latestCancellation = cancellation
        effects.append(.set(field: TaskField.cancellation.name, cancellation.encoded()))
    }
}
