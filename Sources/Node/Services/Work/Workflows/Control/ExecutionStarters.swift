import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

/// Finds the callers on whose behalf a worker starts an execution.
enum ExecutionStarters {
    /// Adds the starters of the task in a request's `for_task` to a new execution. Returns a response if the request must
    /// wait.
    static func inheritStarters(
        of task: Name?, into terms: inout ExecutionTerms, _ executions: inout Executions, _ tx: inout Transaction
    )
        throws(NodeError) -> Response<ExecutionView>?
    {
        guard let task else { return nil }
        let (agent, nowMs) = (tx.caller.agent, tx.nowMs)
        let inherited: Starters?
        if let (id, part) = task.executionAndPart {
            inherited = try executions.find(id, for: .node, tx).flatMap {
                $0.task(part)?.inherited($0.terms.starters, of: task, created: $0.created, by: agent, atMs: nowMs)
            }
        } else {
            let state = try executions.posted(task, tx)
            inherited = state.flatMap {
                $0.record.inherited($0.starters, of: task, created: $0.created, by: agent, atMs: nowMs)
            }
        }
        // A peer may have granted the claim.
        if inherited == nil, let wait = Response<ExecutionView>.catchUp(&tx) { return wait }
        terms.starters = try Starters.joining(inherited, of: task, terms.author.payers)
        return nil
    }
}
