import Access
import Accounts
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Reads tasks and writes the decisions about them, whether they are posted or steps of executions.
///
/// The other parts of `Tasks` use it for that. They write bids, rewards and attachments directly.
package struct TaskRegistry: ~Copyable, Sendable {
    var used = (workflows: ServiceReference<Workflows>(), board: ServiceReference<TaskBoard>())

    /// It also has the ids of offered tasks, which have no document of their own.
    var documents = ReconcileQueue(.task, maximumHeld: TaskIndex.maximum / 2)

    /// How many events of each type this node has published.
    var published: [String: Int] = [:]

    var attemptMetrics = AttemptMetrics()

    var workflows: Workflows {
        _read { yield used.workflows.entry.service }
        nonmutating _modify { yield &used.workflows.entry.service }
    }

    var board: TaskBoard {
        _read { yield used.board.entry.unobserved }
        _modify { yield &used.board.entry.unobserved }
    }

    func list(_ query: TaskQuery, _ tx: borrowing Transaction) throws(NodeError) -> Response<[TaskView]> {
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
                return TaskView(state, tx).withTotals(workflows.executions.index, tx)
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
        guard
            var state = try task.isStep
                ? Steps.state(ofStep: task, &workflows.executions, tx) : board.posted.state(of: task, tx)
        else {
            return nil
        }
        state.applyDefaults(tx)
        let pause = RestorePause(tx)
        if pause.holds(state.created.time) {
            let execution = try Steps.execution(ofStep: task, &workflows.executions, tx)?.0
            state.isPausedByRestore = execution.map { $0.isPausedByRestore || $0.isHeld(by: pause) } ?? true
        }
        if state.record.isSuspended { state.hasOutcome = hasOutcome(state, tx) }
        return state
    }

    func input(of state: TaskState, _ tx: borrowing Transaction) throws(NodeError) -> TaskInput {
        try state.id.isStep ? Steps.input(ofStep: state.id, &workflows.executions, tx) : state.terms.input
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
        let execution = try task.isStep ? Steps.execution(ofStep: task, &workflows.executions, tx)?.0 : nil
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

    /// The coordinator for a request that changes a task. Throws like `check`.
    func coordinator(of task: Name, needing verbs: [Grant.Verb], _ tx: borrowing Transaction) throws(NodeError)
        -> Coordinator
    {
        var coordinator = Coordinator(tx.coordinator(of: try check(verbs, task, tx)), of: "task \(task.shown)")
        coordinator.document = WorkID(holding: task)
        return coordinator
    }

    /// The waits that may have an outcome. A cancellation can end any sleep.
    func waitsToCheck(of state: TaskState, _ tx: borrowing Transaction) -> some Sequence<JournalLine.Operation> {
        let line = state.lineByCurrentClock(tx)
        let ended = workflows.executions.endedChildren(among: line.awaitedChildren, tx)
        return line.waitsToCheck(endedChildren: ended, atMs: state.cancellation == nil ? tx.nowMs : .max)
    }

    /// Whether a worker could collect an outcome now. It reads no child.
    func hasOutcome(_ state: TaskState, _ tx: borrowing Transaction) -> Bool {
        let nowMs = tx.nowMs
        return waitsToCheck(of: state, tx).contains {
            $0.entry.child != nil || state.outcome(of: $0, taken: [], nowMs: nowMs) != nil
        }
    }

    /// Like `coordinator(of:needing:_:)`, for a request without a fencing token.
    mutating func boundCoordinator(
        of task: Name, needing verbs: [Grant.Verb], attaching members: [(key: String, value: JSONValue)] = [],
        _ tx: borrowing Transaction
    ) throws(NodeError) -> Coordinator {
        let unbound = try coordinator(of: task, needing: verbs, tx)
        return try unbound.bound(to: incarnation(of: task, tx), of: task, attaching: members, tx)
    }

    /// A step has that of its execution, even before it is reached.
    mutating func incarnation(of task: Name, _ tx: borrowing Transaction) throws(NodeError) -> WorkIncarnation? {
        try task.isStep
            ? Steps.execution(ofStep: task, &workflows.executions, tx)?.0.incarnation
            : board.posted.state(of: task, tx)?.incarnation
    }

    /// Throws 409 if a report fits a `VoidClaim`, after storing a result that may have to be undone.
    func checkIsNotVoid(
        _ statement: Statement, about task: Name, by agent: Name, _ token: FencingToken, _ tx: inout Transaction
    ) throws(NodeError) {
        guard task.isStep, let claim = try Steps.voidClaim(of: task, agent, token, &workflows.executions, tx) else {
            return
        }
        if case .complete(let completion) = statement {
            let output = TaskOutput(
                value: completion.result ?? .null, parts: completion.parts, metadata: completion.metadata)
            let isRepeated = claim.undoable.contains { place in place.record.results.contains { $0.output == output } }
            if !isRepeated, let place = claim.undoable.first(where: { $0.record.results.isEmpty }),
                let attempt = place.record.attempt(of: agent, token)
            {
                let cluster = ClusterView(&tx, decides: false, isStrict: false)
                var result = TaskResult(of: attempt, output, at: cluster.nowMs)
                result.isLate = true
                let field = cluster.decisionField(place.address.prefix + TaskField.results.prefix, of: cluster.me)
                let changes: [DocumentMap.Change] = [.set(field: field, value: result.encoded())]
                try Steps.reserve(changes, for: task, &workflows.executions, tx)
                _ = try tx.put(place.address.document, changes)
            }
        }
        throw .conflict(
            "\(agent.shown) was given token \(token.rawValue) of task \(task.shown) for work that a merge has made "
                + "void, so this report does not count; stop working on it, and claim another task")
    }

    /// A task has ended or asks a question. Waiting for any write would run every request again at each renewal.
    static func attention(_ task: Name) -> WaitKey { .condition("task attention", task) }
}
