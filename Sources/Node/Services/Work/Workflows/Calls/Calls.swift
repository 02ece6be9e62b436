import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

/// Starts the child executions of calls, and reads their outcomes (docs/reference/journal.md, "Calls").
enum Calls {
    /// The id of the step that `CallRequest.delayMs` adds.
    private static let delayStep = "_delay"

    /// Validates a call, and describes its child. The id follows from the caller, the name and the request, so both sides
    /// of a partition start the same child, and a call with other arguments never finds it.
    private static func child(
        forCall entry: JournalEntry, _ request: CallRequest, after earlier: Int, of state: TaskState,
        _ executions: inout Executions, _ tx: borrowing Transaction
    )
        throws(NodeError) -> (id: Name, terms: ExecutionTerms, workflow: Workflow)
    {
        let workflow = try Workflow(WorkflowDefinition(steps: Self.steps(of: request)))
        let agent = try Author(json: request.author)
        var terms = try inheritedTerms(from: state, agent: agent, &executions, tx)
        terms.account = terms.account.forCall(by: agent.owner)
        var starters = state.starters
        if entry.isDetached, let caller = state.last {
            starters = starters.delegated(by: caller, of: state.id, created: state.created, atMs: tx.nowMs)
        }
        // An operator may report for an agent without acting as it.
        terms.starters =
            starters + Payers(subject: agent.subject, isAuthenticated: agent.isAuthenticated, agent: state.last)
        let link = CallLink(
            name: entry.name, restarts: state.record.line.restarts, isDetached: entry.isDetached,
            hasKey: request.concurrencyKey != nil, postedTask: state.hasOwnDocument ? state.id : nil)
        (terms.call, terms.input, terms.concurrencyKey) = (link, entry.input ?? .null, request.concurrencyKey)
        (terms.version, terms.definition) = (workflow.version, workflow.definition.json)
        // A step's digest leaves out its timeout and retries, which a deployment may change.
        let work = workflow.steps.reduce(Basis(meaningOf: terms.input)) { $0.adding($1.digest) }
        let identity: [JSONValue] = [.name(state.id), terms.basis.json, link.json, work.json]
        let id = Executions.id(of: "\(JSONValue.array(identity).plain)")
        if tx.documents.exists(DocumentKind.execution.name(id)) {
            try checkIsSame(child: id, terms, &executions, tx)
        } else {
            try checkMayStart(call: terms, after: earlier, executions, tx)
        }
        if entry.isDetached, state.record.line.resetChildren.contains(id) {
            try checkCanContinue(detached: id, by: agent, forced: state.record.forcedRetry, &executions, tx)
        }
        return (id, terms, workflow)
    }

    /// The function may never read the outcome of a detached call, so a child that cannot follow a retry refuses the call.
    private static func checkCanContinue(
        detached id: Name, by caller: Author, forced: ForcedRetry?, _ executions: inout Executions,
        _ tx: borrowing Transaction
    )
        throws(NodeError)
    {
        do throws(NodeError) {
            _ = try RetryCommand.childToRetry(id, by: caller, forced: forced, &executions, tx)
        } catch {
            guard error.category == .absent || error.status == 409 else { throw error }
            throw .invalid(field: "name", "its child cannot continue: \(error.message)")
        }
    }

    private static func checkIsSame(
        child id: Name, _ terms: ExecutionTerms, _ executions: inout Executions, _ tx: borrowing Transaction
    )
        throws(NodeError)
    {
        let child = try executions.execution(id, for: .node, tx).terms
        // A child's id is not a cryptographic hash, so it may collide.
        guard child.parent == terms.parent, child.call == terms.call, child.input.means(terms.input) else {
            throw .invalid(
                field: "name", "the id \(id) of its child is in use by another execution; choose another name")
        }
    }

    /// Runs the checks of `beginCall` as if `earlier` other calls had begun, and writes nothing.
    static func checkCall(
        _ entry: JournalEntry, _ request: CallRequest, after earlier: Int, of state: TaskState,
        _ executions: inout Executions, _ tx: borrowing Transaction
    ) throws(NodeError) {
        try tx.meter.require(steps: 1_000, for: "starting these calls (start fewer in one request)")
        let (id, terms, _) = try child(forCall: entry, request, after: earlier, of: state, &executions, tx)
        if !tx.documents.exists(DocumentKind.execution.name(id)) { _ = try executions.admit(terms, tx) }
    }

    static func beginCall(
        _ entry: JournalEntry, _ request: CallRequest, of state: TaskState, _ executions: inout Executions,
        _ tx: inout Transaction
    )
        throws(NodeError) -> Name
    {
        let (id, terms, workflow) = try child(forCall: entry, request, after: 0, of: state, &executions, tx)
        guard !tx.documents.exists(DocumentKind.execution.name(id)) else {
            try resume(child: id, of: state.record, by: terms.definer, &executions, &tx)
            return id
        }
        // A new child would repeat the completed steps of the deleted one. The call fails with `deleted` instead.
        guard !state.record.line.resetChildren.contains(id) else { return id }
        try executions.begin(id, terms, &tx)
        try Executions.requestKey(for: id, terms, workflow, &tx)
        return id
    }

    private static func steps(of request: CallRequest) -> [JSONValue] {
        let steps = WorkflowDefinition(steps: request.steps ?? []).normalSteps
        guard let delayMs = request.delayMs, delayMs > 0, !steps.isEmpty else { return steps }
        let delay: JSONValue = ["id": .string(delayStep), "wait": ["for_ms": .number(Int(delayMs))]]
        return steps.map { step in
            let isFirst = step["depends_on"]?.string == nil && step["depends_on"]?.elements?.first == nil
            return isFirst ? step.merging(["depends_on": .string(delayStep)]) : step
        } + [delay]
    }

    /// The terms that a child takes from its caller.
    ///
    /// A posted task stores no credential of its poster. Its children therefore have the rights of the calling agent
    /// alone. The task's id takes the place of the workflow, so the same grants protect both.
    private static func inheritedTerms(
        from state: TaskState, agent: Author, _ executions: inout Executions, _ tx: borrowing Transaction
    )
        throws(NodeError)
        -> ExecutionTerms
    {
        guard let (id, name) = state.id.executionAndPart else {
            return ExecutionTerms(
                workflow: state.id, by: state.poster, author: agent, definers: [agent], trace: state.record.trace,
                parent: WorkID(holding: state.id).treeKey.text, depth: 1,
                isForPostedTask: true, basis: CallingTask(posted: state).basis,
                storedAccount: ExecutionAccount(
                    starter: Owner(tx.documents.owner(of: DocumentKind.task.name(state.id)))))
        }
        let execution = try executions.execution(id, for: .node, tx)
        guard let part = execution.openParts[name] else {
            throw NodeError(.claimLost, "step \(state.id.shown) has ended; stop working on it")
        }
        guard !execution.isPausedOnRequest || state.cancellation != nil else {
            throw NodeError(
                .paused, "execution \(id.shown) is paused; suspend the step, and it is offered again afterwards")
        }
        let parent = execution.terms
        return ExecutionTerms(
            workflow: parent.workflow, by: parent.by, author: parent.author, definers: parent.definers(adding: agent),
            labels: parent.labels, trace: execution.trace(of: part), parent: "\(id)/\(name)", depth: parent.depth + 1,
            isForPostedTask: parent.isForPostedTask, basis: execution.basis(part), descendants: parent.descendants,
            storedAccount: parent.storedAccount)
    }

    /// Adopts a child that exists. One that another line has started keeps its outcome, and only a reset retries it.
    private static func resume(
        child id: Name, of caller: TaskRecord, by author: Author, _ executions: inout Executions,
        _ tx: inout Transaction
    )
        throws(NodeError)
    {
        executions.index.isUnneeded[id] = nil
        executions.documents.recheck(id)
        guard caller.line.resetChildren.contains(id) else { return }
        // A child that cannot be retried gives the call its failure again.
        do throws(NodeError) {
            try RetryCommand.retry(child: id, by: author, forced: caller.forcedRetry, &executions, &tx)
        } catch {
            if error.status != 409 { throw error }
        }
    }

    private static func checkMayStart(
        call terms: ExecutionTerms, after earlier: Int, _ executions: borrowing Executions, _ tx: borrowing Transaction
    )
        throws(NodeError)
    {
        guard terms.depth <= Executions.maximumDepth else {
            throw NodeError(
                .tooLarge,
                "the limit of \(Executions.maximumDepth) levels of nested executions is reached; "
                    + "use fewer levels (a called workflow takes two)")
        }
        try executions.checkCapacity(forCalls: earlier + 1, of: terms.account, tx)
        guard let key = terms.concurrencyKey else { return }
        var next = ExecutionIndex.ParentLink(terms)
        for _ in 0..<terms.depth {
            guard let link = next, link.call?.isDetached != true else { return }
            guard Permits.key(of: link.call?.postedTask.map { .task($0) } ?? .execution(link.id), tx) != key else {
                throw .invalid(
                    field: "concurrency_key",
                    "the caller runs under \(key.shown), so the call would wait forever; leave the key out")
            }
            next = executions.index.all[link.id]?.parent
        }
    }

    /// Whether a step of these children or of their descendants waits for an agent. It may read only some of many.
    static func awaitsAgent(below children: [Name], _ executions: inout Executions, _ tx: borrowing Transaction) -> Bool
    {
        let slice = tx.meter.slice(steps: Meter.stepsPerPage)
        let family = children.flatMap { executions.index.family(of: $0) { $0.call?.isDetached != true } }
        for id in family.sorted() where executions.index.all[id]?.status.isFinal == false && !tx.meter.isOver(slice) {
            guard let execution = try? executions.find(id, for: .node, tx) else { continue }
            let parts = execution.openParts.values.filter { execution.work($0).isTask }
            if parts.contains(where: { execution.task($0.name)?.awaitsAgent ?? true }) { return true }
        }
        return false
    }

    /// The entry that ends a call; nil while its child runs.
    ///
    /// The journal keeps this copy, because a merge can change the child's result after the function has acted on it.
    static func outcome(
        ofCall call: JournalEntry, of state: TaskState, _ executions: inout Executions, _ tx: borrowing Transaction
    ) throws(NodeError)
        -> JournalEntry?
    {
        var outcome = JournalEntry(call.name, .call, .failed)
        outcome.child = call.child
        guard let id = call.child, tx.documents.exists(DocumentKind.execution.name(id)) else {
            outcome.error = WorkFailure(
                .deleted, "its execution was deleted before its outcome was read", step: call.name)
            return outcome
        }
        guard executions.endedChildren(among: [id], tx).contains(id) else { return nil }
        let child = try executions.execution(id, for: .node, tx)
        guard let end = child.end else { return nil }
        let cancellation = call.isShielded ? nil : state.cancellation
        if end.status == .completed || child.isOrphan && child.hasFinishedAnyway {
            let output = child.finalOutput
            (outcome.status, outcome.value) = (.completed, output == .null ? nil : output)
            outcome.events = child.eventMarks.map(\.mark)
            outcome.consumed = outcome.events.compactMap(\.id)
            // The child's coordinator is about to take such an event back (`returnEvents`).
            if !state.record.line.consumed.isDisjoint(with: outcome.consumed) {
                guard let cancellation else { return nil }
                return outcome.ending(as: .cancelled, cancellation.failure)
            }
            guard outcome.encoded().count > Executions.maximumValueBytes else { return outcome }
            return outcome.ending(as: .failed, Executions.oversizedOutput)
        }
        // Without a cancellation, the orphan is needed again and about to continue.
        if child.isOrphan { return cancellation.map { outcome.ending(as: .cancelled, $0.failure) } }
        return outcome.ending(as: .failed, child.failureForCaller)
    }
}

extension JournalEntry {
    fileprivate func ending(as status: Status, _ failure: WorkFailure) -> JournalEntry {
        var entry = JournalEntry(name, kind, status)
        (entry.child, entry.error) = (child, failure)
        entry.error?.step = failure.step ?? name
        return entry
    }
}

extension Execution {
    /// Whether all its steps have succeeded despite a cancellation, and none is undone.
    var hasFinishedAnyway: Bool {
        steps.allSatisfy { $0.status == .completed } && workflow.steps.allSatisfy { $0.undo == nil }
    }

    /// Its failure, with the step or operation inside the called workflow or function, if there is one.
    var failureForCaller: WorkFailure {
        var found = failure ?? WorkFailure(.failed, error ?? "failed")
        if let part = steps.firstIndex(where: { $0.status == .failed }).map({ workflow.steps[$0].id }) {
            found.step = (task(part)?.failure?.failure ?? decision(part)?.failure)?.step
        }
        return found
    }
}
