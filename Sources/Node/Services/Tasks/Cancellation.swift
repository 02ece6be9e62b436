import JSON
import Kit

/// Tells the agent of a task to stop its work and to clean up.
package struct Cancellation: Equatable, JSONRecord {
    package enum Cause: String, CaseIterable, Sendable { case cancelled, deadline }

    package var cause = Cause.cancelled
    package var message = ""
    /// In milliseconds since the Unix epoch.
    package var expiresMs: UInt64?

    package static let fields: [JSONField<Self>] = [
        .required("code", \.cause, .choice), .field("message", \.message, .text),
        .ifSet("expires_at", \.expiresMs, .time, "The end of the time for cleanup, once a worker has the task."),
    ]

    package init() {}

    package init(_ cause: Cause, _ message: String) { (self.cause, self.message) = (cause, message) }

    package var failure: WorkFailure { WorkFailure(cause == .deadline ? .deadline : .cancelled, message) }
}
