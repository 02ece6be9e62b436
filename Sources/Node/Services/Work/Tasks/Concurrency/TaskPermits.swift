import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Applies concurrency keys and the limits of agents to tasks.
enum TaskPermits {
    /// How long a granted slot waits for its agent to take the task, in milliseconds.
    static let unusedSlotMs: UInt64 = 1_000

    /// The pause between checks of work whose agents are stopping, in milliseconds.
    static let stoppingCheckMs: UInt64 = 250

    /// The proposal with which a coordinator has a claim sent again, because it cannot keep the request waiting.
    static let awaitsPermit: JSONValue = "permit"

    /// Whether a task is available, and waits neither for its concurrency key nor for an earlier attempt.
    static func mayStart(_ state: TaskState, _ tx: borrowing Transaction) -> Bool {
        guard state.isAvailable, !awaitsStop(state, tx) else { return false }
        return state.terms.concurrencyKey == nil || !Permits.awaitsKey(.task(state.id), tx)
    }

    /// Whether a retry would share its permit with an attempt that has timed out and may still run. An agent that has
    /// lost its lease or its connection is presumed dead, and delays no retry.
    static func awaitsStop(_ state: TaskState, _ tx: borrowing Transaction) -> Bool {
        guard state.attempts > 0, state.isAvailable, runsUnderPermit(state, tx) else { return false }
        let (record, nowMs) = (state.record, tx.nowMs)
        return record.unreportedAttempts.contains {
            $0.error == WorkFailure.timedOut
                && nowMs < record.busyUntilMs($0, workEndMs: nil, isStrict: state.terms.strict, isKeyed: false)
        }
    }

    /// Whether an agent's limit lets it have a task now. If not, this requests a slot, whose grant causes another check
    /// of the task.
    static func acquireSlot(of agent: Name, for state: TaskState, _ tx: inout Transaction) throws(NodeError) -> Bool {
        guard tx.agents.clusterConcurrency(of: agent) != nil else { return true }
        if let slot = slot(of: agent, for: state, tx) { return slot.state == .granted }
        try Permits.add(Permit(forAgent: agent, state), for: .task(state.id), &tx)
        return false
    }

    /// Counts a running attempt that has no slot, because it began before its agent had a limit.
    static func occupySlot(for state: TaskState, _ tx: inout Transaction) throws(NodeError) {
        guard let agent = state.active?.agent, tx.agents.clusterConcurrency(of: agent) != nil,
            slot(of: agent, for: state, tx) == nil
        else { return }
        var permit = Permit(forAgent: agent, state)
        permit.state = .granted
        try Permits.add(permit, for: .task(state.id), &tx)
    }

    private static func slot(of agent: Name, for state: TaskState, _ tx: borrowing Transaction) -> Permit? {
        tx.reading(Permits.self) { $0.slot(of: agent, for: state.id) }
    }

    /// A connection with capacity, of an agent at which a task has a slot.
    static func workerWithSlot(for state: TaskState, _ registry: borrowing TaskRegistry, _ tx: borrowing Transaction)
        -> (agent: Name, worker: Worker)?
    {
        let agents = Permits.permits(of: .task(state.id), tx).filter { $0.resource == .agent && $0.state == .granted }
            .map(\.name)
        guard !agents.isEmpty, let need = state.need(tx).restricted(to: agents) else { return nil }
        return registry.board.workers.free(
            registry.board.workers.narrow(need, to: state.subject), for: state.ticket, tx
        ).first.map {
            ($0.agent, $0.worker)
        }
    }

    /// Whether a claim by id can be decided now. If not, its key or a slot is free, and is about to be granted.
    ///
    /// - Throws: 409 if the task has to wait for its key or an earlier attempt, or the agent is at its limit.
    static func admitClaim(of agent: Name, _ decider: TaskDecider, _ tx: inout Transaction) throws(NodeError) -> Bool {
        let state = decider.state
        guard state.status == .open else { return true }
        if awaitsStop(state, tx) {
            throw .conflict(
                "an attempt at task \(state.id.shown) has timed out, but its agent has not confirmed with `fail` that "
                    + "it has stopped; claim it later, or use POST /api/tasks/claim")
        }
        if let reason = Permits.reason(toWaitForKey: state.keyedWork, tx) {
            if tx.reading(Permits.self, { $0.isNextForKey(state.keyedWork) }) { return false }
            throw .conflict("task \(state.id.shown) is \(reason); claim it later, or use POST /api/tasks/claim")
        }
        guard tx.agents.clusterConcurrency(of: agent) != nil, Self.slot(of: agent, for: state, tx)?.state != .granted
        else {
            return true
        }
        // A claim that would be refused must not take a slot.
        var (trial, effects) = (decider, [TaskDecider.Effect]())
        try trial.handle(.claim(agent, leaseMs: nil), into: &effects)
        if let reason = Permits.reason(toWaitForAgent: agent, tx) {
            throw .conflict("\(reason); claim task \(state.id.shown) when one of its other tasks has ended")
        }
        return try Self.acquireSlot(of: agent, for: state, &tx)
    }

    /// Runs at the node that has received a claim, after the proposal `awaitsPermit`.
    static func repeatClaim(_ tx: borrowing Transaction) throws(NodeError) -> Response<TaskView> {
        guard tx.now.milliseconds(since: tx.call.startedAt) < tx.settings.ackTimeoutMs else {
            throw .unavailable(
                "the task's concurrency key or the agent's slot was not granted in time; retry in a moment")
        }
        return .restart
    }

    /// Whether other work may be waiting for a task's agent to stop.
    static func runsUnderPermit(_ state: TaskState, _ tx: borrowing Transaction) -> Bool {
        guard Permits.permits(of: .task(state.id), tx).isEmpty else { return true }
        return state.inheritsKey
    }

    /// The key under which a task runs: its own, or that of the first execution of its tree.
    static func concurrencyKey(of state: TaskState, _ registry: borrowing TaskRegistry, _ tx: borrowing Transaction)
        -> Name?
    {
        guard let execution = state.holdingExecution else { return state.terms.concurrencyKey }
        guard tx.reading(Permits.self, { !$0.all.isEmpty }) else { return nil }
        return Permits.key(of: .execution(registry.workflows.executions.index.root(of: execution)), tx)
    }

    /// Records that the agent of an attempt has stopped. Its last report shows that, even if it is refused. Returns
    /// whether this has changed the task.
    @discardableResult
    static func noteStop(
        of agent: Name, _ token: FencingToken, in state: TaskState, _ registry: borrowing TaskRegistry,
        _ tx: inout Transaction
    ) throws(NodeError)
        -> Bool
    {
        guard let attempt = awaitedAttempt(of: agent, token, in: state, tx) else { return false }
        try registry.put(TaskField.stopped[attempt.stopKey].set(tx.nowMs), in: state, isLimited: false, &tx)
        return true
    }

    /// Records that the agent of an interrupted attempt is still busy. Its heartbeat shows that, although it is refused.
    static func noteHeartbeat(
        of agent: Name, _ token: FencingToken, in state: TaskState, _ registry: borrowing TaskRegistry,
        _ tx: inout Transaction
    )
        throws(NodeError)
    {
        guard state.active?.covers(agent, token) != true, let attempt = awaitedAttempt(of: agent, token, in: state, tx),
            state.record.stoppingMs[attempt.stopKey, default: 0] + TaskRecord.stopGraceMs / 4 <= tx.nowMs
        else { return }
        try registry.put(TaskField.stopping[attempt.stopKey].set(tx.nowMs), in: state, isLimited: false, &tx)
    }

    /// An agent's attempt, if other work may have to wait for it to stop.
    private static func awaitedAttempt(
        of agent: Name, _ token: FencingToken, in state: TaskState, _ tx: borrowing Transaction
    )
        -> TaskAttempt?
    {
        guard runsUnderPermit(state, tx) else { return nil }
        return state.record.unreportedAttempts.last { $0.covers(agent, token) }
    }

    static func need(for permit: Permit, _ registry: inout TaskRegistry, _ tx: borrowing Transaction) throws(NodeError)
        -> PermitNeed
    {
        guard tx.documents.exists(permit.document), let work = permit.work else { return .over }
        // A permit may return after its work has moved to the disk, and its queue must not depend on that blob.
        if tx.documents.fieldCount(of: permit.document) == 1, try MovedDetails(of: permit.document, tx) != nil {
            return .over
        }
        switch work {
        case .task(let id):
            guard !tx.cluster.isQuarantined(.task, id) else { return .ongoing }
            let own = try registry.find(id, tx)?.need(for: permit, nowMs: tx.nowMs) ?? .over
            return try own == .over && permit.resource == .key
                ? ExecutionKeys.keyNeed(ofTree: .task(id), &registry.workflows.executions, tx) : own
        case .execution(let id): return try ExecutionKeys.keyNeed(of: id, &registry.workflows.executions, tx)
        }
    }
}

extension TaskState {
    /// The work whose concurrency key it has to wait for.
    var keyedWork: Permit.Work { holdingExecution.map { .execution($0) } ?? .task(id) }
}
