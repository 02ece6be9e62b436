import JSON
import ServiceKit

/// A decision about a task, as it is published on `hypha.tasks`.
package struct TaskEvent: Equatable, JSONView {
    package enum Kind: String, Sendable {
        case claimed = "TaskClaimed", completed = "TaskCompleted", failed = "TaskFailed", reopened = "TaskReopened"
        case expired = "TaskExpired", cancelled = "TaskCancelled", rated = "TaskRated", revoked = "TaskRevoked"
        case paused = "TaskPaused"
    }

    static let topic = "hypha.tasks"

    package let kind: Kind
    package internal(set) var agent: Name?
    /// The client that caused it; nil for the node.
    var by: Name?
    var token: FencingToken?
    var untilMs: UInt64?
    package internal(set) var attempt: Int?
    var reason: String?
    var rating: Int?
    var isFinal = false

    package static let fields =
        ([
            .computed("agent_id", \.agent, .optional(.anyName)), .computed("by", \.by, .optional(.anyName)),
            .computed("token", \.token, .optional(.record)), .computed("attempt", \.attempt, .optional(.count)),
            .computed("retry_at", { $0.kind == .failed ? $0.untilMs : nil }, .optional(.time)),
            .computed("lease_expires_at", { $0.kind == .failed ? nil : $0.untilMs }, .optional(.time)),
            .computed("reason", \.reason, .optional(.text)), .computed("rating", \.rating, .optional(.integer)),
            .computed("is_final", \.isFinal, .bool),
        ] as [JSONField<Self>]).map(\.omittingNull)
}
