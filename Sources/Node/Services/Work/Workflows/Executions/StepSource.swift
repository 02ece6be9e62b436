import Access
import CRDT
import Engine
import JSON
import ServiceKit
import Spending
import Tasks

/// Offers the parts that agents do as tasks, under the id `<execution>:<part>`.
struct StepSource: WorkSource {
    /// How long an agent may still report a result after a cancellation, before the undo begins.
    private static let cancelMs: UInt64 = 10_000
    /// Agents expect a tenant in request events. The nil UUID means none.
    private static let defaultTenant = "00000000-0000-0000-0000-000000000000"

    let workflows: ServiceDirectory.Entry<Workflows>

    /// The execution that a task's id names, and the rest of the id.
    private func execution(of task: Name, _ tx: borrowing Transaction) throws(NodeError) -> (Execution, part: String)? {
        guard let (id, part) = task.executionAndPart, !tx.cluster.isQuarantined(.execution, id) else { return nil }
        do throws(NodeError) { return (try workflows.service.execution(id, for: .node, tx), part) } catch {
            switch error.category {
            case .absent: return nil
            case .notReady, .other: throw error
            }
        }
    }

    /// The part that a task's id names; nil unless an agent does it and the execution has reached it.
    private func find(_ task: Name, _ tx: borrowing Transaction) throws(NodeError) -> (Execution, Execution.Part)? {
        guard let (execution, name) = try execution(of: task, tx) else { return nil }
        if let part = execution.openParts[name] { return execution.work(part).isTask ? (execution, part) : nil }
        guard let part = execution.part(name), execution.work(part).isTask,
            execution.task(name) != nil
                || !part.isUndo && execution.steps[part.step].hasBegun && execution.result(name) == nil
        else { return nil }
        return (execution, execution.named(part, Fuel()))
    }

    func owner(of task: Name, _ tx: borrowing Transaction) throws(NodeError)
        -> (document: String, subject: Name, incarnation: WorkIncarnation?)?
    {
        try execution(of: task, tx).map { execution, _ in
            (DocumentKind.execution.name(execution.id), execution.terms.workflow, execution.incarnation)
        }
    }

    func hasSubject(_ name: Name, _ tx: borrowing Transaction) -> Bool {
        name == Workflows.unnamed || tx.documents.exists(DocumentKind.workflow.name(name))
    }

    func callersRole(in task: Name, _ tx: borrowing Transaction) throws(NodeError) -> WorkRole? {
        guard let (execution, _) = try execution(of: task, tx) else { return nil }
        if execution.terms.definer.isSame(as: tx.caller) { return .definer }
        return execution.terms.author.isSame(as: tx.caller) ? .starter : nil
    }

    func state(of task: Name, _ tx: borrowing Transaction) throws(NodeError) -> TaskState? {
        guard let (execution, part) = try find(task, tx) else { return nil }
        let record = execution.task(part.name) ?? TaskRecord()
        return TaskState(
            terms(task, part, execution, tx), created: execution.created, atMs: execution.createdMs, record,
            offer: offer(part, record, execution, tx),
            incarnation: execution.incarnation)
    }

    func voidClaim(of task: Name, _ agent: Name, _ token: FencingToken, _ tx: borrowing Transaction) throws(NodeError)
        -> VoidClaim?
    {
        guard let (execution, name) = try execution(of: task, tx) else { return nil }
        guard !execution.voidBases(of: name, agent, token).isEmpty else { return nil }
        var claim = VoidClaim()
        for basis in execution.undoableBases(of: name, agent, token) {
            guard let record = execution.tasks[name]?.records[basis] else { continue }
            let address = TaskAddress(.execution, execution.id, prefix: ExecutionField.taskPrefix(name, basis))
            claim.undoable.append((address: address, record: record))
        }
        return claim
    }

    /// A step's timeout and retries are its own, or else those of the agent that it names.
    private func terms(_ task: Name, _ part: Execution.Part, _ execution: Execution, _ tx: borrowing Transaction)
        -> TaskTerms
    {
        let (step, prompt) = (execution.workflow.steps[part.step], part.target.flatMap { Prompt(of: $0, tx) })
        var (settings, retry) = (step.settings, step.retry ?? Step.Retry())
        if step.retry == nil, let retries = prompt?.retries { retry.attempts = min(retries, 999) + 1 }
        if settings.priority == 0 { settings.priority = execution.terms.priority }
        let agentTimeoutMs = prompt?.timeoutMs.map { UInt64(min(max($0, 1), AttemptSettings.longestMs)) }
        settings.hasDefaultTimeout = settings.timeoutMs == nil && agentTimeoutMs == nil
        settings.timeoutMs = settings.timeoutMs ?? agentTimeoutMs ?? Step.defaultTimeoutMs
        var terms = TaskTerms(
            id: task, createdBy: execution.terms.by.isEmpty ? execution.terms.author.name : execution.terms.by,
            description: (part.isUndo ? nil : step.description) ?? part.name, settings, attempts: retry.attempts,
            pausesMs: retry.delaysMs)
        terms.reservedFor = part.target.map { [$0] } ?? []
        if case .capability(let skill) = execution.work(part) { terms.skills = [skill] }
        return terms
    }

    private func offer(
        _ part: Execution.Part, _ record: TaskRecord, _ execution: Execution, _ tx: borrowing Transaction
    ) -> Offer {
        let (step, basis) = (execution.workflow.steps[part.step], execution.basis(part))
        var offer = Offer(
            TaskAddress(.execution, execution.id, prefix: ExecutionField.taskPrefix(part.name, basis)),
            execution: execution.shownID, workflow: execution.terms.workflow, step: step.id)
        offer.index = part.index.map { part.isUndo ? (execution.steps[part.step].items?.count ?? 0) - 1 - $0 : $0 } ?? 0
        offer.demand = demand(for: part, execution, tx)
        if part.isDraining { offer.cancellation = execution.cancellation(of: part) }
        // An agent that cleans up is not interrupted by the cancellation.
        let interruptedMs = record.cancellation == nil ? execution.reversal?.cancelledMs : nil
        offer.endedMs = interruptedMs ?? execution.end?.atMs
        if case .request = execution.work(part) { offer.isDispatched = true }
        // A late result of a step with an undo reopens a failed execution, in order to undo it.
        offer.acceptsLateResult = !part.isUndo && step.undo != nil
        offer.acceptsResult =
            execution.end.map { offer.acceptsLateResult && $0.status != .completed && !$0.isAbort } ?? true
        let records = execution.tasks[part.name]?.records ?? [:]
        for other in records.keys where other != basis {
            guard let record = records[other] else { continue }
            offer.lastVoidToken = (record.claims.map(\.token) + [offer.lastVoidToken].compactMap { $0 }).max()
            offer.voidAttempts += record.attempts
        }
        if !execution.messages.isEmpty { offer.inbox = execution.inbox(of: part.name) }
        (offer.round, offer.forcedRetry) = (execution.round(ofPart: part.name), execution.rounds.forced)
        offer.isKeyed = workflows.service.runsUnderKey(execution, tx)
        offer.starters = execution.terms.starters
        offer.isWithoutUsage = !execution.hasUsage
        offer.isForPostedTask = execution.terms.isForPostedTask
        guard execution.openParts[part.name] != nil else { return offer }
        guard let mandate = try? workflows.service.mandate(of: execution.terms, tx) else {
            // The coordinator is about to fail the execution.
            offer.demand = .blocked
            return offer
        }
        offer.modelDenials = mandate.modelDenials
        offer.restrictions = mandate.narrowed(to: part, execution).restrictions
        offer.refusal = mandate.refusal(of: part, execution, tx)
        return offer
    }

    private func demand(for part: Execution.Part, _ execution: Execution, _ tx: borrowing Transaction) -> Offer.Demand {
        guard execution.openParts[part.name] != nil else { return execution.isPending(part) ? .paused : .withdrawn }
        if part.isDraining, execution.cancellation(of: part) == nil {
            return execution.reversal?.cancelledMs.map { .cancelled(untilMs: $0 + Self.cancelMs) } ?? .draining
        }
        if execution.awaitsKey(tx) { return .paused }
        if awaitsAncestors(execution, tx) { return .blocked }
        return execution.isPausedOnRequest ? .paused : .wanted
    }

    /// Whether the coordinators have yet to pass a change down from an ancestor. No step starts below a cancellation, and
    /// no undo below a cancellation that a merge has overruled, because an undo cannot be taken back. Nor does a step
    /// start in or below a scheduled run that may be outdated.
    private func awaitsAncestors(_ execution: Execution, _ tx: borrowing Transaction) -> Bool {
        guard execution.parent != nil else { return !workflows.service.mayHandOutSteps(of: execution, tx) }
        var (current, isBelowOrphan) = (execution, false)
        for _ in 0..<Workflows.maximumDepth {
            guard let link = current.parent else { break }
            // A posted task cannot be read here, and a detached call does not depend on its caller's ancestors.
            if link.execution == nil || link.call?.isDetached == true {
                return !isBelowOrphan && !current.isOrphan && workflows.service.index.isUnneeded[current.id] == true
            }
            let parent: Execution?
            do throws(NodeError) { parent = try workflows.service.find(link.id, for: .node, tx) } catch { return true }
            guard let parent else { break }
            switch (isOrphan: current.isOrphan, isNeeded: parent.needs(current.id, link)) {
            case (isOrphan: false, isNeeded: true): break
            case (isOrphan: false, isNeeded: false): if !isBelowOrphan { return true }
            case (isOrphan: true, isNeeded: true): return current.isCancelled && link.call == nil
            case (isOrphan: true, isNeeded: false): isBelowOrphan = true
            }
            current = parent
        }
        return !isBelowOrphan && !workflows.service.mayHandOutSteps(of: current, tx)
    }

    func input(of task: Name, _ tx: borrowing Transaction) throws(NodeError) -> TaskInput {
        guard let (execution, part) = try find(task, tx) else { return TaskInput() }
        var input = TaskInput()
        if !part.isUndo, let context = execution.workflow.steps[part.step].context {
            input = try TaskInput(json: execution.render(context, for: part, tx.meter))
        }
        input.conversation = input.conversation ?? execution.terms.conversation
        input.value = try execution.input(part, tx.meter)
        input.trace = execution.trace(of: part)
        return input
    }

    func accept(_ message: NewMessage, _ tx: inout Transaction) throws -> Response<NewMessage.Receipt> {
        guard let (id, part) = message.recipient.executionAndPart else {
            throw Workflows.unknown(execution: message.recipient)
        }
        return try workflows.service.accept(message, forStep: part, of: id, &tx)
    }

    func reserve(_ changes: [DocumentMap.Change], for task: Name, _ tx: borrowing Transaction) throws(NodeError) {
        guard let (execution, _) = try execution(of: task, tx) else { return }
        for case .set(let field, let value) in changes {
            try workflows.service.reserve(value, field, of: execution, tx)
        }
    }

    func reserve(commitOf bytes: Int, for task: Name, _ tx: borrowing Transaction) throws(NodeError) {
        guard let (execution, _) = try execution(of: task, tx) else { return }
        let account = execution.terms.account
        try execution.checkCapacity(for: [], added: 2 * bytes / Meter.bytesPerStep)
        if let error = workflows.service.refusal(toGrow: execution.id, of: account, tx) { throw error }
        workflows.service.index.reserve(bytes, for: execution.id, of: account)
    }

    func announce(_ event: TaskEvent, of task: Name, _ tx: inout Transaction) throws(NodeError) {
        guard let (execution, part) = try find(task, tx) else { return }
        switch event.kind {
        case .claimed:
            guard case .request(let type, _) = execution.work(part) else { return }
            let author = try workflows.service.mandate(of: execution.terms, tx).narrowed(to: part, execution).actor
            try request(part, type, event.attempt ?? 1, execution, as: author, &tx)
        case .completed, .failed:
            Workflows.announce(part.name, by: event.agent ?? "", error: event.reason, execution, &tx)
        case .paused: workflows.service.announcePause(of: part, by: event, execution, &tx)
        case .reopened, .expired, .cancelled, .rated, .revoked: break
        }
    }

    func response(to task: Name, attempt: TaskAttempt, _ tx: borrowing Transaction) -> DispatchResponse? {
        guard let (execution, part) = try? find(task, tx),
            let mandate = try? workflows.service.mandate(of: execution.terms, tx)
        else { return nil }
        var events = EventFinder(forResponsesTo: execution)
        let asked = execution.correlation(part, attempt: attempt.number, namesBasis: attempt.namesBasis)
        let event = events.first(
            on: Workflows.answerTopic, correlation: asked, from: part.target, mandate.narrowed(to: part, execution),
            &workflows.service.archivedWaits, HeldEvents(), tx)?.event
        guard let data = event?["data"] else { return nil }
        let hasFailed = data["status"]?.string == "failed" || data["success"] == .bool(false)
        return hasFailed ? .failure(data["error"]?.plain ?? "failed") : .result(data["result"] ?? data)
    }

    func author(_ tx: borrowing Transaction) -> JSONValue { Author(tx.caller, tx).json }

    func checkCall(
        _ entry: JournalEntry, _ request: CallRequest, after earlier: Int, of state: TaskState,
        _ tx: borrowing Transaction
    ) throws(NodeError) {
        try workflows.service.checkCall(entry, request, after: earlier, of: state, tx)
    }

    func beginCall(_ entry: JournalEntry, _ request: CallRequest, of state: TaskState, _ tx: inout Transaction)
        throws(NodeError) -> Name
    { try workflows.service.beginCall(entry, request, of: state, &tx) }

    func endedChildren(among children: [Name], _ tx: borrowing Transaction) -> Set<Name> {
        workflows.service.endedChildren(among: children, tx)
    }

    func awaitsAgent(below children: [Name], _ tx: borrowing Transaction) -> Bool {
        let slice = tx.meter.slice(steps: Meter.stepsPerPage)
        let family = children.flatMap { workflows.service.index.family(of: $0) { $0.call?.isDetached != true } }
        for id in family.sorted()
        where workflows.service.index.all[id]?.status.isFinal == false && !tx.meter.isOver(slice) {
            guard let execution = try? workflows.service.find(id, for: .node, tx) else { continue }
            let parts = execution.openParts.values.filter { execution.work($0).isTask }
            if parts.contains(where: { execution.task($0.name)?.awaitsAgent ?? true }) { return true }
        }
        return false
    }

    func outcome(ofCall call: JournalEntry, of state: TaskState, _ tx: borrowing Transaction) throws(NodeError)
        -> JournalEntry?
    {
        try workflows.service.outcome(ofCall: call, of: state, tx)
    }

    func checkDescendants(toRetry state: TaskState, forced: ForcedRetry?, _ tx: borrowing Transaction) throws(NodeError)
    {
        try workflows.service.checkDescendants(toRetry: state, forced: forced, tx)
    }

    func totals(ofChild child: Name, _ tx: borrowing Transaction) -> WorkTotals {
        workflows.service.index.totals(of: workflows.service.index.family(of: child), tx.meter)
    }

    func totals(ofCallsOf task: Name, _ tx: borrowing Transaction) -> WorkTotals {
        let calls = workflows.service.index.calls[ExecutionIndex.parentKey(ofCaller: task)] ?? [:]
        let members = calls.filter { $0.value.task == task }.keys.flatMap { workflows.service.index.family(of: $0) }
        return workflows.service.index.totals(of: members, tx.meter)
    }

    func hasChildren(_ task: Name) -> Bool {
        workflows.service.index.calls[ExecutionIndex.parentKey(ofCaller: task)] != nil
    }

    func erasures(below task: Name, _ tx: borrowing Transaction) -> [WorkErasure] {
        let members = workflows.service.index.family(of: ExecutionIndex.parentKey(ofCaller: task))
        return members.sorted().compactMap { workflows.service.erasure(of: $0, tx) }
    }

    func descendantInUse(of task: Name, _ tx: borrowing Transaction) -> Name? {
        hasChildren(task) ? workflows.service.memberInUse(ofTree: ExecutionIndex.parentKey(ofCaller: task), tx) : nil
    }

    func root(of execution: Name) -> Name { workflows.service.index.root(of: execution) }

    func ancestry(of execution: Name?) -> [ExecutionReference] { workflows.service.ancestry(of: execution) }

    func keyNeed(of execution: Name, _ tx: borrowing Transaction) throws(NodeError) -> PermitNeed {
        try workflows.service.keyNeed(of: execution, tx)
    }

    func keyNeed(ofCallsOf task: Name, _ tx: borrowing Transaction) throws(NodeError) -> PermitNeed {
        hasChildren(task) ? try workflows.service.keyNeed(ofTree: ExecutionIndex.parentKey(ofCaller: task), tx) : .over
    }

    func takeChanges() -> SourceChanges {
        // This gives `Workflows` no work. Waking it would wake `Tasks` again, in every round.
        exchange(&workflows.unobserved.taskChanges, with: SourceChanges())
    }

    /// Publishes a request event for an agent. Only an operator's events have the workflow's name as their source.
    private func request(
        _ part: Execution.Part, _ type: String, _ attempt: Int, _ execution: Execution, as author: Caller,
        _ tx: inout Transaction
    ) throws(NodeError) {
        let input = try execution.input(part, tx.meter)
        var data: [(key: String, value: JSONValue)] = [("input", input)]
        if case .object(let members) = input, !input.isBlobReference { data = members }
        let namesBasis = execution.task(part.name)?.claimed?.namesBasis == true
        let asked = execution.correlation(part, attempt: attempt, namesBasis: namesBasis)
        if !data.contains(where: { $0.key == "task_name" }) { data.insert(("task_name", .string(type)), at: 0) }
        // The input may come from a caller with fewer grants. Workers choose their requests by `assigned_to`. They store
        // their context under `task_id`, and respond with it as the correlation id.
        let target = part.target.map(JSONValue.name), givenID = data.first { $0.key == "task_id" }?.value
        let reserved = JSONValue.members(["task_id": .name(asked), "input_task_id": givenID, "assigned_to": target])
        let source = author.isOperator ? execution.terms.workflow : author.agent ?? Name(author.rights.subject)
        let event: JSONValue = [
            "topic": .name(Workflows.requestTopic), "type": .string(type), "source": .name(source),
            "correlation_id": .name(asked), "response_event": .string("\(type).done"),
            "response_topic": .name(Workflows.answerTopic), "tenant_id": .string(Self.defaultTenant),
            "user_id": .name(execution.terms.by.isEmpty ? execution.terms.workflow : execution.terms.by),
            "data": JSONValue.object(data).overwritten(by: reserved),
        ]
        // Adapters keep the step from other tenants by this field, which no input can set.
        let text = event.overwritten(by: .members(["addressed_to": target])).encoded()
        try tx.chargingBlobs(to: execution.terms.owner) { tx in
            try tx.acting(as: author) { _ = try $0.posting.accept(text.span.bytes) }
        }
    }
}

extension Name {
    /// Splits the id of a task, `<execution>:<part>`.
    var executionAndPart: (execution: Name, part: String)? {
        guard let colon = text.utf8.firstIndex(of: UInt8(ascii: ":")) else { return nil }
        let (execution, part) = (text.utf8[..<colon], text.utf8[text.utf8.index(after: colon)...])
        return (Name(String(Substring(execution))), String(Substring(part)))
    }
}
