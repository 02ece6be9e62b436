import Accounts
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Units of work that one agent does at a time (docs/guides/tasks.md).
///
/// Clients post tasks, each as a document, and executions offer their steps as tasks (`Offer`). This service treats
/// both alike. The document's coordinator matches a task with a worker (`Workers`) and decides about its claims
/// (`TaskDecider`). The node to which the agent is connected sees the claim in the log, and sends the task.
package struct Tasks: Service, ~Copyable {
    package static let declarations = Declarations(
        containerKinds: [Attachments.kind],
        reportedFields: [
            .task: .except([
                TaskField.cancellation.name,
                TaskField.claims.prefix, TaskField.results.prefix, TaskField.returned.prefix, TaskField.note.name,
                TaskField.answers.prefix, MessageQueue.prefix, MessageQueue.tombstonePrefix,
                TaskField.attempts.prefix, TaskField.trace.name, TaskField.usage.prefix,
                TaskField.reward + "/", TaskField.incarnation.name, TaskField.incarnationPrefix,
                TaskField.payments.prefix, TaskField.stopping.prefix, TaskField.stopped.prefix, MovedDetails.prefix,
                TaskField.journal.prefix, TaskField.starters.name,
            ])
        ],
        reports: [
            Report(TaskEvent.topic, on: .task, .field), Report("hypha.tasks.*.output", on: .task, .field),
            Report("hypha.tasks.*.input", on: .task, .field, isOpen: true),
        ],
        limits: [
            CountLimit(
                "tasks", TaskIndex.maximum, of: [.task], remedy: "delete finished ones with DELETE /api/tasks")
        ], movingKinds: [.task])
    package static let reconcilers = [
        Reconciler<Self>(
            queue: { $1(&$0.registry.documents) }, feedsLists: true, index: { try $0.load($1, $2) },
            decide: { try $0.decide(loaded: $1, $2, &$3) }),
        permitReconciler,
        Reconciler<Self>(
            queue: { $1(&$0.attachments) }, decide: { _, key, _, tx in try Attachments.reconcile(key, &tx) }),
    ]

    var permitChecks = ReconcileQueue(.permit)
    private var attachments = ReconcileQueue(Attachments.kind)
    private var mover = DetailMover(.task)
    /// The unfinished tasks that are offered in each execution, and the execution of each.
    private(set) var offered: [Name: Set<Name>] = [:]
    private(set) var owners: [Name: Name] = [:]
    /// The offered tasks whose claims wait for a majority.
    private(set) var proposals: Set<Name> = []

    /// The latest deadline of the requests that wait for task events.
    var followedUntil: Instant?
    package var registry = TaskRegistry()
    var outputs = Outputs()
    var deliveries = Deliveries()
    var journals = Journals()
    var assigner = Assigner()

    package init() {}

    package static func configure(_ services: ServiceDirectory) {
        services[Self.self].service.registry.used = (ServiceReference(services), ServiceReference(services))
        services.wake(Self.self, after: Workflows.self)
    }

    // MARK: - Deciding

    mutating func claim(_ claim: Claim, _ tx: inout Transaction) throws(NodeError) -> Response<TaskView> {
        _ = try tx.with(Permits.self) { $0.reload($1) }
        let agent = try tx.agent(or: claim.action.agent)
        var state = try self.registry.state(of: claim.action.task, tx)
        state.applyDefaults(of: agent, tx)
        if state.needsRegisteredAgent { try tx.agents.check(agent) }
        try state.record.allowedAgents?.check(agent, for: state.id)
        var decider = TaskRegistry.decider(of: state, decides: true, &tx)
        if state.offer == nil || state.claimed?.agent != agent {
            try Market.checkSkills(of: agent, state.terms, tx)
        } else {
            try tx.agents.checkMayWork(for: state.terms.skills)
        }
        if state.isAvailable, let offer = state.offer {
            guard !offer.isDispatched, offer.refusal == nil, state.need(tx).fits(agent, tx) else {
                throw .forbidden("the execution of task \(state.id.shown) may not assign it to \(agent.shown)")
            }
            _ = try registry.hasValidInput(&decider, &tx)
        }
        try decider.checkDeadline()
        guard try TaskPermits.admitClaim(of: agent, decider, &tx) else { return .proposed(TaskPermits.awaitsPermit) }
        let stamp = try registry.apply(.claim(agent, leaseMs: claim.leaseMs), to: &decider, &tx)
        return state.terms.strict ? .proposed(stamp: stamp) : .ok(try registry.view(of: state.id, tx), stamp: stamp)
    }

    /// The response to a strict claim; nil until the coordinator has confirmed it.
    mutating func confirmed(_ claim: Claim, _ tx: borrowing Transaction) throws(NodeError) -> Response<TaskView>? {
        let (state, agent) = (try registry.state(of: claim.action.task, tx), try tx.agent(or: claim.action.agent))
        guard let claimed = state.active, claimed.agent == agent else {
            throw .conflict(
                "the claim of \(agent.shown) ended before it was confirmed, and task \(state.id.shown) is "
                    + "\(state.status.rawValue) now; claim it again, or another one")
        }
        return claimed.isProposal ? nil : .ok(registry.view(of: state, tx))
    }

    mutating func cancel(_ task: Name, isForced: Bool, _ tx: inout Transaction) throws(NodeError) -> Response<TaskView>
    {
        let state = try registry.state(of: task, tx)
        if state.offer == nil || tx.caller.isOperator {
            try TaskRetries.checkIsPoster(tx.caller.participant, of: state.terms, to: "cancel")
        } else if try Steps.callersRole(in: task, &registry.workflows.executions, tx) != .definer,
            !tx.may(.manage, .task, state.subject)
        {
            // A starter could otherwise skip a check or an undo.
            throw .forbidden(
                "only the definer of workflow \(state.subject.shown) may cancel a single step; cancel its execution, "
                    + "or ask an operator for the grant `manage task \(state.subject.shown)`")
        }
        let by = tx.caller.agent ?? Name(tx.settings.name)
        let author = (tx.call.attachment as? JSONValue)?["author"] ?? .object([])
        return try registry.respond(deciding: .cancel(by: by, forcedBy: isForced ? .some(author) : .none), state, &tx)
    }

    mutating func rate(_ rating: Rate, _ tx: inout Transaction) throws(NodeError) -> Response<TaskView> {
        let (agent, state) = (try rating.action.sender(tx), try registry.state(of: rating.action.task, tx))
        // The agent that did the work may rate the poster.
        if agent == nil || agent != state.result?.agent {
            try TaskRetries.checkIsPoster(agent ?? tx.caller.participant, of: state.terms, to: "rate")
        }
        return try registry.respond(
            deciding: .rate(rating.value, by: agent ?? Name(tx.settings.name), note: rating.note), state, &tx)
    }

    // MARK: - Following the log

    package var followedEvents: EventKinds { followedUntil == nil && !deliveries.hasClaims ? [] : .bus }

    package static let interests = Interests(
        documents: [.agent, .capability, .reputation, .task, .permit, .prompt, .restore] + Attachments.workKinds,
        occurrences: [.sessions, .requests, .history, .blobs])

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        if let key = Attachments.key(affectedBy: change, tx) { attachments.recheck(key) }
        switch change {
        case .document(.agent, let agent):
            // Only a retirement and a limit concern the tasks that an agent has.
            let hasLimit = tx.agents.clusterConcurrency(of: agent) != nil
            if hasLimit || !tx.agents.exists(agent) {
                for task in registry.board.claims.tasks(of: agent) { registry.documents.recheck(task) }
            }
            if hasLimit { for task in registry.board.workers.tasks(of: agent) { registry.documents.recheck(task) } }
            registry.board.workers.noteChange(of: agent, tx)
        case .document(.capability, _):
            for agent in registry.board.workers.agents { registry.board.workers.noteChange(of: agent, tx) }
        case .document(.reputation, let agent): registry.board.workers.noteReputation(of: agent, tx)
        case .document(.task, let key): if !tx.exists(.task, key) { registry.board.posted.remove(key) }
        case .document(.permit, let id):
            if case .task(let task) = Permit.Work(permit: id) { registry.documents.recheck(task) }
            registry.board.workers.noteSlotsChanged()
        case .document(.prompt, _), .document(.restore, _): registry.documents.recheckLive()
        case .everything:
            registry.board.forgetPostedTasks()
            for agent in registry.board.workers.agents { registry.board.workers.noteChange(of: agent, tx) }
        case .event(let event):
            let topic = tx.events.read(at: event.position, for: .node) { json in
                let address = json.extracting(event.view.address)
                let isAboutTask =
                    address.byteCount > Self.topicBytes.count
                    && address.extracting(0..<Self.topicBytes.count).isEqual(to: Self.topicBytes)
                return isAboutTask ? JSONText.text(canonical: address) : nil
            }
            guard let topic, topic.hasSuffix(".input") else { break }
            deliveries.noteInput(at: event.position)
            // The core wakes the requests that wait for events with a correlation id.
            if event.view.correlation.isEmpty { tx.wake(TaskFeed.key(topic: topic)) }
        case .document: break
        }
    }

    private static let topicBytes = Array(TaskEvent.topic.utf8)

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        mover.note(occurrence)
        switch occurrence {
        // A link may show that a peer has restarted, and has lost its agents.
        case .opened, .closed, .consumersChanged, .linked: registry.board.workers.notePresenceChanged()
        case .membersChanged:
            registry.board.workers.notePresenceChanged()
            assigner.noteMembersChanged(registry, tx)
        case .stored(_, let key): for task in proposals where owners[task] == key { registry.documents.recheck(task) }
        case .creationStored(.execution, let key): for task in offered[key] ?? [] { registry.documents.recheck(task) }
        default: deliveries.notice(occurrence, &registry, &tx)
        }
    }

    package static let background: [BackgroundWork<Self>] = [
        .index(wake: { $0.registry.board.workers.refreshDue }) { $0.queueChanges($1) },
        .serve(wake: { $0.deliveries.hasInputs ? Instant(microseconds: 0) : nil }) { $0.serveWorkers(&$1) },
        .decide(wake: { $0.registry.board.workers.assignmentDue }) { $0.assigner.assignWaiting(&$0.registry, &$1) },
        .record(wake: { $0.outputs.wake }) { $0.outputs.flushOutputs(&$1) },
        DetailMover.work(mover: { $1(&$0.mover) }) { try $0.summaryToMove($1, &$2) },
    ]

    /// Queues the tasks that are affected by their executions or by their agents.
    private mutating func queueChanges(_ tx: borrowing Transaction) {
        if let until = followedUntil, until < tx.now { followedUntil = nil }
        refreshWorkers(tx)
        // This gives `Workflows` no work. Waking it would wake this service again, in every round.
        let changes = exchange(&registry.used.workflows.entry.unobserved.executions.changedSteps, with: ChangedSteps())
        for task in changes.tasks { registry.documents.recheck(task) }
        for key in changes.executions {
            for task in offered[key] ?? [] { registry.documents.recheck(task) }
            recheckPermits(of: .execution(key), tx)
        }
    }

    private mutating func serveWorkers(_ tx: inout Transaction) {
        Self.reconcilers[0].run(&self, &tx)
        Self.permitReconciler.run(&self, &tx)
        deliveries.serve(&registry, &tx)
    }

    /// Rechecks the tasks of agents that have connected or disconnected. Call it before every decision.
    private mutating func refreshWorkers(_ tx: borrowing Transaction) {
        for task in registry.board.workers.refresh(tx) { registry.documents.recheck(task) }
    }

    private enum Loaded {
        case whole(Name, TaskState)
        case summarized(Summarized)
    }

    /// The work of reading, indexing and checking a task that has no summary, in steps of the `Meter`.
    private static let stepsPerLoad = 300

    private mutating func load(_ task: Name, _ tx: borrowing Transaction) throws(NodeError)
        -> Reconciler<Self>.Finding<Loaded>
    {
        refreshWorkers(tx)
        recheckPermits(of: .task(task), tx)
        if let summarized = try loadSummary(of: task, tx) {
            // This node may have missed the task's end.
            deliveries.noteEnd(of: task)
            mover.note(task, isMovable: false, tx)
            assigner.noteWorker(of: task, nil, &registry, tx)
            assigner.queue(task, nil, isHere: false, &registry, tx)
            return .undecided(.summarized(summarized))
        }
        tx.meter.charge(steps: Self.stepsPerLoad)
        deliveries.noteChange(of: task)
        let state: TaskState?
        do throws(NodeError) { state = try registry.find(task, tx) } catch {
            note(task, nil, tx)
            assigner.queue(task, nil, isHere: false, &registry, tx)
            throw error
        }
        note(task, state, tx)
        guard let state else {
            assigner.queue(task, nil, isHere: false, &registry, tx)
            outputs.discard(task)
            tx.cluster.endExamination(of: DocumentKind.task.name(task), wasRead: false)
            return .settled(.onChange)
        }
        return .undecided(.whole(task, state))
    }

    private mutating func decide(loaded: Loaded, _ timerMs: UInt64?, _ tx: inout Transaction) throws(NodeError)
        -> NextCheck
    {
        switch loaded {
        case .whole(let task, let state): try decide(task, state, timerMs, &tx)
        case .summarized(let task): decide(summarized: task, timerMs, &tx)
        }
    }

    /// Makes the decisions that are due, serves the task's agent and sets the next timer.
    private mutating func decide(_ task: Name, _ state: TaskState, _ timerMs: UInt64?, _ tx: inout Transaction)
        throws(NodeError) -> NextCheck
    {
        let decides = tx.coordinator(of: state.address.document) == tx.cluster.me
        var decider = TaskRegistry.decider(of: state, decides: decides, &tx)
        var superviseMs: UInt64?
        do throws(NodeError) {
            if decides {
                try TaskRetries.followRetry(&decider, &registry, &tx)
                try TaskRetries.reopenForCleanup(&decider, &registry, &tx)
            }
            try settleClaims(&decider, dueMs: timerMs, &tx)
            if decides { superviseMs = try assigner.supervise(&decider, timerMs: timerMs, &registry, &tx) }
        } catch {
            if error.category != .notReady, error.code != .limitReached, error.code != .diskFull {
                tx.log(.warning, "task \(task.shown): \(error.message)")
            }
            superviseMs = tx.nowMs + Journals.retryMs
        }
        // This node would not notice that the process returns, so the wait begins again if it coordinates again.
        if !decides, state.worker?.instance != nil { assigner.forgetAbsence(at: task) }
        let (new, status) = (decider.state, decider.state.status)
        if new.demand == .blocked { superviseMs = tx.nowMs + Journals.retryMs }
        // The timer is set again when the majority is back.
        let due = timerMs != nil && decider.lacksMajority ? nil : new.dueMs
        let owedMs = status.isFinal ? try Market.settle(new, &tx) : nil
        registry.board.workers.note(task, heldBy: new.active?.worker)
        assigner.queue(
            task, new, isHere: decides && TaskPermits.mayStart(new, tx) && !decider.lacksMajority, &registry, tx)
        deliveries.deliverNow(task, new, &registry, &tx)
        if decides, !decider.lacksMajority { TaskQuestions.settleReportedQuestion(of: new, &tx) }
        if new.endedMs != nil { mover.note(task, isMovable: try isSettled(decider, tx), tx) }
        let keptUntilMs = new.endedMs.map { expire(task, endedMs: $0, timerMs, &tx) }
        let waitMs = deliveries.watchWaits(of: new, timerMs: timerMs, registry, &tx)
        let unreported = new.unreportedLines
        let reportMs = journals.report(decides ? unreported : [], of: new, timerMs: timerMs, &tx)
        let next = [superviseMs, waitMs, reportMs, decides ? due : nil, keptUntilMs].compactMap { $0 }.min()
        return NextCheck(
            atMs: owedMs ?? next,
            isLive: !status.isFinal || new.isClaimed || decider.awaitsRevocation || owedMs != nil
                || !unreported.isEmpty || new.missedCancellation != nil)
    }

    /// Confirms a proposal, ends the lease or pause that is due, and reports and revokes double claims.
    private mutating func settleClaims(_ decider: inout TaskDecider, dueMs: UInt64?, _ tx: inout Transaction)
        throws(NodeError)
    {
        let (state, address, claim) = (decider.state, decider.state.address, decider.state.claimed)
        // An execution reports the conflicts of its steps.
        if state.hasOwnDocument, let since = tx.cluster.partitionedSinceMs {
            let abandoned = state.record.journalConflicts(in: state.id, sinceMs: since, reported: state.record.reported)
            for conflict in decider.conflicts(sinceMs: since) + abandoned { tx.cluster.noteConflict(conflict) }
            if tx.cluster.endExamination(of: address.document, wasRead: true) { registry.documents.recheck(state.id) }
        }
        if let claim, claim.isProposal, decider.cluster.majority.isHere,
            tx.cluster.isStored(
                address.prefix + TaskField.claims.prefix + claim.writer, of: address.kind, address.key, by: .majority)
        {
            try registry.apply(.confirm, to: &decider, &tx)
        }
        let hasRetired = state.needsRegisteredAgent && claim.map { !tx.agents.exists($0.agent) } ?? false
        try registry.apply(.check(agentHasRetired: hasRetired), to: &decider, &tx)
        guard let dueMs else { return }
        decider.state.awaitsAbsentCallee = journals.awaitsAbsentCallee(state, registry, tx)
        try registry.apply(.due(dueMs), to: &decider, &tx)
    }

    /// Updates the indexes. `state` is nil for a task that no longer exists.
    private mutating func note(_ task: Name, _ state: TaskState?, _ tx: borrowing Transaction) {
        if task.isStep {
            let owner = state.flatMap { !$0.status.isFinal || $0.isClaimed ? $0.address.key : nil }
            if let old = owners[task], owner == nil {
                offered[old]?.remove(task)
                if offered[old]?.isEmpty == true { offered[old] = nil }
            }
            if let owner { offered[owner, default: []].insert(task) }
            owners[task] = owner
            if state?.claimed?.isProposal == true { proposals.insert(task) } else { proposals.remove(task) }
        } else {
            if let state {
                registry.board.index.note(task, TaskSummary(state), created: state.created)
            } else {
                journals.forget(task)
                registry.board.index.note(task, nil)
            }
            if state?.endedMs == nil { mover.note(task, isMovable: false, tx) }
        }
        assigner.noteWorker(of: task, state, &registry, tx)
    }
}
