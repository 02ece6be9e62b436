import JSON
import ServiceKit

/// Tells the agent of a task to stop its work and to clean up.
struct Cancellation: Equatable, JSONRecord {
    enum Cause: String, CaseIterable, Sendable { case cancelled, deadline }

    var cause = Cause.cancelled
    var message = ""
    /// In milliseconds since the Unix epoch.
    var expiresMs: UInt64?

    static let fields: [JSONField<Self>] = [
        .required("code", \.cause, .choice), .field("message", \.message, .text),
        .ifSet("expires_at", \.expiresMs, .time, "The end of the time for cleanup, once a worker has the task."),
    ]

    init() {}

    init(_ cause: Cause, _ message: String) { (self.cause, self.message) = (cause, message) }

    var failure: WorkFailure { WorkFailure(cause == .deadline ? .deadline : .cancelled, message) }
}

/// A cancellation that cannot be taken back. That of an execution is stored only once an agent has the task, because
/// until then a merge may overrule it.
struct StoredCancellation: Equatable, JSONRecord {
    var notice = Cancellation()
    /// The client that has cancelled the task itself; nil for a deadline, or if it comes from the task's execution.
    var by: Name?
    /// The `TaskRecord.round` to which it applies.
    var round = 0
    /// When it was first stored, in milliseconds since the Unix epoch.
    var atMs: UInt64?
    /// Set if the last attempt was interrupted. The task fails with this code after its cleanup.
    var failureCode: WorkFailure.Code?
    /// Whether the time limit has passed once.
    var isExtended = false

    static let fields: [JSONField<Self>] = [
        .inline(\.notice), .ifSet("by", \.by, .anyName), .ifSet("at", \.atMs, .moment),
        .field("round", \.round, .revision).omitting(json: "0"), .ifSet("failure", \.failureCode, .choice),
        .flag("extended", \.isExtended),
    ]

    init() {}

    init(_ notice: Cancellation, by: Name? = nil) { (self.notice, self.by) = (notice, by) }
}

/// The progress of the cleanup after a cancellation.
struct Cleanup: Equatable, JSONRecord {
    enum Status: String, CaseIterable, Sendable {
        /// It waits for an agent, and its time limit does not run.
        case pending
        case running, failed, timedOut = "timed_out"
        /// The task has ended without it, or before it had finished.
        case skipped
        case completed
    }

    private(set) var status = Status.pending
    private(set) var error: WorkFailure?

    static let schemaName: String? = "Cleanup"
    static let fields: [JSONField<Self>] = [
        .required("status", \.status, .choice), .ifSet("error", \.error, .record),
    ]

    init() {}

    init(_ status: Status, _ error: WorkFailure? = nil) { (self.status, self.error) = (status, error) }
}

extension TaskRecord {
    /// The time for cleanup that the latest attempt has asked for; nil if a cancellation ends the task at once.
    var cleanupLimitMs: UInt64? { journal.lines.isEmpty ? nil : journal.lines[0].attempt?.timeoutMs }

    /// Whether the task is unfinished, and has to clean up if it is cancelled.
    var needsCleanup: Bool { !isCompleted && !hasFailed && (cleanupLimitMs != nil || cancellation != nil) }

    /// Whether a function that has asked for cleanup has failed by itself, and has undone nothing.
    var hasFailedWithoutCleanup: Bool {
        guard hasFailed, cleanupLimitMs != nil, let ending = failure, ending.state == .failed, ending.isReported else {
            return false
        }
        return ending.cleanup == nil && ending.report?.cleanedUp != true && ending.failure.code != .mismatch
    }

    /// Set while the task is open for cleanup after its last attempt has timed out or reached the limit of losses. It is
    /// stored only once an agent has the task, because until then a merge may overrule that decision.
    var finalInterruption: StoredCancellation? {
        guard decisionState == .open, let decision, decision.code != .failed else { return nil }
        let isTimeout = decision.code == .timeout
        var derived = StoredCancellation(Cancellation(isTimeout ? .deadline : .cancelled, decision.failure.message))
        (derived.round, derived.atMs, derived.failureCode) = (round, decision.atMs, isTimeout ? .timeout : .failed)
        return derived
    }

    /// Nil unless the task has asked for cleanup and was cancelled or interrupted.
    ///
    /// - Parameters:
    ///   - current: The cancellation for which it has yet to finish its cleanup.
    ///   - isWithdrawn: Whether its execution has stopped waiting for it.
    func cleanup(under current: Cancellation?, isWithdrawn: Bool) -> Cleanup? {
        if let current { return Cleanup(current.expiresMs == nil ? .pending : .running) }
        if let ended = failure?.cleanup { return ended }
        guard cleanupLimitMs != nil, !isCompleted else { return nil }
        guard let ending = failure else { return isWithdrawn ? Cleanup(.skipped) : nil }
        // A function that fails by itself has run its handlers, but it cannot handle a mismatch.
        let hasUnwound = ending.state == .failed && ending.isReported && ending.failure.code != .mismatch
        return hasUnwound ? nil : Cleanup(.skipped)
    }
}

extension TaskState {
    /// Set from a cancellation or the deadline until the task has cleaned up. Agents can claim it during that time.
    var cancellation: Cancellation? {
        (record.cancellation?.notice ?? inheritedCancellation).flatMap { status.isFinal ? nil : $0 }
    }

    /// Whether the task has to be woken, because no living agent knows of its cancellation.
    var isCancellationUnseen: Bool { cancellation.map { $0.expiresMs == nil } ?? false }

    var cleanup: Cleanup? { record.cleanup(under: cancellation, isWithdrawn: isCancelledByExecution) }

    /// In milliseconds since the Unix epoch. The time limit of cleanup replaces the deadline in the terms.
    var deadlineMs: UInt64? {
        guard let cancellation else { return terms.deadlineMs }
        // Another agent may follow, so a strict claim keeps the lease that it had before the limit began.
        return cancellation.expiresMs.map { max($0, terms.strict ? claimed?.lease.untilMs ?? 0 : 0) }
    }

    /// Set if the task was ended by a side of a partition that did not have its cancellation, or a posted task by one
    /// that did not have its request for cleanup.
    var missedCancellation: Cancellation? {
        if record.hasFailedWithoutCleanup {
            guard hasOwnDocument else { return inheritedCancellation }
            return record.cancellation.flatMap { $0.by == nil ? nil : $0.notice }
        }
        guard record.hasFailed, hasOwnDocument, record.cleanupLimitMs != nil, let ending = record.failure,
            ending.state != .failed,
            !claims.contains(where: { $0.round == ending.round && ($0.cleanup != nil || $0.forcedBy != nil) })
        else { return nil }
        return Cancellation(ending.state == .expired ? .deadline : .cancelled, ending.failure.message)
    }
}
