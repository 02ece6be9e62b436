import CRDT
import Engine
import JSON
import ServiceKit

/// The retry of a failed task or execution, on its way down the tree of its descendants.
///
/// `TaskDecider.retry` begins the new round of a task, and `ExecutionRetry` that of an execution.
struct RetryOrder {
    /// Set if a manager has accepted that cleanup may have undone recorded operations.
    let forced: ForcedRetry?
    /// The caller's next step if a member of the tree cannot follow.
    let advice: String

    static let adviceForTask = "post another task, because only an execution can be forked"

    /// A client's request to begin a round.
    init(for root: WorkID, round: Int, isForced: Bool, _ tx: inout Transaction) {
        forced = isForced ? ForcedRetry(round: round, stamp: tx.cluster.uniqueStamp(), atMs: tx.nowMs) : nil
        let fork = "choose the step to continue from with POST /api/executions/\(root.key)/fork"
        advice = root.kind == .task ? Self.adviceForTask : fork
    }

    /// The refusal of a member that has run cleanup.
    func refusal(afterCleanup reason: String) -> NodeError {
        refusal(reason, or: #"check its effects, and retry with {"force": true} (--force)"#)
    }

    /// `reason` is a clause such as "execution x was cancelled".
    func refusal(_ reason: String, or alternative: String? = nil) -> NodeError {
        .conflict("\(reason), so it cannot be retried; \(advice)" + (alternative.map { "; or \($0)" } ?? ""))
    }
}
