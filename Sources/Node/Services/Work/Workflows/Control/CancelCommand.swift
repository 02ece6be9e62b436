import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

/// Pauses or cancels an execution.
enum CancelCommand {
    struct Cancel: JSONRecord {
        var id: Name = ""
        var isForced = false

        static let fields: [JSONField<Self>] = [
            .execution(\.id),
            .field("force", \.isForced, .bool, "Skip the cleanup of its steps and descendants. Undos still run."),
        ]
    }

    static func cancel(_ request: Cancel, _ executions: inout Executions, _ tx: inout Transaction) throws(NodeError)
        -> Response<
            ExecutionView
        >
    {
        let known = try executions.execution(request.id, for: tx.caller, tx)
        guard request.isForced, known.end == nil, !known.skipsCleanup else {
            return try wish(request.id, .cancelled, &executions, &tx)
        }
        try Executions.checkMayControl(known, tx)
        let workflow = known.terms.workflow
        guard known.terms.isManaged(by: tx.caller) else {
            throw .forbidden(
                "only the definer of workflow \(workflow.shown) may skip its cleanup; cancel without force, or ask an "
                    + "operator for the grant `manage task \(workflow.shown)`")
        }
        let stamp = try Self.force(known, by: tx.caller.name ?? Name(tx.settings.name), Author(tx.caller, tx), &tx)
        return .ok(try ExecutionViews.view(of: request.id, for: tx.caller, &executions, tx), stamp: stamp)
    }

    /// Forces an orphan whose parent was forced. Returns whether it wrote anything.
    ///
    /// A call is a part of its caller's workflow. Any other child needs its own permission, because each starter can
    /// define a workflow around it.
    static func inheritForce(_ execution: Execution, _ executions: inout Executions, _ tx: inout Transaction)
        throws(NodeError) -> Bool
    {
        guard execution.isOrphan, execution.end == nil, !execution.skipsCleanup, let link = execution.parent
        else { return false }
        for author in try authorsOfForce(above: link, &executions, tx) {
            let caller = try? executions.authors.caller(author, tx)
            guard link.call != nil || caller.map(execution.terms.isManaged) == true else { continue }
            try Self.force(execution, by: "its parent", author, &tx)
            return true
        }
        return false
    }

    private static func authorsOfForce(
        above link: ExecutionIndex.ParentLink, _ executions: inout Executions, _ tx: borrowing Transaction
    )
        throws(NodeError)
        -> [Author]
    {
        if let id = link.execution, let parent = try executions.findUnlessMoved(id, tx), parent.skipsCleanup {
            return parent.forcedBy
        }
        guard link.call != nil, let stored = try executions.callingTaskUnlessMoved(link.task, tx)?.forcedBy else {
            return []
        }
        return [try Author(json: stored)]
    }

    /// The wish has a field of its own, so that an earlier cancellation or deadline keeps its stamp and its reason.
    @discardableResult
    private static func force(_ execution: Execution, by: Name, _ author: Author, _ tx: inout Transaction)
        throws(NodeError)
        -> HybridTimestamp
    {
        var wish = ExecutionWish(state: .cancelled, by: by, incarnation: execution.incarnation)
        wish.forcedBy = author
        return try ExecutionField.wish.put(wish.encoded(), part: "force", of: execution.id, &tx)
    }

    static func wish(
        _ id: Name, _ state: Execution.Status, _ executions: inout Executions, _ tx: inout Transaction
    ) throws(NodeError) -> Response<ExecutionView> {
        let known = try executions.execution(id, for: tx.caller, tx)
        try Executions.checkMayControl(known, tx)
        guard known.end == nil else { throw .conflict("execution \(id.shown) is \(known.status.rawValue)") }
        // This node has one field for its requests, so a later one would replace the cancellation.
        guard known.cancellation == nil else {
            guard state == .cancelled else {
                throw .conflict("execution \(id.shown) is being undone, and cannot be paused or resumed")
            }
            return .ok(ExecutionViews.view(of: known, executions, tx))
        }
        var wish = ExecutionWish(
            state: state, by: tx.caller.name ?? Name(tx.settings.name), incarnation: known.incarnation)
        if !state.isFinal {
            wish.pause = try (known.latestWish?.pause ?? .off)
                .changed(toPaused: state == .paused, "execution \(id.shown)", for: known.terms.workflow, tx)
        }
        let stamp = try ExecutionField.wish.put(wish.encoded(), of: id, &tx)
        return .ok(try ExecutionViews.view(of: id, for: tx.caller, &executions, tx), stamp: stamp)
    }
}
