import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Runs the failed parts of an execution again, in a new round.
enum RetryCommand {
    /// The most descendants that a request checks. Each is checked again when the retry reaches it.
    private static let maximumCheckedDescendants = 256

    /// How long a request waits for the children that the failure has cancelled.
    private static let stoppingWaitMs = 15_000

    /// The children that the retry of an execution or a posted task would continue.
    struct Family {
        let children: [Name]
        /// Whether the parent lets a child run although it has failed.
        let needs: (Name, ExecutionIndex.ParentLink) -> Bool

        init(_ parent: Execution) { (children, needs) = (parent.childrenToRetry, parent.needs) }

        init(posted state: TaskState) {
            let caller = CallingTask(posted: state)
            children = state.record.childrenToRetry
            needs = { child, link in link.call.map { caller.needs(child, $0) } ?? false }
        }
    }

    struct RetryRequest: JSONRecord {
        var id: Name = ""
        var isForced = false

        static let fields: [JSONField<Self>] = [
            .execution(\.id),
            .field(
                "force", \.isForced, .bool,
                "Retries it although a function has run cleanup. Needs the workflow's definer or `manage task`."),
        ]
    }

    static func retry(_ request: RetryRequest, _ executions: inout Executions, _ tx: inout Transaction)
        throws(NodeError) -> Response<
            ExecutionView
        >
    {
        let id = request.id
        let known = try executions.execution(id, for: tx.caller, tx)
        try Executions.checkMayControl(known, tx)
        if request.isForced { try Self.checkMayForceRetry(of: known, tx) }
        guard known.status == .failed else {
            // A repeated request.
            if known.rounds.current > 0, known.reversal == nil {
                return .ok(ExecutionViews.view(of: known, executions, tx))
            }
            throw .conflict(
                "execution \(id.shown) is \(known.status.rawValue); only a failed one can be retried, but you can "
                    + (known.status == .paused ? "resume it" : "fork it"))
        }
        if let link = known.parent, try !isIndependent(known, link, &executions, tx) {
            let whole =
                link.execution.map { "execution \(executions.index.root(of: $0).shown)" } ?? "task \(link.task.shown)"
            throw .conflict(
                "execution \(id.shown) is a part of \(whole); retry that, or fork this one"
            )
        }
        let order = RetryOrder(
            for: .execution(id), round: known.rounds.current + 1, isForced: request.isForced, &tx)
        let retrier = Author(tx.caller, tx)
        try checkIsRetryable(known, order, tx)
        try checkAuthors(of: known, retriedBy: retrier, order, &executions, tx)
        if let child = try checkDescendants(from: Family(known), order, &executions, tx) {
            return .wait(
                for: Executions.end(of: child), ms: Self.stoppingWaitMs, else: try .refused(Self.stopping(child)))
        }
        try executions.checkCapacity(toStart: known.terms, tx)
        if known.parent != nil { try executions.checkCapacity(forCalls: 1, of: known.terms.account, tx) }
        let key = known.terms.concurrencyKey
        if let wait = try Response<ExecutionView>.waitToCreate(.execution, id: nil, concurrencyKey: key, &tx) {
            return wait
        }
        // A new round is parsed from scratch, and `known` may have outlived its blob in memory. A request can wait for
        // the blob only until it writes.
        try tx.prefetchDetails(of: [DocumentKind.execution.name(id)])
        let stamp = try beginRound(of: known, by: retrier, forced: order.forced, &executions, &tx)
        if request.isForced {
            tx.audit("retry.forced", ["execution_id": .name(id), "workflow": .name(known.terms.workflow)] as JSONValue)
        }
        return .ok(try ExecutionViews.view(of: id, for: tx.caller, &executions, tx), stamp: stamp)
    }

    /// A starter may not, because the function would build on a payment that it may have refunded.
    private static func checkMayForceRetry(of execution: Execution, _ tx: borrowing Transaction) throws(NodeError) {
        guard !execution.terms.isManaged(by: tx.caller) else { return }
        let workflow = execution.terms.workflow.shown
        throw .forbidden(
            "only the definer of workflow \(workflow) may force a retry; ask an operator for the grant "
                + "`manage task \(workflow)`")
    }

    /// Whether a child is detached, and its caller has neither stopped nor acted on its failure.
    private static func isIndependent(
        _ child: Execution, _ link: ExecutionIndex.ParentLink, _ executions: inout Executions,
        _ tx: borrowing Transaction
    )
        throws(NodeError) -> Bool
    {
        guard let call = link.call, call.isDetached else { return false }
        return try executions.callingTask(link.task, tx)?.needs(child.id, call) ?? !child.isOrphan
    }

    /// Continues a child that has failed, or was cancelled with its parent, when its step or call begins again. It does
    /// nothing to a child that is running or has completed.
    ///
    /// - Parameter caller: The author who makes a call again; nil for the child of a step.
    /// - Throws: 409 if the child cannot continue, and 503 while it is still stopping.
    static func retry(
        child id: Name, by caller: Author? = nil, forced: ForcedRetry?, _ executions: inout Executions,
        _ tx: inout Transaction
    )
        throws(NodeError)
    {
        guard let child = try childToRetry(id, by: caller, forced: forced, &executions, tx) else { return }
        try beginRound(of: child, by: caller, forced: forced, &executions, &tx)
    }

    /// The checks of `retry(child:by:forced:_:)`. Nil for a child that is running or has completed.
    static func childToRetry(
        _ id: Name, by caller: Author?, forced: ForcedRetry?, _ executions: inout Executions,
        _ tx: borrowing Transaction
    )
        throws(NodeError)
        -> Execution?
    {
        let child = try executions.execution(id, for: .node, tx)
        if child.end == nil, child.isOrphan { throw Self.stopping(id) }
        guard child.end != nil, child.status != .completed else { return nil }
        let order = RetryOrder(reaching: child, forced: forced)
        try checkIsRetryable(child, order, tx)
        try checkAuthors(of: child, retriedBy: caller, order, &executions, tx)
        try Self.checkExist(child.childrenToRetry, order, tx)
        return child
    }

    static func stopping(_ child: Name) -> NodeError {
        .unavailable("the child execution \(child.shown) is still stopping; retry when it has ended")
    }

    private static func checkExist(_ children: [Name], _ order: RetryOrder, _ tx: borrowing Transaction)
        throws(NodeError)
    {
        for child in children where !tx.documents.exists(DocumentKind.execution.name(child)) {
            throw order.refusal("the child execution \(child.shown) was deleted")
        }
    }

    private static func checkIsRetryable(_ execution: Execution, _ order: RetryOrder, _ tx: borrowing Transaction)
        throws(NodeError)
    {
        let subject = "\(execution.parent == nil ? "execution" : "the child execution") \(execution.id.shown)"
        if let reason = execution.begunUndo { throw order.refusal("\(subject) \(reason)") }
        if execution.cancellation?.state == .cancelled { throw order.refusal("\(subject) was cancelled") }
        if execution.covered(by: order.forced) == nil, let reason = execution.begunCleanup {
            throw order.refusal(afterCleanup: "\(subject) \(reason)")
        }
        try execution.checkCapacity(for: [])
    }

    /// Refuses a retry for which an author has no valid credential.
    private static func checkAuthors(
        of execution: Execution, retriedBy caller: Author?, _ order: RetryOrder, _ executions: inout Executions,
        _ tx: borrowing Transaction
    ) throws(NodeError) {
        let starter = execution.terms.author
        // The starter of a call of a posted task is its worker.
        if !execution.terms.isForPostedTask, try DefinerReplacements.hasLostAccess(starter, &executions, tx) {
            throw .forbidden(
                "the access of \(starter.name.shown), who started execution \(execution.id.shown), was revoked, so it "
                    + "cannot be retried; \(order.advice)")
        }
        _ = try executions.mandate(
            of: execution.terms.applying(
                try DefinerReplacements.replacements(toRetry: execution, by: caller, &executions, tx)), tx)
    }

    /// Refuses a retry that a descendant could not follow. Returns a descendant that has yet to stop, if there is one.
    static func checkDescendants(
        from root: Family, _ order: RetryOrder, _ executions: inout Executions, _ tx: borrowing Transaction
    )
        throws(NodeError) -> Name?
    {
        var (parents, remaining) = ([(root, isInCall: false)], Self.maximumCheckedDescendants)
        while let (parent, isInCall) = parents.popLast(), remaining > 0 {
            try Self.checkExist(parent.children, order, tx)
            let ids = parent.children.filter { executions.index.all[$0]?.status != .completed }.prefix(remaining)
            remaining -= ids.count
            for id in ids.prefix(try tx.prefetchDetails(of: ids.map(DocumentKind.execution.name))) {
                let child = try executions.execution(id, for: .node, tx)
                if child.end == nil, child.parent.map({ parent.needs(id, $0) }) == false { return id }
                guard child.end != nil, child.status != .completed else { continue }
                // A call belongs to its caller's workflow, but a child workflow has its own definer.
                if order.forced != nil, child.terms.call == nil, child.begunCleanup != nil {
                    try Self.checkMayForceRetry(of: child, tx)
                }
                try checkIsRetryable(child, order, tx)
                // A call has the credential of the worker that makes it again, which is not known yet.
                let isCalled = (isInCall || child.terms.call != nil) && tx.cluster.has(.ownedWork)
                if !isCalled { try checkAuthors(of: child, retriedBy: nil, order, &executions, tx) }
                parents.append((Family(child), isCalled))
            }
        }
        return nil
    }

    @discardableResult
    private static func beginRound(
        of execution: Execution, by caller: Author?, forced: ForcedRetry?, _ executions: inout Executions,
        _ tx: inout Transaction
    )
        throws(NodeError)
        -> HybridTimestamp
    {
        let (id, terms) = (execution.id, execution.terms)
        let replaced = try DefinerReplacements.replacements(toRetry: execution, by: caller, &executions, tx)
        let retry = ExecutionRetry(
            round: execution.rounds.current + 1, steps: execution.stepsToRetry.map { execution.workflow.steps[$0].id },
            atMs: tx.nowMs, incarnation: execution.incarnation, replacements: replaced.isEmpty ? nil : replaced,
            forced: execution.covered(by: forced))
        var changes = [ExecutionRetry.stored["\(retry.round)/\(tx.cluster.myLog)"].set(retry)]
        if execution.isOrphan {
            changes.append(.set(field: ExecutionField.orphan.own(nil, tx), value: JSONValue.bool(false).encoded()))
        }
        let stamp = try tx.put(DocumentKind.execution.name(id), changes, for: terms.owner)
        try Executions.requestKey(for: id, terms, execution.workflow, &tx)
        executions.index.reserveStart(of: id, depth: terms.depth, for: terms.account)
        Executions.publish(
            "retried", id, execution.incarnation, terms, execution.workflow, [("retries", .number(retry.round))], &tx)
        return stamp
    }
}
