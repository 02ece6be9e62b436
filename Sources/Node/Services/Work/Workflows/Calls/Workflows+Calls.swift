import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

/// Starts the child executions of calls, and reads their outcomes (docs/reference/journal.md, "Calls").
extension Workflows {
    /// The id of the step that `CallRequest.delayMs` adds.
    private static let delayStep = "_delay"
    static let oversizedOutput = WorkFailure(
        .limit, "its output has more than \(maximumValueBytes) bytes; pass it as a blob instead")

    /// Validates a call, and describes its child. The id follows from the caller, the name and the request, so both sides
    /// of a partition start the same child, and a call with other arguments never finds it.
    private mutating func child(
        forCall entry: JournalEntry, _ request: CallRequest, after earlier: Int, of state: TaskState,
        _ tx: borrowing Transaction
    )
        throws(NodeError) -> (id: Name, terms: ExecutionTerms, workflow: Workflow)
    {
        let workflow = try Workflow(WorkflowDefinition(steps: Self.steps(of: request)))
        let agent = try Author(json: request.author)
        var terms = try inheritedTerms(from: state, agent: agent, tx)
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
            hasKey: request.concurrencyKey != nil, postedTask: state.offer == nil ? state.id : nil)
        (terms.call, terms.input, terms.concurrencyKey) = (link, entry.input ?? .null, request.concurrencyKey)
        (terms.version, terms.definition) = (workflow.version, workflow.definition.json)
        // A step's digest leaves out its timeout and retries, which a deployment may change.
        let work = workflow.steps.reduce(Basis(meaningOf: terms.input)) { $0.adding($1.digest) }
        let identity: [JSONValue] = [.name(state.id), terms.basis.json, link.json, work.json]
        let id = Self.id(of: "\(JSONValue.array(identity).plain)")
        if tx.documents.exists(DocumentKind.execution.name(id)) {
            try checkIsSame(child: id, terms, tx)
        } else {
            try checkMayStart(call: terms, after: earlier, tx)
        }
        if entry.isDetached, state.record.line.resetChildren.contains(id) {
            try checkCanContinue(detached: id, by: agent, forced: state.record.forcedRetry, tx)
        }
        return (id, terms, workflow)
    }

    /// The function may never read the outcome of a detached call, so a child that cannot follow a retry refuses the call.
    private mutating func checkCanContinue(
        detached id: Name, by caller: Author, forced: ForcedRetry?, _ tx: borrowing Transaction
    )
        throws(NodeError)
    {
        do throws(NodeError) { _ = try childToRetry(id, by: caller, forced: forced, tx) } catch {
            guard error.category == .absent || error.status == 409 else { throw error }
            throw .invalid(field: "name", "its child cannot continue: \(error.message)")
        }
    }

    private mutating func checkIsSame(child id: Name, _ terms: ExecutionTerms, _ tx: borrowing Transaction)
        throws(NodeError)
    {
        let child = try execution(id, for: .node, tx).terms
        // A child's id is not a cryptographic hash, so it may collide.
        guard child.parent == terms.parent, child.call == terms.call, child.input.means(terms.input) else {
            throw .invalid(
                field: "name", "the id \(id) of its child is in use by another execution; choose another name")
        }
    }

    /// Runs the checks of `beginCall` as if `earlier` other calls had begun, and writes nothing.
    mutating func checkCall(
        _ entry: JournalEntry, _ request: CallRequest, after earlier: Int, of state: TaskState,
        _ tx: borrowing Transaction
    ) throws(NodeError) {
        try tx.meter.require(steps: 1_000, for: "starting these calls (start fewer in one request)")
        let (id, terms, _) = try child(forCall: entry, request, after: earlier, of: state, tx)
        if !tx.documents.exists(DocumentKind.execution.name(id)) { _ = try admit(terms, tx) }
    }

    mutating func beginCall(_ entry: JournalEntry, _ request: CallRequest, of state: TaskState, _ tx: inout Transaction)
        throws(NodeError) -> Name
    {
        let (id, terms, workflow) = try child(forCall: entry, request, after: 0, of: state, tx)
        guard !tx.documents.exists(DocumentKind.execution.name(id)) else {
            try resume(child: id, of: state.record, by: terms.definer, &tx)
            return id
        }
        // A new child would repeat the completed steps of the deleted one. The call fails with `deleted` instead.
        guard !state.record.line.resetChildren.contains(id) else { return id }
        try begin(id, terms, &tx)
        try Self.requestKey(for: id, terms, workflow, &tx)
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
    private mutating func inheritedTerms(from state: TaskState, agent: Author, _ tx: borrowing Transaction)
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
        let execution = try execution(id, for: .node, tx)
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
    private mutating func resume(child id: Name, of caller: TaskRecord, by author: Author, _ tx: inout Transaction)
        throws(NodeError)
    {
        index.isUnneeded[id] = nil
        documents.recheck(id)
        guard caller.line.resetChildren.contains(id) else { return }
        // A child that cannot be retried gives the call its failure again.
        do throws(NodeError) { try retry(child: id, by: author, forced: caller.forcedRetry, &tx) } catch {
            if error.status != 409 { throw error }
        }
    }

    private func checkMayStart(call terms: ExecutionTerms, after earlier: Int, _ tx: borrowing Transaction)
        throws(NodeError)
    {
        guard terms.depth <= Self.maximumDepth else {
            throw NodeError(
                .tooLarge,
                "the limit of \(Self.maximumDepth) levels of nested executions is reached; "
                    + "use fewer levels (a called workflow takes two)")
        }
        try checkCapacity(forCalls: earlier + 1, of: terms.account, tx)
        guard let key = terms.concurrencyKey else { return }
        var next = ExecutionIndex.ParentLink(terms)
        for _ in 0..<terms.depth {
            guard let link = next, link.call?.isDetached != true else { return }
            guard Permits.key(of: link.call?.postedTask.map { .task($0) } ?? .execution(link.id), tx) != key else {
                throw .invalid(
                    field: "concurrency_key",
                    "the caller runs under \(key.shown), so the call would wait forever; leave the key out")
            }
            next = index.all[link.id]?.parent
        }
    }

    /// Includes deleted children, so that nothing waits for them forever. An orphan that is needed again will continue.
    func endedChildren(among children: [Name], _ tx: borrowing Transaction) -> Set<Name> {
        let (all, isUnneeded) = (index.all, index.isUnneeded)
        let ended = children.filter { child in
            guard let entry = all[child] else { return !tx.documents.exists(DocumentKind.execution.name(child)) }
            return entry.status.isFinal && !(entry.isOrphan && entry.status != .completed && isUnneeded[child] == false)
        }
        return Set(ended)
    }

    /// Whether a step of these children or of their descendants waits for an agent. It may read only some of many.
    mutating func awaitsAgent(below children: [Name], _ tx: borrowing Transaction) -> Bool {
        let slice = tx.meter.slice(steps: Meter.stepsPerPage)
        let family = children.flatMap { index.family(of: $0) { $0.call?.isDetached != true } }
        for id in family.sorted() where index.all[id]?.status.isFinal == false && !tx.meter.isOver(slice) {
            guard let execution = try? find(id, for: .node, tx) else { continue }
            let parts = execution.openParts.values.filter { execution.work($0).isTask }
            if parts.contains(where: { execution.task($0.name)?.awaitsAgent ?? true }) { return true }
        }
        return false
    }

    /// The entry that ends a call; nil while its child runs.
    ///
    /// The journal keeps this copy, because a merge can change the child's result after the function has acted on it.
    mutating func outcome(ofCall call: JournalEntry, of state: TaskState, _ tx: borrowing Transaction) throws(NodeError)
        -> JournalEntry?
    {
        var outcome = JournalEntry(call.name, .call, .failed)
        outcome.child = call.child
        guard let id = call.child, tx.documents.exists(DocumentKind.execution.name(id)) else {
            outcome.error = WorkFailure(
                .deleted, "its execution was deleted before its outcome was read", step: call.name)
            return outcome
        }
        guard endedChildren(among: [id], tx).contains(id) else { return nil }
        let child = try execution(id, for: .node, tx)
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
            guard outcome.encoded().count > Self.maximumValueBytes else { return outcome }
            return outcome.ending(as: .failed, Self.oversizedOutput)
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
    fileprivate var hasFinishedAnyway: Bool {
        steps.allSatisfy { $0.status == .completed } && workflow.steps.allSatisfy { $0.undo == nil }
    }

    /// Its failure, with the step or operation inside the called workflow or function, if there is one.
    fileprivate var failureForCaller: WorkFailure {
        var found = failure ?? WorkFailure(.failed, error ?? "failed")
        if let part = steps.firstIndex(where: { $0.status == .failed }).map({ workflow.steps[$0].id }) {
            found.step = (task(part)?.failure?.failure ?? decision(part)?.failure)?.step
        }
        return found
    }
}
