import Access
import CRDT
import Engine
import JSON
import Kit
import Tasks

/// Continues failed executions (`ExecutionRetry`).
extension Workflows {
    /// The most descendants that a request checks. Each is checked again when the retry reaches it.
    private static let maximumCheckedDescendants = 256
    /// How long a request waits for the children that the failure has cancelled.
    private static let stoppingWaitMs = 15_000

    static let retryRoute = Route<Self>(
        .post, "/api/executions/{id}/retry", "Retry a failed execution",
        about: "It continues at the failed step or operation, with the same ids and a new set of attempts.", tag: tag,
        needs: [.start()],
        statuses: [
            200: "The execution.", 404: unknown, 409: "The execution has not failed, or has run an undo or cleanup.",
            507: "Too many executions are running.",
        ]
    ) { (service: inout Self, request: ByID, tx) in try service.retry(request.id, &tx) }

    private mutating func retry(_ id: Name, _ tx: inout Transaction) throws(NodeError) -> Response<ExecutionView> {
        let known = try execution(id, for: tx.caller, tx)
        try Self.checkMayControl(known, tx)
        guard known.status == .failed else {
            // A repeated request.
            if known.rounds.current > 0, known.reversal == nil { return .ok(view(of: known, tx)) }
            throw .conflict(
                "execution \(id.shown) is \(known.status.rawValue); only a failed one can be retried, but you can "
                    + (known.status == .paused ? "resume it" : "fork it"))
        }
        if let link = known.parent, try !isIndependent(known, link, tx) {
            let whole = link.execution.map { "execution \(index.root(of: $0).shown)" } ?? "task \(link.task.shown)"
            throw .conflict(
                "execution \(id.shown) is a part of \(whole); retry that, or fork this one"
            )
        }
        try checkIsRetryable(known, tx)
        if let child = try checkDescendants(of: known, tx) {
            return .wait(for: Self.end(of: child), ms: Self.stoppingWaitMs, else: try .refused(Self.stopping(child)))
        }
        try checkCapacity(toStart: known.terms, tx)
        if known.parent != nil { try checkCapacity(forCalls: 1, of: known.terms.author.owner, tx) }
        let key = known.terms.concurrencyKey
        if let wait = try Response<ExecutionView>.waitToCreate(.execution, id: nil, concurrencyKey: key, &tx) {
            return wait
        }
        let stamp = try beginRound(of: known, &tx)
        return .ok(try view(of: id, for: tx.caller, tx), stamp: stamp)
    }

    /// Whether a child is detached, and its caller has neither stopped nor acted on its failure.
    private mutating func isIndependent(
        _ child: Execution, _ link: ExecutionIndex.ParentLink, _ tx: borrowing Transaction
    )
        throws(NodeError) -> Bool
    {
        guard let call = link.call, call.isDetached else { return false }
        return try callingTask(link.task, tx)?.needs(child.id, call) ?? !child.isOrphan
    }

    /// Continues a child that has failed, or was cancelled with its parent, when its step or call begins again. It does
    /// nothing to a child that is running or has completed.
    ///
    /// - Throws: 409 if the child cannot continue, and 503 while it is still stopping.
    mutating func retry(child id: Name, _ tx: inout Transaction) throws(NodeError) {
        let child = try execution(id, for: .node, tx)
        if child.end == nil, child.isOrphan { throw Self.stopping(id) }
        guard child.end != nil, child.status != .completed else { return }
        try checkIsRetryable(child, tx)
        try beginRound(of: child, &tx)
    }

    private static func stopping(_ child: Name) -> NodeError {
        .unavailable("the child execution \(child.shown) is still stopping; retry when it has ended")
    }

    private mutating func checkIsRetryable(_ execution: Execution, _ tx: borrowing Transaction) throws(NodeError) {
        func refusal(_ reason: String) -> NodeError {
            .conflict(
                "execution \(execution.id.shown) \(reason), so it cannot be retried; choose the step to continue from with "
                    + "POST /api/executions/\(index.root(of: execution.id))/fork")
        }
        if let reason = execution.undoneWork { throw refusal(reason) }
        if execution.cancellation?.state == .cancelled { throw refusal("was cancelled") }
        for child in execution.childrenToRetry where !tx.documents.exists(DocumentKind.execution.name(child)) {
            throw refusal("needs its child \(child), which was deleted")
        }
        try execution.checkCapacity(for: [])
        _ = try mandate(of: execution.terms, tx)
    }

    /// Refuses a retry that a descendant could not follow. Returns a descendant that has yet to stop, if there is one.
    private mutating func checkDescendants(of root: Execution, _ tx: borrowing Transaction) throws(NodeError) -> Name? {
        var (parents, remaining) = ([root], Self.maximumCheckedDescendants)
        while let parent = parents.popLast(), remaining > 0 {
            let ids = parent.childrenToRetry.filter { index.all[$0]?.status != .completed }.prefix(remaining)
            remaining -= ids.count
            for id in ids.prefix(try tx.prefetchDetails(of: ids.map(DocumentKind.execution.name))) {
                let child = try execution(id, for: .node, tx)
                if child.end == nil, child.parent.map({ parent.needs(id, $0) }) == false { return id }
                guard child.end != nil, child.status != .completed else { continue }
                try checkIsRetryable(child, tx)
                parents.append(child)
            }
        }
        return nil
    }

    @discardableResult
    private mutating func beginRound(of execution: Execution, _ tx: inout Transaction) throws(NodeError)
        -> HybridTimestamp
    {
        let (id, terms) = (execution.id, execution.terms)
        let retry = ExecutionRetry(
            round: execution.rounds.current + 1, steps: execution.stepsToRetry.map { execution.workflow.steps[$0].id },
            atMs: tx.nowMs, incarnation: execution.incarnation)
        var changes = [ExecutionRetry.stored["\(retry.round)/\(tx.cluster.myLog)"].set(retry)]
        if execution.isOrphan {
            changes.append(.set(field: ExecutionField.orphan.own(nil, tx), value: JSONValue.bool(false).encoded()))
        }
        let stamp = try tx.put(DocumentKind.execution.name(id), changes, for: terms.author.owner)
        try Self.requestKey(for: id, terms, execution.workflow, &tx)
        index.reserveStart(of: id, depth: terms.depth, for: terms.author.owner)
        Self.publish("retried", id, execution.incarnation, terms, [("retries", .number(retry.round))], &tx)
        return stamp
    }
}
