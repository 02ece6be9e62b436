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
            queue: { $1(&$0.documents) }, feedsLists: true, index: { try $0.load($1, $2) },
            decide: { try $0.decide(loaded: $1, $2, &$3) }),
        permitReconciler,
        Reconciler<Self>(
            queue: { $1(&$0.attachments) }, decide: { _, key, _, tx in try Attachments.reconcile(key, &tx) }),
    ]

    private var used = (workflows: ServiceReference<Workflows>(), board: ServiceReference<TaskBoard>())
    /// It also has the ids of offered tasks, which have no document of their own.
    var documents = ReconcileQueue(.task, maximumHeld: TaskIndex.maximum / 2)
    var permitChecks = ReconcileQueue(.permit)
    private var attachments = ReconcileQueue(Attachments.kind)
    private var mover = DetailMover(.task)
    /// The unfinished tasks that are offered in each execution, and the execution of each.
    private(set) var offered: [Name: Set<Name>] = [:]
    private(set) var owners: [Name: Name] = [:]
    /// The offered tasks whose claims wait for a majority.
    private(set) var proposals: Set<Name> = []

    /// The latest event loop iteration in which `assignWaiting` had work, and the steps that it used in it.
    var assigning = (turn: Instant(microseconds: 0), steps: 0)
    /// The tasks whose agents have disconnected, with the time until which they may return.
    var absent: [Name: UInt64] = [:]
    /// The tasks that were held when a member died, and may have been given away by that member.
    var unaffirmed: Set<Name> = []
    var polls: [SessionID: Poll] = [:]
    var pollsByRequest: [RequestID: [SessionID]] = [:]
    /// The session id of the latest long poll.
    var lastPoll: SessionID?
    var deliveries: [Name: Delivery] = [:]
    /// The tasks whose workers at this node may not know their latest state.
    private var undelivered: Set<Name> = []
    var outputs: [Name: OutputBuffer] = [:]
    /// The positions of input events that were not sent to their agents yet.
    var inputs: [Int] = []
    /// The task of each running `InputSearch`, by its ticket, and the results that were not used yet.
    var inputSearches: [Int: Name] = [:]
    var searchedInputs: [(ticket: Int, task: Name, page: ArchivePage?)] = []
    private var hasInputs: Bool { !inputs.isEmpty || !searchedInputs.isEmpty }
    /// The latest deadline of the requests that wait for task events.
    var followedUntil: Instant?
    /// How many events of each type this node has published.
    private(set) var published: [String: Int] = [:]
    /// When to report the abandoned lines of a task, in milliseconds since the Unix epoch.
    var dueReports: [Name: UInt64] = [:]
    var journalCounters = (commits: 0, entries: 0, changed: 0)
    var counters = (given: 0, lost: 0)
    private(set) var attemptMetrics = AttemptMetrics()

    package init() {}

    package static func configure(_ services: ServiceDirectory) {
        services[Self.self].service.used = (ServiceReference(services), ServiceReference(services))
        services.wake(Self.self, after: Workflows.self)
    }

    var workflows: Workflows {
        _read { yield used.workflows.entry.service }
        nonmutating _modify { yield &used.workflows.entry.service }
    }

    var board: TaskBoard {
        _read { yield used.board.entry.unobserved }
        _modify { yield &used.board.entry.unobserved }
    }

    // MARK: - Reading

    func list(_ query: Query, _ tx: borrowing Transaction) throws(NodeError) -> Response<[TaskView]> {
        let (isOperator, all) = (tx.caller.isOperator, board.index.all)
        // Reading and rendering a small task takes about 50 µs, several times the steps that its JSON is charged.
        var page = query.page
        page.limit = min(page.limit, 2_500)
        let found = all.newest(page.lookahead, before: page.cursor) { task, entry in
            query.filter.matches(entry.summary) && (isOperator || entry.summary.mayBeReadable(task, tx))
                && (query.concurrencyKey == nil || query.concurrencyKey == Permits.key(of: .task(task), tx))
        }
        let tasks = Array(found.prefix(try tx.prefetchDetails(of: found.map(DocumentKind.task.name))))
        let stoppedAt = tasks.count < found.count ? tasks.last.flatMap { all[$0]?.created } : nil
        return try page.response(of: tasks, tx.meter, stoppedAt: stoppedAt, position: { all[$0]?.created }) {
            task -> TaskView? in
            do throws(NodeError) {
                guard var state = try TaskCache.read(task, tx), state.isReadable(tx) else { return nil }
                state.applyDefaults(tx)
                return TaskView(state, tx).withTotals(workflows.index, tx)
            } catch {
                guard error.code == .unavailable, error != .blobIsSlow, let entry = all[task] else { throw error }
                return TaskView(task, entry, withoutDetails: error, tx)
            }
        }
    }

    /// - Throws: 404 for an unknown task.
    mutating func state(of task: Name, _ tx: borrowing Transaction) throws(NodeError) -> TaskState {
        guard let state = try find(task, tx) else { throw Self.unknown(task) }
        return state
    }

    /// Nil for an unknown task. Throws like `MovedDetails.fields`.
    mutating func find(_ task: Name, _ tx: borrowing Transaction) throws(NodeError) -> TaskState? {
        guard var state = try task.isStep ? workflows.state(ofStep: task, tx) : board.posted.state(of: task, tx) else {
            return nil
        }
        state.applyDefaults(tx)
        let pause = RestorePause(tx)
        if pause.holds(state.created.time) {
            let execution = try workflows.execution(ofStep: task, tx)?.0
            state.isPausedByRestore = execution.map { $0.isPausedByRestore || $0.isHeld(by: pause) } ?? true
        }
        if state.record.isSuspended { state.hasOutcome = hasOutcome(state, tx) }
        return state
    }

    func input(of state: TaskState, _ tx: borrowing Transaction) throws(NodeError) -> TaskInput {
        try state.id.isStep ? workflows.input(ofStep: state.id, tx) : state.terms.input
    }

    mutating func view(of task: Name, _ tx: borrowing Transaction) throws(NodeError) -> TaskView {
        let state = try state(of: task, tx)
        return view(of: state, tx)
    }

    func view(of state: TaskState, _ tx: borrowing Transaction) -> TaskView {
        var view = TaskView(state, input: try? input(of: state, tx), tx)
        view.waitingFor = view.waitingFor ?? state.reasonToWaitForGateway(board.workers, tx)
        return view
    }

    /// Refuses a caller without the grants for a task's id, or for the workflow of a step. Returns the task's document.
    ///
    /// - Throws: 403, and 404 if there is no such document.
    @discardableResult
    func check(_ verbs: [Grant.Verb], _ task: Name, _ tx: borrowing Transaction) throws(NodeError) -> String {
        let execution = try task.isStep ? workflows.execution(ofStep: task, tx)?.0 : nil
        for verb in verbs { try tx.check(verb, .task, execution?.terms.workflow ?? task) }
        let document = (execution.map { WorkID.execution($0.id) } ?? .task(task)).document
        guard tx.documents.exists(document) else { throw Self.unknown(task) }
        return document
    }

    /// A task that the caller may read. Throws like `check`.
    mutating func readable(_ task: Name, _ tx: borrowing Transaction) throws(NodeError) -> TaskState {
        try check([.use], task, tx)
        let state = try state(of: task, tx)
        try state.checkIsReadable(tx)
        return state
    }

    static func unknown(_ task: Name) -> NodeError {
        let hint =
            task.isStep
            ? "its execution was deleted, or has not reached an agent step with this name"
            : "post it with POST /api/tasks"
        return .notFound(
            "unknown task \(task.shown): \(hint); if it was created at another node, send the Hypha-Clock of that "
                + "response")
    }

    // MARK: - Deciding

    /// The coordinator for a request that changes a task. Throws like `check`.
    func coordinator(of task: Name, needing verbs: [Grant.Verb], _ tx: borrowing Transaction) throws(NodeError)
        -> Coordinator
    {
        var coordinator = Coordinator(tx.coordinator(of: try check(verbs, task, tx)), of: "task \(task.shown)")
        coordinator.document = WorkID(holding: task)
        return coordinator
    }

    static func decider(of state: TaskState, decides: Bool, _ tx: inout Transaction) -> TaskDecider {
        let document = WorkID(kind: state.address.kind, key: state.address.key)
        return TaskDecider(state, ClusterView(&tx, decides: decides, isStrict: state.terms.strict, about: document))
    }

    /// Runs at the coordinator. Returns the stamp of the write, if there is one.
    @discardableResult
    mutating func decide(
        _ input: TaskDecider.Input, _ state: TaskState, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp? {
        var decider = Self.decider(of: state, decides: true, &tx)
        return try apply(input, to: &decider, &tx)
    }

    private mutating func respond(
        deciding input: TaskDecider.Input, _ state: TaskState, _ tx: inout Transaction
    ) throws(NodeError) -> Response<TaskView> {
        let stamp = try decide(input, state, &tx)
        return .ok(try view(of: state.id, tx), stamp: stamp)
    }

    mutating func claim(_ claim: Claim, _ tx: inout Transaction) throws(NodeError) -> Response<TaskView> {
        _ = try tx.with(Permits.self) { $0.reload($1) }
        let agent = try tx.agent(or: claim.action.agent)
        var state = try self.state(of: claim.action.task, tx)
        state.applyDefaults(of: agent, tx)
        if state.offer == nil { try tx.agents.check(agent) }
        try state.record.allowedAgents?.check(agent, for: state.id)
        var decider = Self.decider(of: state, decides: true, &tx)
        if state.offer == nil || state.claimed?.agent != agent {
            try Self.checkSkills(of: agent, state.terms, tx)
        } else {
            try tx.agents.checkMayWork(for: state.terms.skills)
        }
        if state.isAvailable, let offer = state.offer {
            guard !offer.isDispatched, offer.refusal == nil, state.need(tx).fits(agent, tx) else {
                throw .forbidden("the execution of task \(state.id.shown) may not assign it to \(agent.shown)")
            }
            _ = try hasValidInput(&decider, &tx)
        }
        try decider.checkDeadline()
        guard try admitClaim(of: agent, decider, &tx) else { return .proposed(Self.awaitsPermit) }
        let stamp = try apply(.claim(agent, leaseMs: claim.leaseMs), to: &decider, &tx)
        return state.terms.strict ? .proposed(stamp: stamp) : .ok(try view(of: state.id, tx), stamp: stamp)
    }

    /// The response to a strict claim; nil until the coordinator has confirmed it.
    mutating func confirmed(_ claim: Claim, _ tx: borrowing Transaction) throws(NodeError) -> Response<TaskView>? {
        let (state, agent) = (try state(of: claim.action.task, tx), try tx.agent(or: claim.action.agent))
        guard let claimed = state.active, claimed.agent == agent else {
            throw .conflict(
                "the claim of \(agent.shown) ended before it was confirmed, and task \(state.id.shown) is "
                    + "\(state.status.rawValue) now; claim it again, or another one")
        }
        return claimed.isProposal ? nil : .ok(view(of: state, tx))
    }

    mutating func cancel(_ task: Name, isForced: Bool, _ tx: inout Transaction) throws(NodeError) -> Response<TaskView>
    {
        let state = try state(of: task, tx)
        if state.offer == nil || tx.caller.isOperator {
            try Self.checkIsPoster(tx.caller.participant, of: state.terms, to: "cancel")
        } else if try workflows.callersRole(in: task, tx) != .definer, !tx.may(.manage, .task, state.subject) {
            // A starter could otherwise skip a check or an undo.
            throw .forbidden(
                "only the definer of workflow \(state.subject.shown) may cancel a single step; cancel its execution, "
                    + "or ask an operator for the grant `manage task \(state.subject.shown)`")
        }
        let by = tx.caller.agent ?? Name(tx.settings.name)
        let author = (tx.call.attachment as? JSONValue)?["author"] ?? .object([])
        return try respond(deciding: .cancel(by: by, forcedBy: isForced ? .some(author) : .none), state, &tx)
    }

    mutating func rate(_ rating: Rate, _ tx: inout Transaction) throws(NodeError) -> Response<TaskView> {
        let (agent, state) = (try rating.action.sender(tx), try state(of: rating.action.task, tx))
        // The agent that did the work may rate the poster.
        if agent == nil || agent != state.result?.agent {
            try Self.checkIsPoster(agent ?? tx.caller.participant, of: state.terms, to: "rate")
        }
        return try respond(
            deciding: .rate(rating.value, by: agent ?? Name(tx.settings.name), note: rating.note), state, &tx)
    }

    /// `agent` is nil for an operator.
    static func checkIsPoster(_ agent: Name?, of terms: TaskTerms, to verb: String) throws(NodeError) {
        guard let agent, agent != terms.createdBy else { return }
        throw .forbidden(
            "\(agent.shown) may not \(verb) task \(terms.id.shown); only its poster, \(terms.createdBy.shown), may")
    }

    /// Refuses an agent that lacks a required skill, which is a capability or a resource, or the grant for it.
    static func checkSkills(of agent: Name, _ terms: TaskTerms, _ tx: borrowing Transaction) throws(NodeError) {
        try tx.agents.checkMayWork(for: terms.skills)
        let missing = terms.skills.filter { !tx.agents.hasSkill($0, agent) }
        guard !missing.isEmpty else { return }
        throw .forbidden(
            "\(agent.shown) lacks skills that task \(terms.id.shown) requires: "
                + missing.prefix(10).map { $0.shown }.joined(separator: ", ")
                + (missing.count > 10 ? " and \(missing.count - 10) more" : "")
                + "; add them to its capabilities or available_resources")
    }

    // MARK: - Writing

    /// The work of writing a decision and publishing its event, in steps of the `Meter`.
    private static let stepsPerDecision = 500

    /// Passes an input to a task's state machine, and writes and publishes its effects together. After an error,
    /// `decider` is unchanged. Returns the stamp of the write, if there is one.
    @discardableResult
    mutating func apply(
        _ input: TaskDecider.Input, to decider: inout TaskDecider, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp? {
        var (next, effects) = (decider, [TaskDecider.Effect]())
        try next.handle(input, into: &effects)
        guard !effects.isEmpty else { return nil }
        tx.meter.charge(steps: Self.stepsPerDecision)
        let isLimited = if case .complete = input { true } else { false }
        let (stamp, refusal) = try tx.atomically { try write(effects, next.state, isLimited: isLimited, &$0) }
        decider = next
        if let refusal { try apply(.reject(refusal.message, .init(refusal)), to: &decider, &tx) }
        return stamp
    }

    /// `refusal` is the error with which a step could not be dispatched.
    private mutating func write(
        _ effects: [TaskDecider.Effect], _ state: TaskState, isLimited: Bool, _ tx: inout Transaction
    ) throws(NodeError) -> (stamp: HybridTimestamp?, refusal: NodeError?) {
        var fields = FieldChanges()
        for case .set(let field, let value) in effects { fields.set(field, value) }
        let stamp = try put(
            fields.changes(of: state.address.document, in: tx.documents), in: state, isLimited: isLimited, &tx)
        var refusal: NodeError?
        for effect in effects {
            switch effect {
            case .count(let merit, let agent, let by, let note):
                // An agent earns nothing with its own tasks, and a step counts only if it is rated.
                let isOutcome = merit == .completed || merit == .failed
                if agent == state.terms.createdBy && state.agent == agent || isOutcome && state.offer != nil { break }
                try Reputation.count(merit, of: agent, about: state.id, by: by, note: note, &tx)
                if isOutcome { try Self.mark(merit, of: agent, state.terms, &tx) }
            case .publish(var event):
                let by = event.by.flatMap { $0.isEmpty ? nil : $0 } ?? Name(tx.settings.name)
                event.by = by
                try publish(event.kind.rawValue, about: state, source: by, Decided(state, event), &tx)
                countAttempt(endedBy: event, of: state, tx)
                guard state.id.isStep else { break }
                do throws(NodeError) { try workflows.announce(event, of: state.id, &tx) } catch { refusal = error }
            case .set: break
            }
        }
        return (stamp, refusal)
    }

    private mutating func countAttempt(endedBy event: TaskEvent, of state: TaskState, _ tx: borrowing Transaction) {
        guard event.kind == .completed || event.kind == .failed, let agent = event.agent,
            let startedMs = state.result?.startedMs
                ?? state.record.attempts.last(where: { $0.agent == agent })?.startedMs
        else { return }
        attemptMetrics.count(
            agent, isCompleted: event.kind == .completed, durationMs: tx.nowMs - min(tx.nowMs, startedMs),
            nowMs: tx.nowMs)
    }

    /// Writes a field of a task. With `isLimited`, the value comes from a client, and an execution may refuse it.
    @discardableResult
    func put(
        _ change: DocumentMap.Change, in state: TaskState, isLimited: Bool = true, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp { try put([change], in: state, isLimited: isLimited, &tx) }

    private func put(
        _ changes: [DocumentMap.Change], in state: TaskState, isLimited: Bool, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp {
        if isLimited, state.id.isStep { try workflows.reserve(changes.map(state.address.prefixed), for: state.id, tx) }
        return try Self.write(changes, in: state, &tx)
    }

    @discardableResult
    static func write(_ changes: [DocumentMap.Change], in state: TaskState, _ tx: inout Transaction) throws(NodeError)
        -> HybridTimestamp
    {
        let address = state.address
        let changes = changes.map(address.prefixed)
        guard state.offer != nil else {
            // A result is stored for the poster, and only the poster can delete it.
            return try tx.put(address.document, changes, for: Owner(tx.documents.owner(of: address.document)))
        }
        return try tx.put(address.document, changes)
    }

    mutating func publish(
        _ type: String, about state: TaskState, source: Name, _ data: some JSONView,
        _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.publish(
            topic: TaskEvent.topic, type, source: source, correlation: state.id, subject: state.subject,
            readers: state.readers, data)
        published[type, default: 0] += 1
    }

    // MARK: - Following the log

    package var followedEvents: EventKinds { followedUntil == nil && deliveries.isEmpty ? [] : .bus }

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
                for task in board.claims.tasks(of: agent) { documents.recheck(task) }
            }
            if hasLimit { for task in board.workers.tasks(of: agent) { documents.recheck(task) } }
            board.workers.noteChange(of: agent, tx)
        case .document(.capability, _): for agent in board.workers.agents { board.workers.noteChange(of: agent, tx) }
        case .document(.reputation, let agent): board.workers.noteReputation(of: agent, tx)
        case .document(.task, let key): if !tx.exists(.task, key) { board.posted.remove(key) }
        case .document(.permit, let id):
            if case .task(let task) = Permit.Work(permit: id) { documents.recheck(task) }
            board.workers.noteSlotsChanged()
        case .document(.prompt, _), .document(.restore, _): documents.recheckLive()
        case .everything:
            board.forgetPostedTasks()
            for agent in board.workers.agents { board.workers.noteChange(of: agent, tx) }
        case .event(let event):
            let topic = tx.events.read(at: event.position, for: .node) { json in
                let address = json.extracting(event.view.address)
                let isAboutTask =
                    address.byteCount > Self.topicBytes.count
                    && address.extracting(0..<Self.topicBytes.count).isEqual(to: Self.topicBytes)
                return isAboutTask ? JSONText.text(canonical: address) : nil
            }
            guard let topic, topic.hasSuffix(".input") else { break }
            if !deliveries.isEmpty { inputs.append(event.position) }
            // The core wakes the requests that wait for events with a correlation id.
            if event.view.correlation.isEmpty { tx.wake(Self.key(topic: topic)) }
        case .document: break
        }
    }

    private static let topicBytes = Array(TaskEvent.topic.utf8)

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        mover.note(occurrence)
        switch occurrence {
        // A link may show that a peer has restarted, and has lost its agents.
        case .opened, .closed, .consumersChanged, .linked: board.workers.notePresenceChanged()
        case .membersChanged:
            board.workers.notePresenceChanged()
            unaffirmed = tx.cluster.mayBePartitioned ? Set(board.workers.heldTasks) : []
        case .stored(_, let key): for task in proposals where owners[task] == key { documents.recheck(task) }
        case .creationStored(.execution, let key): for task in offered[key] ?? [] { documents.recheck(task) }
        case .archiveSearched(let page, let ticket):
            if let task = inputSearches.removeValue(forKey: ticket) { searchedInputs.append((ticket, task, page)) }
        case .abandoned(let id): for session in pollsByRequest[id] ?? [] { dropPoll(session, &tx) }
        case .stopping: for session in polls.keys.sorted(by: { $0.rawValue < $1.rawValue }) { dropPoll(session, &tx) }
        default: break
        }
    }

    package static let background: [BackgroundWork<Self>] = [
        .index(wake: { $0.board.workers.refreshDue }) { $0.queueChanges($1) },
        .serve(wake: { $0.hasInputs ? Instant(microseconds: 0) : nil }) { $0.serveWorkers(&$1) },
        .decide(wake: { $0.board.workers.assignmentDue }) { $0.assignWaiting(&$1) },
        .record(wake: { $0.outputs.values.map(\.due).min() }) { if !$0.outputs.isEmpty { $0.flushOutputs(&$1) } },
        DetailMover.work(mover: { $1(&$0.mover) }) { try $0.summaryToMove($1, &$2) },
    ]

    /// Queues the tasks that are affected by their executions or by their agents.
    private mutating func queueChanges(_ tx: borrowing Transaction) {
        if let until = followedUntil, until < tx.now { followedUntil = nil }
        refreshWorkers(tx)
        // This gives `Workflows` no work. Waking it would wake this service again, in every round.
        let changes = exchange(&used.workflows.entry.unobserved.changedSteps, with: ChangedSteps())
        for task in changes.tasks { documents.recheck(task) }
        for key in changes.executions {
            for task in offered[key] ?? [] { documents.recheck(task) }
            recheckPermits(of: .execution(key), tx)
        }
    }

    private mutating func serveWorkers(_ tx: inout Transaction) {
        Self.reconcilers[0].run(&self, &tx)
        Self.permitReconciler.run(&self, &tx)
        if !undelivered.isEmpty {
            for task in exchange(&undelivered, with: []).sorted() {
                tx.meter.beginUnit()
                deliver(task, (try? find(task, tx)) ?? nil, &tx)
            }
        }
        if hasInputs { deliverInputs(&tx) }
    }

    /// Rechecks the tasks of agents that have connected or disconnected. Call it before every decision.
    private mutating func refreshWorkers(_ tx: borrowing Transaction) {
        for task in board.workers.refresh(tx) { documents.recheck(task) }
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
            if deliveries[task] != nil { undelivered.insert(task) }
            mover.note(task, isMovable: false, tx)
            noteWorker(of: task, nil, tx)
            queue(task, nil, isHere: false, tx)
            return .undecided(.summarized(summarized))
        }
        tx.meter.charge(steps: Self.stepsPerLoad)
        undelivered.insert(task)
        let state: TaskState?
        do throws(NodeError) { state = try find(task, tx) } catch {
            note(task, nil, tx)
            queue(task, nil, isHere: false, tx)
            throw error
        }
        note(task, state, tx)
        guard let state else {
            queue(task, nil, isHere: false, tx)
            outputs[task] = nil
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
        case .summarized(let task): decide(task, timerMs, &tx)
        }
    }

    /// Makes the decisions that are due, serves the task's agent and sets the next timer.
    private mutating func decide(_ task: Name, _ state: TaskState, _ timerMs: UInt64?, _ tx: inout Transaction)
        throws(NodeError) -> NextCheck
    {
        let decides = tx.coordinator(of: state.address.document) == tx.cluster.me
        var decider = Self.decider(of: state, decides: decides, &tx)
        var superviseMs: UInt64?
        do throws(NodeError) {
            if decides {
                try followRetry(&decider, &tx)
                try reopenForCleanup(&decider, &tx)
            }
            try settleClaims(&decider, dueMs: timerMs, &tx)
            if decides { superviseMs = try supervise(&decider, timerMs: timerMs, &tx) }
        } catch {
            if error.category != .notReady, error.code != .limitReached, error.code != .diskFull {
                tx.log(.warning, "task \(task.shown): \(error.message)")
            }
            superviseMs = tx.nowMs + Self.retryMs
        }
        // This node would not notice that the process returns, so the wait begins again if it coordinates again.
        if !decides, state.worker?.instance != nil { absent[task] = nil }
        let (new, status) = (decider.state, decider.state.status)
        if new.demand == .blocked { superviseMs = tx.nowMs + Self.retryMs }
        // The timer is set again when the majority is back.
        let due = timerMs != nil && decider.lacksMajority ? nil : new.dueMs
        let owedMs = status.isFinal ? try settle(new, &tx) : nil
        board.workers.note(task, heldBy: new.active?.worker)
        queue(task, new, isHere: decides && mayStart(new, tx) && !decider.lacksMajority, tx)
        undelivered.remove(task)
        deliver(task, new, &tx)
        if decides, !decider.lacksMajority { Self.settleReportedQuestion(of: new, &tx) }
        if new.endedMs != nil { mover.note(task, isMovable: try isSettled(decider, tx), tx) }
        let keptUntilMs = new.endedMs.map { expire(task, endedMs: $0, timerMs, &tx) }
        let waitMs = watchWaits(of: new, timerMs: timerMs, &tx)
        let unreported = new.unreportedLines
        let reportMs = report(decides ? unreported : [], of: new, timerMs: timerMs, &tx)
        let next = [superviseMs, waitMs, reportMs, decides ? due : nil, keptUntilMs].compactMap { $0 }.min()
        return NextCheck(
            atMs: owedMs ?? next,
            isLive: !status.isFinal || new.isClaimed || decider.awaitsRevocation || owedMs != nil
                || !unreported.isEmpty || new.missedCancellation != nil)
    }

    static let retryMs: UInt64 = 1_000

    /// Confirms a proposal, ends the lease or pause that is due, and reports and revokes double claims.
    private mutating func settleClaims(_ decider: inout TaskDecider, dueMs: UInt64?, _ tx: inout Transaction)
        throws(NodeError)
    {
        let (state, address, claim) = (decider.state, decider.state.address, decider.state.claimed)
        // An execution reports the conflicts of its steps.
        if state.offer == nil, let since = tx.cluster.partitionedSinceMs {
            let abandoned = state.record.journalConflicts(in: state.id, sinceMs: since, reported: state.record.reported)
            for conflict in decider.conflicts(sinceMs: since) + abandoned { tx.cluster.noteConflict(conflict) }
            if tx.cluster.endExamination(of: address.document, wasRead: true) { documents.recheck(state.id) }
        }
        if let claim, claim.isProposal, decider.cluster.majority.isHere,
            tx.cluster.isStored(
                address.prefix + TaskField.claims.prefix + claim.writer, of: address.kind, address.key, by: .majority)
        {
            try apply(.confirm, to: &decider, &tx)
        }
        let hasRetired = state.offer == nil && claim.map { !tx.agents.exists($0.agent) } ?? false
        try apply(.check(agentHasRetired: hasRetired), to: &decider, &tx)
        guard let dueMs else { return }
        decider.state.awaitsAbsentCallee = awaitsAbsentCallee(state, tx)
        try apply(.due(dueMs), to: &decider, &tx)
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
                board.index.note(task, TaskSummary(state), created: state.created)
            } else {
                dueReports[task] = nil
                board.index.note(task, nil)
            }
            if state?.endedMs == nil { mover.note(task, isMovable: false, tx) }
        }
        noteWorker(of: task, state, tx)
    }

    /// Records the agent that works on a task, and wakes the requests that wait for its end. Nil means that it is over.
    private mutating func noteWorker(of task: Name, _ state: TaskState?, _ tx: borrowing Transaction) {
        if state?.isActive != true {
            absent[task] = nil
            unaffirmed.remove(task)
        }
        board.workers.note(task, heldBy: state?.active?.worker)
        board.claims.note(task, claimedBy: state?.active?.agent)
        board.asking[task] = state.flatMap { AskingTask($0, at: tx.nowMs) }
        if state?.needsAttention(at: tx.nowMs) ?? true { tx.wake(Self.attention(task)) }
    }

    /// Records where an available task waits for an agent: in this node's queue, or in that of another coordinator.
    private mutating func queue(_ task: Name, _ state: TaskState?, isHere: Bool, _ tx: borrowing Transaction) {
        if !isHere { board.workers.dequeue(task) }
        let rival = state.flatMap { !isHere && mayStart($0, tx) && $0.offer?.isDispatched != true ? $0 : nil }
        board.workers.note(
            task, waitingElsewhere: rival.map { .init(priority: $0.terms.settings.priority, need: $0.need(tx)) })
    }
}
