import JSON
import Kit

/// The phase between the cancellation and the end of a task whose journal has asked for cleanup.
///
/// Claims, losses and suspensions work as before, but the attempt's timeout does not apply and a failure is final. The
/// time limit begins when an agent has the task, and again after that agent is lost, so an outage does not use it up.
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

    /// The first cancellation counts.
    mutating func beginCleanup(after notice: Cancellation, by: Name? = nil, into effects: inout [Effect]) {
        if state.cancellation == nil { write(StoredCancellation(notice, by: by), into: &effects) }
    }

    /// Ends the task as cancelled or expired. `error` is the one with which its function has ended.
    mutating func endCleanup(with error: WorkFailure, report: FailureReport? = nil, into effects: inout [Effect]) {
        let isCancellation = error.code == .cancelled || error.code == .deadline
        endCleanup(
            isCancellation ? Cleanup(.completed) : Cleanup(.failed, error.scrubbed), report: report, into: &effects)
    }

    mutating func timeOutCleanup(into effects: inout [Effect]) {
        let message = "it did not end within its time limit of \(state.record.cleanupLimitMs ?? 0) ms"
        endCleanup(Cleanup(.timedOut, WorkFailure(.timeout, message)), into: &effects)
    }

    mutating func endCleanup(_ cleanup: Cleanup, report: FailureReport? = nil, into effects: inout [Effect]) {
        guard let notice = state.cancellation else { return }
        if state.record.cancellation == nil { write(StoredCancellation(notice), into: &effects) }
        let isExpired = notice.cause == .deadline
        var claim = decision(isExpired ? .expired : .cancelled)
        claim.reason = Self.storedReason(
            notice.message + (cleanup.error.map { "; its cleanup has failed: \($0.message)" } ?? ""))
        (claim.cleanup, claim.journal) = (cleanup, state.record.line.head)
        // A retry needs the rest of the report. Its error is in `cleanup`.
        var rest = report ?? FailureReport()
        rest.error = nil
        claim.report = ReportedFailure(rest, about: state)
        write(claim, into: &effects)
        let event = TaskEvent(
            kind: isExpired ? .expired : .cancelled, agent: claim.namedAgent, by: state.record.cancellation?.by,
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
