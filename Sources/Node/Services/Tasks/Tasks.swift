import Accounts
import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Tasks (docs/guides/tasks.md): an agent posts one, others claim it for a while, and complete it or give it up.
///
/// A task is a document. Its coordinator, the node in whose log it stands, decides who does it (`TaskDecider`).
package struct Tasks: Service {
    package static let declarations = Declarations(
        reportedFields: [
            .task: .except([
                TaskField.claims.prefix, TaskField.results.prefix, TaskField.returned.prefix, TaskField.note.name,
                TaskField.question.name, TaskField.reward + "/", TaskField.payments.prefix,
            ])
        ],
        reports: [
            Report(topic, on: .task, .correlationID), Report("hypha.tasks.*.output", on: .task, .field),
            Report("hypha.tasks.*.input", on: .task, .field, isOpen: true),
        ])
    package static let reconcilers = [Reconciler<Self>(\.documents, feedsLists: true) { try $0.check($1, $2, &$3) }]
    /// The topic on which nodes publish what becomes of tasks.
    static let topic = "hypha.tasks"

    private var documents = ReconcileQueue(.task, maximumHeld: TaskIndex.maximum / 2)
    private(set) var index = TaskIndex()
    private var decoded = DecodedDocuments<TaskState>()
    /// Tasks that have changed since `takeChanged`.
    private var changed: Set<Name> = []
    /// Until when a request may be waiting for the events of a task.
    var followedUntil: Instant?
    /// How many events of each type this node has published.
    private var published: [String: Int] = [:]
    private var refused = 0

    package init() {}

    package func claimedCount(by agent: Name) -> Int { index.claimed(by: agent).count }

    // MARK: - Posting

    mutating func post(_ request: TaskTerms, _ tx: inout Transaction) throws -> Response<TaskView> {
        var terms = request
        terms.createdBy = try tx.agent(or: terms.createdBy.isEmpty ? nil : terms.createdBy, "created_by")
        if terms.id.isEmpty { terms.id = Name(tx.newID().text) }
        try tx.check(.write, .task, terms.id)
        for agent in terms.reservedFor {
            try tx.checkIsNotDenied(.write, .agent, agent)
            try tx.agents.check(agent)
        }
        return try .spending(&self, &tx) { [terms] in try $0.place(terms, &$1) }
    }

    /// Reserves the reward of a task and writes the task, unless it exists.
    private mutating func place(_ terms: TaskTerms, _ tx: inout Transaction) throws(NodeError) -> Spent<TaskView> {
        if let known = try find(terms.id, tx) {
            try tx.check(.read, .task, terms.id)
            guard known.terms == terms else {
                throw .conflict(
                    "task \(terms.id.shown) exists with another content; post a different one under a new id")
            }
            return .done(.ok(TaskView(known, tx), stamp: known.created))
        }
        if let deadline = terms.deadlineMs, deadline <= tx.nowMs {
            throw .invalid(field: "deadline_at", "has passed: it is \(ISOTime.text(milliseconds: tx.nowMs)) here")
        }
        guard index.hasCapacity else {
            refused += 1
            throw NodeError(
                .limitReached,
                "there are \(TaskIndex.maximum) tasks already, which is the most; those that have ended are "
                    + "forgotten after a week")
        }
        let name = DocumentKind.task.name(terms.id)
        var changes = [.create, TaskField.terms.set(terms)]
        if terms.reward > 0 {
            guard try Accounts.take(terms.reward, from: terms.createdBy, .init(.reserved, task: terms.id), &tx) else {
                return try Accounts.lacking(terms.reward, of: terms.createdBy, tx)
            }
            var reward = BoundedCounter()
            reward.add(UInt64(terms.reward), by: tx.cluster.me)
            changes.append(try reward.change(TaskField.reward, in: name, tx))
        }
        let stamp = try tx.put(name, changes)
        try publish("TaskPosted", terms, source: terms.createdBy, Posted(terms: terms), &tx)
        return .done(.created(TaskView(TaskState(terms, created: stamp, atMs: tx.wallMs(of: stamp)), tx), stamp: stamp))
    }

    // MARK: - Reading

    func list(_ query: Query, _ tx: borrowing Transaction) throws(NodeError) -> Response<[TaskView]> {
        let reader = tx.caller
        return try query.page.response(of: index.all, tx.meter) { task, entry in
            query.matches(entry) && (reader.isOperator || reader.may(.read, .task, task))
        } element: { task in
            try Self.read(task, tx).map { TaskView($0.state, tx) }
        }
    }

    /// - Throws: 404 for an unknown task.
    package mutating func state(of task: Name, _ tx: borrowing Transaction) throws(NodeError) -> TaskState {
        guard let state = try find(task, tx) else { throw Self.unknown(task) }
        return state
    }

    /// The same, with nil for an unknown task.
    package mutating func find(_ task: Name, _ tx: borrowing Transaction) throws(NodeError) -> TaskState? {
        let name = DocumentKind.task.name(task)
        if let version = tx.documents.version(of: name), let known = decoded[name, version] { return known }
        guard let (state, bytes) = try Self.read(task, tx) else { return nil }
        note(state, bytes: bytes, tx)
        return state
    }

    mutating func view(of task: Name, _ tx: borrowing Transaction) throws(NodeError) -> TaskView {
        TaskView(try state(of: task, tx), tx)
    }

    private mutating func note(_ state: TaskState, bytes: Int, _ tx: borrowing Transaction) {
        let name = DocumentKind.task.name(state.terms.id)
        if let version = tx.documents.version(of: name) { decoded.note(name, version, state, bytes: bytes) }
    }

    private static func read(_ task: Name, _ tx: borrowing Transaction) throws(NodeError) -> (
        state: TaskState, bytes: Int
    )? {
        let name = DocumentKind.task.name(task)
        let fields = tx.documents.fields(of: name)
        tx.meter.charge(steps: fields.parseSteps)
        guard let created = tx.documents.created(name) else { return nil }
        return try TaskState(fields, created: created).map { ($0, fields.byteCount) }
    }

    private static func unknown(_ task: Name) -> NodeError {
        .notFound(
            "unknown task \(task.shown): post it with POST /api/tasks; if that was done at another node, send that "
                + "answer's Hypha-Clock along")
    }

    // MARK: - Deciding

    /// - Throws: 404 for an unknown task.
    package static func coordinator(of task: Name, _ tx: borrowing Transaction) throws(NodeError) -> Coordinator {
        guard tx.documents.created(DocumentKind.task.name(task)) != nil else { throw unknown(task) }
        return Coordinator(decidingNode(of: task, tx), of: "task \(task.shown)")
    }

    static func decidingNode(of task: Name, _ tx: borrowing Transaction) -> ReplicaID {
        let name = DocumentKind.task.name(task)
        return tx.cluster.coordinator(of: name, preferred: tx.documents.created(name)?.replica)
    }

    private static func decider(of state: TaskState, decides: Bool, _ tx: inout Transaction) -> TaskDecider {
        TaskDecider(state, ClusterView(&tx, decides: decides, isStrict: state.terms.strict))
    }

    /// Runs at the coordinator. Returns the stamp of the write, if there is one.
    @discardableResult
    private mutating func decide(
        _ input: TaskDecider.Input, _ state: TaskState, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp? {
        var decider = Self.decider(of: state, decides: true, &tx)
        var effects: [TaskDecider.Effect] = []
        try decider.handle(input, into: &effects)
        return try carryOut(effects, of: decider, &tx)
    }

    private mutating func respond(
        deciding input: TaskDecider.Input, _ state: TaskState, _ tx: inout Transaction
    ) throws(NodeError) -> Response<TaskView> {
        let stamp = try decide(input, state, &tx)
        return .ok(try view(of: state.terms.id, tx), stamp: stamp)
    }

    mutating func claim(_ claim: Claim, _ tx: inout Transaction) throws(NodeError) -> Response<TaskView> {
        let (agent, state) = (try tx.agent(or: claim.action.agent), try state(of: claim.action.task, tx))
        try tx.agents.check(agent)
        try Self.checkSkills(of: agent, state.terms, tx)
        let input = TaskDecider.Input.claim(agent, leaseMs: claim.leaseMs)
        guard state.terms.strict else { return try respond(deciding: input, state, &tx) }
        return .proposed(stamp: try decide(input, state, &tx))
    }

    /// The response to a strict claim; nil until the coordinator has confirmed it.
    mutating func confirmed(_ claim: Claim, _ tx: borrowing Transaction) throws(NodeError) -> Response<TaskView>? {
        let (state, agent) = (try state(of: claim.action.task, tx), try tx.agent(or: claim.action.agent))
        guard let claimed = state.claimed, claimed.agent == agent else {
            throw .conflict(
                "the claim of \(agent.shown) ended before it was confirmed, and task \(state.terms.id.shown) is "
                    + "\(state.status.rawValue) now; claim it again, or another one")
        }
        return claimed.isProposal ? nil : .ok(TaskView(state, tx))
    }

    /// Runs at the coordinator.
    package mutating func complete(
        _ task: Name, by agent: Name, token: FencingToken, result: JSONValue, _ tx: inout Transaction
    ) throws(NodeError) -> Response<TaskView> {
        let state = try state(of: task, tx)
        try tx.agents.check(agent)
        return try respond(deciding: .complete(agent, token, result), state, &tx)
    }

    /// Runs at the coordinator. With `isLost`, the agent is gone, and the attempt does not count.
    package mutating func fail(
        _ task: Name, by agent: Name, token: FencingToken, reason: String?, isLost: Bool, isFinal: Bool,
        pauseMs: UInt64?,
        _ tx: inout Transaction
    ) throws(NodeError) -> Response<TaskView> {
        let state = try state(of: task, tx)
        try tx.agents.check(agent)
        let input = TaskDecider.Input.fail(
            agent, token, reason: reason, isLost: isLost, isFinal: isFinal, pauseMs: pauseMs)
        return try respond(deciding: input, state, &tx)
    }

    mutating func cancel(_ task: Name, _ tx: inout Transaction) throws(NodeError) -> Response<TaskView> {
        let state = try state(of: task, tx)
        try Self.checkIsPoster(tx.caller.participant, of: state.terms, to: "cancel")
        return try respond(deciding: .cancel(by: tx.caller.agent ?? Name(tx.settings.name)), state, &tx)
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
    private static func checkIsPoster(_ agent: Name?, of terms: TaskTerms, to verb: String) throws(NodeError) {
        guard let agent, agent != terms.createdBy else { return }
        throw .forbidden(
            "task \(terms.id.shown) was posted by \(terms.createdBy.shown), who alone may \(verb) it; \(agent.shown) may not"
        )
    }

    /// Refuses an agent that lacks a required skill: a capability or a resource.
    static func checkSkills(of agent: Name, _ terms: TaskTerms, _ tx: borrowing Transaction) throws(NodeError) {
        let missing = terms.skills.filter { !tx.agents.hasSkill($0, agent) }
        guard !missing.isEmpty else { return }
        throw .forbidden(
            "\(agent.shown) lacks what task \(terms.id.shown) requires: "
                + missing.prefix(10).map { $0.shown }.joined(separator: ", ")
                + (missing.count > 10 ? " and \(missing.count - 10) more" : "")
                + "; add it to its capabilities or available_resources if it has it")
    }

    /// Writes and publishes what was decided, all of it together. Returns the stamp of the task's document.
    @discardableResult
    private mutating func carryOut(
        _ effects: [TaskDecider.Effect], of decider: TaskDecider, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp? {
        guard !effects.isEmpty else { return nil }
        return try tx.atomically { try write(effects, of: decider, &$0) }
    }

    private mutating func write(
        _ effects: [TaskDecider.Effect], of decider: TaskDecider, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp? {
        let name = DocumentKind.task.name(decider.id)
        guard !effects.contains(.forget) else {
            // A node that is away may still have to pay somebody.
            return try hasPendingFrames(decider.state, tx) ? nil : tx.cluster.forgetFinished(name)
        }
        var fields = FieldChanges()
        for case .set(let field, let value) in effects { fields.set(field, value) }
        let stamp = try tx.put(name, fields.changes(of: name, in: tx.documents))
        // What was written need not be read again.
        var state = decider.state
        state.noteWritten(at: tx.wallMs(of: stamp))
        note(state, bytes: 0, tx)
        for effect in effects {
            switch effect {
            // Whoever does its own tasks has earned nothing by that.
            case .count(_, decider.state.terms.createdBy, _, _)
            where decider.state.agent == decider.state.terms.createdBy:
                break
            case .count(let merit, let agent, let by, let note):
                try Reputation.count(merit, of: agent, about: decider.id, by: by, note: note, &tx)
                if merit == .completed || merit == .failed {
                    try Self.mark(merit, of: agent, decider.state.terms, &tx)
                }
            case .publish(var event):
                let by = event.by ?? Name(tx.settings.name)
                event.by = by
                try publish(event.type, decider.state.terms, source: by, event, &tx)
            case .set, .forget: break
            }
        }
        return stamp
    }

    private mutating func publish(
        _ type: String, _ terms: TaskTerms, source: Name, _ details: some JSONView, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.publish(
            topic: Self.topic, type, source: source, correlation: terms.id, EventData(terms: terms, details: details))
        published[type, default: 0] += 1
    }

    // MARK: - Following the log

    package var followedEvents: EventKinds { followedUntil == nil ? [] : .bus }

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        switch change {
        // The agent may have retired: its tasks are open again.
        case .document(.agent, let agent): for task in index.claimed(by: agent) { documents.recheck(task) }
        case .everything: index = TaskIndex()
        case .event(let event): wakeFollowers(event, tx)
        case .document: break
        }
    }

    package mutating func advance(_ tx: inout Transaction) {
        if let until = followedUntil, until < tx.now { followedUntil = nil }
    }

    /// Updates the lists, reports and revokes double claims, ends what is due, and sets the next timer.
    private mutating func check(_ task: Name, _ dueMs: UInt64?, _ tx: inout Transaction) throws(NodeError) -> NextCheck
    {
        changed.insert(task)
        guard let state = try find(task, tx) else {
            index.note(task, nil)
            tx.wake(Self.attention(task))
            return .onChange
        }
        let decides = Self.decidingNode(of: task, tx) == tx.cluster.me
        var decider = Self.decider(of: state, decides: decides, &tx)
        var (dueMs, keptUntilMs) = (dueMs, UInt64?.none)
        if dueMs != nil, state.status.isFinal, let end = state.dueMs {
            keptUntilMs = documents.keptUntilMs(task, dueMs: end, keptMs: TaskState.keptMs, tx)
            dueMs = keptUntilMs == nil ? end : nil
        }
        if tx.cluster.canDecide {
            if let since = tx.cluster.partitionedSinceMs {
                for conflict in decider.conflicts(sinceMs: since) { tx.cluster.noteConflict(conflict) }
            }
            var effects: [TaskDecider.Effect] = []
            if let claim = state.claimed, claim.isProposal, decider.cluster.majority.isHere,
                try TaskField.claims.isStoredByMajority(decisionOf: claim.node, in: task, &tx)
            {
                try decider.handle(.confirm, into: &effects)
            }
            if let dueMs { try decider.handle(.due(dueMs), into: &effects) }
            let hasRetired = state.claimed.map { !tx.agents.exists($0.agent) } ?? false
            try decider.handle(.check(agentHasRetired: hasRetired), into: &effects)
            try carryOut(effects, of: decider, &tx)
        }
        let status = decider.state.status
        // The timer is set again when the majority is back.
        let due = dueMs != nil && decider.lacksMajority && !status.isFinal ? nil : decider.state.dueMs
        let owedMs = status.isFinal ? try settle(decider.state, &tx) : nil
        index.note(task, TaskIndex.Entry(decider.state))
        if decider.state.needsAttention { tx.wake(Self.attention(task)) }
        // A task that has ended is removed by whichever node is its coordinator by then.
        return NextCheck(
            atMs: owedMs ?? keptUntilMs ?? (decides || status.isFinal ? due : nil),
            isLive: !status.isFinal && (due != nil || state.terms.strict) || decider.awaitsRevocation || owedMs != nil)
    }

    // MARK: - Handing out

    /// The tasks that have changed since the last call, for the service that hands them to waiting agents.
    package mutating func takeChanged() -> [Name] {
        defer { changed.removeAll(keepingCapacity: true) }
        return changed.sorted()
    }

    /// Whether this node decides about a task now.
    package func decides(about task: Name, _ tx: borrowing Transaction) -> Bool {
        tx.cluster.canDecide && Self.decidingNode(of: task, tx) == tx.cluster.me
    }

    /// Gives a task to an agent that waits for work, or again to one that has connected elsewhere.
    package mutating func give(_ task: Name, to agent: Name, at seat: ConsumerID?, _ tx: inout Transaction)
        throws(NodeError)
    {
        try decide(seat == nil ? .award(agent) : .claim(agent, leaseMs: nil, at: seat), try state(of: task, tx), &tx)
    }

    /// The agent that was given a task has not come back.
    package mutating func takeBack(_ task: Name, _ tx: inout Transaction) throws(NodeError) {
        try decide(.lost, try state(of: task, tx), &tx)
    }

    /// Tells the coordinator that nobody waits here any more for a task that it has given away.
    package func giveBack(_ task: Name, _ token: FencingToken, _ tx: inout Transaction) throws(NodeError) {
        try tx.put(DocumentKind.task.name(task), [TaskField.returned["\(tx.cluster.me)"].set(token)])
    }

    package func keep(_ note: JSONValue, of task: Name, _ tx: inout Transaction) throws(NodeError) {
        try tx.put(DocumentKind.task.name(task), [TaskField.note.set(note)])
    }

    // MARK: - Metrics

    package func measure(into out: inout MetricsWriter) {
        out.family("tasks", .gauge, "Tasks known, by what has become of them.")
        for status in TaskState.Status.allCases { out.sample(["status": status.rawValue], index.all.count(of: status)) }
        out.gauge("tasks_timed", "Claims, pauses and deadlines whose end this node decides.", documents.timedCount)
        out.counter("tasks_posted_total", "Tasks accepted from clients.", published["TaskPosted"] ?? 0)
        out.counter("tasks_refused_total", "Tasks refused at the bound.", refused)
        out.counter("tasks_claimed_total", "Claims granted by this node.", published["TaskClaimed"] ?? 0)
        out.counter("tasks_completed_total", "Results taken by this node.", published["TaskCompleted"] ?? 0)
        out.counter("tasks_failed_total", "Attempts that failed, as decided here.", published["TaskFailed"] ?? 0)
        out.counter("tasks_revoked_total", "Claims and results revoked by this node.", published["TaskRevoked"] ?? 0)
    }
}
