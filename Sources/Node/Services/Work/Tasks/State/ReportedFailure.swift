import JSON
import ServiceKit

/// The part of a `FailureReport` that is stored with the decision that it has led to.
struct ReportedFailure: Equatable, JSONRecord {
    /// The later elements of a `for_each` store no traceback, so that a list of failures cannot fill its execution.
    private static let maximumTracebacks = 100

    private(set) var error: WorkFailure?
    /// The operations that a retry resets.
    private(set) var operations: [Name] = []
    /// An operation began while the exception was propagating, and may have undone earlier ones.
    private(set) var cleanedUp = false

    static let fields: [JSONField<Self>] = [
        .ifSet("error", \.error, .record), .field("operations", \.operations, .list(of: .anyName)).omitting(json: "[]"),
        .flag("cleaned_up", \.cleanedUp),
    ]

    init() {}

    /// Nil if the report has only a reason.
    init?(_ report: FailureReport, about task: TaskState) {
        (error, operations, cleanedUp) = (report.error?.scrubbed, report.operations, report.cleanedUp)
        if task.position >= Self.maximumTracebacks { error?.traceback = nil }
        if self == ReportedFailure() { return nil }
    }
}

extension TaskClaim {
    /// Why this decision has ended an attempt or the task.
    var failure: WorkFailure {
        switch state {
        case .expired: WorkFailure(.deadline, reason ?? state.rawValue)
        case .cancelled: WorkFailure(.cancelled, reason ?? state.rawValue)
        case .claimed, .waiting, .open, .failed, .superseded: report?.error ?? WorkFailure(code, reason ?? "failed")
        }
    }
}

extension TaskState {
    /// Why it has ended without a result, is paused, or waits for another attempt.
    var failure: WorkFailure? {
        switch status {
        case .claimed, .completed: nil
        case .open: record.pause(after: cancellation)?.failure
        case .waiting, .failed, .expired: highest?.failure
        case .cancelled: record.failure?.failure ?? WorkFailure(.cancelled, "its execution no longer needs it")
        }
    }
}
