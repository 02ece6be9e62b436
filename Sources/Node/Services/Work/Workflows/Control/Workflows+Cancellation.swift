import Access
import CRDT
import Engine
import JSON
import ServiceKit

/// Cancels executions. A forced cancellation skips their cleanup, and each coordinator passes it on to the next level.
extension Workflows {
    static let cancelRoute: Route<Self> = Route(
        .post, "/api/executions/{id}/cancel", "Cancel an execution",
        about: "It ends once its steps have cleaned up and were undone.", tag: tag, needs: [.start()], traits: .end,
        statuses: [404: unknown, 409: "The execution has ended."], audit: .exempt(.work)
    ) { (service: inout Self, request: Cancel, tx) in try service.cancel(request, &tx) }

    private struct Cancel: JSONRecord {
        var id: Name = ""
        var isForced = false

        static let fields: [JSONField<Self>] = [
            .execution(\.id),
            .field("force", \.isForced, .bool, "Skip the cleanup of its steps and descendants. Undos still run."),
        ]
    }

    private mutating func cancel(_ request: Cancel, _ tx: inout Transaction) throws(NodeError) -> Response<
        ExecutionView
    > {
        let known = try execution(request.id, for: tx.caller, tx)
        guard request.isForced, known.end == nil, !known.skipsCleanup else {
            return try wish(request.id, .cancelled, &tx)
        }
        try Self.checkMayControl(known, tx)
        let workflow = known.terms.workflow
        guard known.terms.isManaged(by: tx.caller) else {
            throw .forbidden(
                "only the definer of workflow \(workflow.shown) may skip its cleanup; cancel without force, or ask an "
                    + "operator for the grant `manage task \(workflow.shown)`")
        }
        let stamp = try Self.force(known, by: tx.caller.name ?? Name(tx.settings.name), Author(tx.caller, tx), &tx)
        return .ok(try view(of: request.id, for: tx.caller, tx), stamp: stamp)
    }

    mutating func recheckRunningChildren(of id: Name) {
        let children = [index.children[id], index.calls[id]].flatMap { ($0 ?? [:]).keys }
        for child in children.sorted() where index.all[child]?.status.isFinal == false { documents.recheck(child) }
    }

    /// Forces an orphan whose parent was forced. Returns whether it wrote anything.
    ///
    /// A call is a part of its caller's workflow. Any other child needs its own permission, because each starter can
    /// define a workflow around it.
    mutating func inheritForce(_ execution: Execution, _ tx: inout Transaction) throws(NodeError) -> Bool {
        guard execution.isOrphan, execution.end == nil, !execution.skipsCleanup, let link = execution.parent
        else { return false }
        for author in try authorsOfForce(above: link, tx) {
            let caller = try? authors.caller(author, tx)
            guard link.call != nil || caller.map(execution.terms.isManaged) == true else { continue }
            try Self.force(execution, by: "its parent", author, &tx)
            return true
        }
        return false
    }

    private mutating func authorsOfForce(above link: ExecutionIndex.ParentLink, _ tx: borrowing Transaction)
        throws(NodeError)
        -> [Author]
    {
        if let id = link.execution, let parent = try findUnlessMoved(id, tx), parent.skipsCleanup {
            return parent.forcedBy
        }
        guard link.call != nil, let stored = try callingTaskUnlessMoved(link.task, tx)?.forcedBy else { return [] }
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
}
