import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

/// Offers the parts that agents do as tasks, under the id `<execution>:<part>`. `Tasks` finds their workers, and decides
/// about claims, leases and retries.
enum Steps {
    /// How long an agent may still report a result after a cancellation, before the undo begins.
    private static let cancelMs: UInt64 = 10_000

    /// The execution that a task's id names, and the rest of the id; nil for a posted task.
    static func execution(ofStep task: Name, _ executions: inout Executions, _ tx: borrowing Transaction)
        throws(NodeError) -> (
            Execution, part: String
        )?
    {
        guard let (id, part) = task.executionAndPart, !tx.cluster.isQuarantined(.execution, id) else { return nil }
        do throws(NodeError) { return (try executions.execution(id, for: .node, tx), part) } catch {
            switch error.category {
            case .absent: return nil
            case .notReady, .other: throw error
            }
        }
    }

    /// The part that a task's id names; nil unless an agent does it and the execution has reached it.
    private static func find(step task: Name, _ executions: inout Executions, _ tx: borrowing Transaction)
        throws(NodeError) -> (
            Execution, Execution.Part
        )?
    {
        guard let (execution, name) = try execution(ofStep: task, &executions, tx) else { return nil }
        if let part = execution.openParts[name] { return execution.work(part).isTask ? (execution, part) : nil }
        guard let part = execution.part(name), execution.work(part).isTask,
            execution.task(name) != nil
                || !part.isUndo && execution.steps[part.step].hasBegun && execution.result(name) == nil
        else { return nil }
        return (execution, execution.named(part, Fuel()))
    }

    /// Nil unless the caller has started or defined the execution of a step.
    static func callersRole(in task: Name, _ executions: inout Executions, _ tx: borrowing Transaction)
        throws(NodeError) -> WorkRole?
    {
        guard let (execution, _) = try execution(ofStep: task, &executions, tx) else { return nil }
        if execution.terms.definer.isSame(as: tx.caller) { return .definer }
        return execution.terms.author.isSame(as: tx.caller) ? .starter : nil
    }

    /// Nil until the execution has reached the step.
    static func state(ofStep task: Name, _ executions: inout Executions, _ tx: borrowing Transaction) throws(NodeError)
        -> TaskState?
    {
        guard let (execution, part) = try find(step: task, &executions, tx) else { return nil }
        let record = execution.task(part.name) ?? TaskRecord()
        return TaskState(
            Steps.terms(of: part, as: task, execution, tx), created: execution.created, atMs: execution.createdMs,
            record,
            offer: offer(part, record, execution, &executions, tx),
            incarnation: execution.incarnation)
    }

    /// Nil unless an agent was given this token for work that a merge has made void. The step need not be offered now.
    static func voidClaim(
        of task: Name, _ agent: Name, _ token: FencingToken, _ executions: inout Executions, _ tx: borrowing Transaction
    )
        throws(NodeError)
        -> VoidClaim?
    {
        guard let (execution, name) = try execution(ofStep: task, &executions, tx) else { return nil }
        guard !execution.voidBases(of: name, agent, token).isEmpty else { return nil }
        var claim = VoidClaim()
        for basis in execution.undoableBases(of: name, agent, token) {
            guard let record = execution.tasks[name]?.records[basis] else { continue }
            let address = TaskAddress(.execution, execution.id, prefix: ExecutionField.taskPrefix(name, basis))
            claim.undoable.append((address: address, record: record))
        }
        return claim
    }

    private static func offer(
        _ part: Execution.Part, _ record: TaskRecord, _ execution: Execution, _ executions: inout Executions,
        _ tx: borrowing Transaction
    ) -> Offer {
        let (step, basis) = (execution.workflow.steps[part.step], execution.basis(part))
        var offer = Offer(
            TaskAddress(.execution, execution.id, prefix: ExecutionField.taskPrefix(part.name, basis)),
            execution: execution.shownID, workflow: execution.terms.workflow, step: step.id)
        offer.index = part.index.map { part.isUndo ? (execution.steps[part.step].items?.count ?? 0) - 1 - $0 : $0 } ?? 0
        offer.demand = demand(for: part, execution, &executions, tx)
        (offer.starter, offer.owners) = (execution.terms.starter, execution.terms.owners)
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
        offer.isKeyed = executions.runsUnderKey(execution, tx)
        offer.starters = execution.terms.starters
        offer.isWithoutUsage = !execution.hasUsage
        offer.isForPostedTask = execution.terms.isForPostedTask
        guard execution.openParts[part.name] != nil else { return offer }
        guard let mandate = try? executions.mandate(of: execution.terms, tx) else {
            // The coordinator is about to fail the execution.
            offer.demand = .blocked
            return offer
        }
        offer.modelDenials = mandate.modelDenials
        offer.restrictions = mandate.narrowed(to: part, execution).restrictions
        offer.refusal = mandate.refusal(of: part, execution, tx)
        return offer
    }

    private static func demand(
        for part: Execution.Part, _ execution: Execution, _ executions: inout Executions, _ tx: borrowing Transaction
    )
        -> Offer.Demand
    {
        guard execution.openParts[part.name] != nil else { return execution.isPending(part) ? .paused : .withdrawn }
        if part.isDraining, execution.cancellation(of: part) == nil {
            return execution.reversal?.cancelledMs.map { .cancelled(untilMs: $0 + Self.cancelMs) } ?? .draining
        }
        if execution.awaitsKey(tx) { return .paused }
        if awaitsAncestors(execution, &executions, tx) { return .blocked }
        return execution.isPausedOnRequest ? .paused : .wanted
    }

    /// Whether the coordinators have yet to pass a change down from an ancestor. No step starts below a cancellation, and
    /// no undo below a cancellation that a merge has overruled, because an undo cannot be taken back. Nor does a step
    /// start in or below a scheduled run that may be outdated.
    private static func awaitsAncestors(
        _ execution: Execution, _ executions: inout Executions, _ tx: borrowing Transaction
    ) -> Bool {
        guard execution.parent != nil else { return !OutdatedRuns.mayHandOutSteps(of: execution, &executions, tx) }
        var (current, isBelowOrphan) = (execution, false)
        for _ in 0..<Executions.maximumDepth {
            guard let link = current.parent else { break }
            // A posted task has no ancestors, and a detached call does not depend on those of its caller.
            if link.execution == nil || link.call?.isDetached == true {
                return !isBelowOrphan && !current.isOrphan && executions.index.isUnneeded[current.id] == true
            }
            let parent: Execution?
            do throws(NodeError) { parent = try executions.find(link.id, for: .node, tx) } catch { return true }
            guard let parent else { break }
            switch (isOrphan: current.isOrphan, isNeeded: parent.needs(current.id, link)) {
            case (isOrphan: false, isNeeded: true): break
            case (isOrphan: false, isNeeded: false): if !isBelowOrphan { return true }
            case (isOrphan: true, isNeeded: true): return current.isCancelled && link.call == nil
            case (isOrphan: true, isNeeded: false): isBelowOrphan = true
            }
            current = parent
        }
        return !isBelowOrphan && !OutdatedRuns.mayHandOutSteps(of: current, &executions, tx)
    }

    /// An error fails the task.
    static func input(ofStep task: Name, _ executions: inout Executions, _ tx: borrowing Transaction) throws(NodeError)
        -> TaskInput
    {
        guard let (execution, part) = try find(step: task, &executions, tx) else { return TaskInput() }
        return try Steps.taskInput(of: part, tx.meter, execution)
    }

    /// Accounts for values that an agent is about to add to a step, or refuses them with 413 or 507.
    static func reserve(
        _ changes: [DocumentMap.Change], for task: Name, _ executions: inout Executions, _ tx: borrowing Transaction
    )
        throws(NodeError)
    {
        guard let (execution, _) = try execution(ofStep: task, &executions, tx) else { return }
        for case .set(let field, let value) in changes {
            try executions.reserve(value, field, of: execution, tx)
        }
    }

    /// Like `reserve(_:for:_:)`, for a commit of a journal. Even a small one may be refused.
    static func reserve(
        commitOf bytes: Int, for task: Name, _ executions: inout Executions, _ tx: borrowing Transaction
    ) throws(NodeError) {
        guard let (execution, _) = try execution(ofStep: task, &executions, tx) else { return }
        let account = execution.terms.account
        try execution.checkCapacity(for: [], added: 2 * bytes / Meter.bytesPerStep)
        if let error = executions.refusal(toGrow: execution.id, of: account, tx) { throw error }
        executions.index.reserve(bytes, for: execution.id, of: account)
    }

    /// Call it together with the write of the decision. The claim of a dispatched step sends its request, and an error
    /// then fails the task.
    static func announce(_ event: TaskEvent, of task: Name, _ executions: inout Executions, _ tx: inout Transaction)
        throws(NodeError)
    {
        guard let (execution, part) = try find(step: task, &executions, tx) else { return }
        switch event.kind {
        case .claimed:
            guard case .request(let type, _) = execution.work(part) else { return }
            let author = try executions.mandate(of: execution.terms, tx).narrowed(to: part, execution).actor
            try Steps.request(part, type, attempt: event.attempt ?? 1, as: author, execution, &tx)
        case .completed, .failed:
            Executions.announce(part.name, by: event.agent ?? "", error: event.reason, execution, &tx)
        case .paused: ResumeCommand.announcePause(of: part, by: event, execution, &executions, &tx)
        case .reopened, .expired, .cancelled, .rated, .revoked: break
        }
    }

    /// Nil if the agent of a dispatched step has not responded yet.
    static func response(
        to task: Name, attempt: TaskAttempt, _ waits: inout Waits, _ executions: inout Executions,
        _ tx: borrowing Transaction
    ) -> DispatchResponse? {
        guard let (execution, part) = try? find(step: task, &executions, tx),
            let mandate = try? executions.mandate(of: execution.terms, tx)
        else { return nil }
        var events = EventFinder(forResponsesTo: execution)
        let asked = execution.correlation(part, attempt: attempt.number, namesBasis: attempt.namesBasis)
        let event = events.first(
            on: Executions.answerTopic, correlation: asked, from: part.target, mandate.narrowed(to: part, execution),
            &waits.archivedWaits, HeldEvents(), tx)?.event
        guard let data = event?["data"] else { return nil }
        let hasFailed = data["status"]?.string == "failed" || data["success"] == .bool(false)
        return hasFailed ? .failure(data["error"]?.plain ?? "failed") : .result(data["result"] ?? data)
    }

    /// A step's timeout and retries are its own, or else those of the agent that it names.
    static func terms(of part: Execution.Part, as task: Name, _ execution: Execution, _ tx: borrowing Transaction)
        -> TaskTerms
    {
        let (step, prompt) = (execution.workflow.steps[part.step], part.target.flatMap { Prompt(of: $0, tx) })
        var (settings, retry) = (step.settings, step.retry ?? Step.Retry())
        if step.retry == nil, let retries = prompt?.retries { retry.attempts = min(retries, 999) + 1 }
        if settings.priority == 0 { settings.priority = execution.terms.priority }
        let agentTimeoutMs = prompt?.timeoutMs.map { UInt64(min(max($0, 1), AttemptSettings.longestMs)) }
        settings.hasDefaultTimeout = settings.timeoutMs == nil && agentTimeoutMs == nil
        settings.timeoutMs = settings.timeoutMs ?? agentTimeoutMs ?? Step.defaultTimeoutMs
        var offered = TaskTerms(
            id: task, createdBy: execution.terms.by.isEmpty ? execution.terms.author.name : execution.terms.by,
            description: (part.isUndo ? nil : step.description) ?? part.name, settings, attempts: retry.attempts,
            pausesMs: retry.delaysMs)
        offered.reservedFor = part.target.map { [$0] } ?? []
        if case .capability(let skill) = execution.work(part) { offered.skills = [skill] }
        return offered
    }

    static func taskInput(of part: Execution.Part, _ meter: Meter, _ execution: Execution) throws(NodeError)
        -> TaskInput
    {
        var input = TaskInput()
        if !part.isUndo, let context = execution.workflow.steps[part.step].context {
            input = try TaskInput(json: execution.render(context, for: part, meter))
        }
        input.conversation = input.conversation ?? execution.terms.conversation
        input.value = try execution.input(part, meter)
        input.trace = execution.trace(of: part)
        return input
    }

    /// Publishes a request event for an agent. Only an operator's events have the workflow's name as their source.
    static func request(
        _ part: Execution.Part, _ type: String, attempt: Int, as author: Caller, _ execution: Execution,
        _ tx: inout Transaction
    )
        throws(NodeError)
    {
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
            "topic": .name(Executions.requestTopic), "type": .string(type), "source": .name(source),
            "correlation_id": .name(asked), "response_event": .string("\(type).done"),
            "response_topic": .name(Executions.answerTopic), "tenant_id": .string(Steps.defaultTenant),
            "user_id": .name(execution.terms.by.isEmpty ? execution.terms.workflow : execution.terms.by),
            "data": JSONValue.object(data).overwritten(by: reserved),
        ]
        let readers = part.target.map {
            EventReaders(execution.terms.owners + (author.isOperator ? [$0] : [$0, source])).json
        }
        // Adapters keep the step from other tenants by `addressed_to`, which no input can set.
        let text = event.overwritten(by: .members(["addressed_to": target, "readers": readers])).encoded()
        try tx.chargingBlobs(to: execution.terms.owner) { tx in
            try tx.acting(as: author) { _ = try $0.posting.accept(text.span.bytes) }
        }
    }

    /// Agents expect a tenant in request events. The nil UUID means none.
    static let defaultTenant = "00000000-0000-0000-0000-000000000000"
}

/// A caller who is both counts as the definer.
enum WorkRole: Sendable { case starter, definer }

/// An agent's response to a request event.
enum DispatchResponse: Sendable {
    case result(JSONValue)
    case failure(String)
}
