import Accounts
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Gives the tasks that this node coordinates to workers, and takes them back from those that have gone.
struct Assigner: ~Copyable, Sendable {
    /// The latest event loop iteration in which `assignWaiting` had work, and the steps that it used in it.
    private var assigning = (turn: Instant(microseconds: 0), steps: 0)

    /// The tasks whose agents have disconnected, with the time until which they may return.
    private var absent: [Name: UInt64] = [:]

    /// The tasks that were held when a member died, and may have been given away by that member.
    private var unaffirmed: Set<Name> = []

    private(set) var counters = (given: 0, lost: 0)

    /// Assigns waiting tasks, in the order of their priority, while agents have capacity.
    mutating func assignWaiting(_ registry: inout TaskRegistry, _ tx: inout Transaction) {
        guard registry.board.workers.hasAssignments(at: tx.now) else { return }
        // This runs several times in a turn. Each call must advance, but in a busy turn all calls share one budget.
        if assigning.turn != tx.now { assigning = (tx.now, 0) }
        let (before, used) = (tx.meter.total, tx.meter.isExhausted ? assigning.steps : 0)
        defer { assigning.steps += tx.meter.total - before }
        let slice = tx.meter.slice(steps: max(1, Meter.backgroundStepsPerTurn / 2 - used))
        while !tx.meter.isOver(slice), let task = registry.board.workers.next(tx) {
            tx.meter.beginUnit()
            do throws(NodeError) {
                guard let state = try registry.find(task, tx), TaskPermits.mayStart(state, tx), state.refusal == nil,
                    tx.coordinator(of: state.address.document) == tx.cluster.me,
                    let (connection, agent) = choose(for: state, registry, tx)
                else {
                    registry.documents.retry(task, tx)
                    continue
                }
                var decider = TaskRegistry.decider(of: state, decides: true, &tx)
                try grant(to: agent, at: connection, &decider, &registry, &tx)
                registry.board.workers.note(task, heldBy: decider.state.worker)
                // While it waits for a slot of this agent, another one may take it.
                if decider.state.isAvailable { registry.documents.retry(task, tx) }
            } catch {
                // For example, a strict task has lost its majority, or the memory for documents is full.
                registry.documents.retry(task, tx)
            }
        }
    }

    /// Gives an open task to an agent, or fails it if its input cannot be computed. Without a connection, the task is
    /// reserved for the agent. The task stays open if it has to wait for a slot of the agent.
    private mutating func grant(
        to agent: Name, at connection: Worker?, _ decider: inout TaskDecider, _ registry: inout TaskRegistry,
        _ tx: inout Transaction
    ) throws(NodeError) {
        var state = decider.state
        try state.checkRoomToAdvance(tx)
        state.applyDefaults(of: agent, tx)
        if state.defaults != decider.state.defaults { decider = TaskRegistry.decider(of: state, decides: true, &tx) }
        guard try registry.hasValidInput(&decider, &tx), try TaskPermits.acquireSlot(of: agent, for: decider.state, &tx)
        else { return }
        let isAward = connection == nil && decider.state.offer == nil
        try registry.apply(isAward ? .award(agent) : .claim(agent, leaseMs: nil, at: connection), to: &decider, &tx)
        counters.given += 1
    }

    /// Makes the coordinator's decisions that depend on workers or on the task's execution, and queues an open task.
    ///
    /// - Parameter timerMs: The deadline whose timer has fired, if any.
    /// - Returns: The time of the next check, in milliseconds since the Unix epoch.
    mutating func supervise(
        _ decider: inout TaskDecider, timerMs: UInt64?, _ registry: inout TaskRegistry, _ tx: inout Transaction
    ) throws(NodeError) -> UInt64? {
        let (state, absentUntilMs) = (decider.state, absent.removeValue(forKey: decider.id))
        if state.isDispatched, try acceptResponse(&decider, &registry, &tx) { return nil }
        guard !state.status.isFinal else { return nil }
        // A worker that connects again would be given its claim, and begin work that it may have finished since.
        if state.isPausedByRestore, state.claimed != nil {
            try registry.apply(.lost, to: &decider, &tx)
            return nil
        }
        try TaskPermits.occupySlot(for: state, &tx)
        if let reason = state.refusal, !state.isDraining {
            try registry.apply(.reject(reason), to: &decider, &tx)
        } else if let resumption = state.record.pendingResumption, !state.isClaimed, !decider.lacksMajority {
            // The write causes another check.
            try registry.carryOut(resumption, of: state, &tx)
        } else if TaskPermits.awaitsStop(state, tx) {
            return tx.nowMs + TaskPermits.stoppingCheckMs
        } else if TaskPermits.mayStart(state, tx), !decider.lacksMajority {
            try place(&decider, &registry, &tx)
        } else if let claim = state.claimed, let worker = claim.worker, !claim.isProposal,
            !worker.connection.session.isPoll
        {
            if registry.board.workers.isConnected(worker) {
                if unaffirmed.remove(state.id) != nil { try registry.apply(.reaffirm, to: &decider, &tx) }
                return nil
            }
            let same = registry.board.workers.reconnection(of: worker, for: state, tx)
            let other = registry.board.workers.connection(of: worker.agent, for: state, tx)
            // A process that seems gone may still work on a strict task, which therefore stays with it until the lease
            // ends. Unless the instance shows that another connection belongs to the same process, the task moves there
            // only if the first connection has closed.
            let hasReconnected = same?.instance != nil
            if state.terms.strict, !hasReconnected, other == nil || tx.cluster.mayBeCutOff(worker.connection.node) {
                return nil
            }
            let heldUntilMs = state.isExclusive ? claim.exclusiveUntilMs : 0
            let absentUntilMs = absentUntilMs.map { max($0, heldUntilMs) }
            if let same {
                try registry.apply(.claim(claim.agent, leaseMs: nil, at: same), to: &decider, &tx)
            } else if let other, let absentUntilMs, absentUntilMs <= max(tx.nowMs, timerMs ?? 0) {
                // Another process starts the work again, so the holder has had time to return. A strict move is refused
                // until the majority has renewed this node's lease, and the retry must not start the wait again.
                absent[state.id] = absentUntilMs
                try registry.apply(.claim(claim.agent, leaseMs: nil, at: other), to: &decider, &tx)
                absent[state.id] = nil
            } else if let absentUntilMs, absentUntilMs == timerMs {
                try registry.apply(.lost, to: &decider, &tx)
                counters.lost += 1
            } else {
                absent[state.id] = absentUntilMs ?? max(tx.nowMs + Presence.reconnectMs, heldUntilMs)
            }
        }
        return absent[state.id]
    }

    /// Passes on the response to the latest attempt at a dispatched task. Returns whether that has changed the task.
    private func acceptResponse(_ decider: inout TaskDecider, _ registry: inout TaskRegistry, _ tx: inout Transaction)
        throws(NodeError)
        -> Bool
    {
        let state = decider.state
        guard state.results.isEmpty, let attempt = state.record.attempts.last else { return false }
        if state.isAmbiguous(attempt) { return false }
        let isRunning = state.claimed?.firstToken == attempt.token
        switch registry.workflows.response(to: state.id, attempt: attempt, tx) {
        case .result(let value):
            do throws(NodeError) {
                return try registry.apply(
                    .complete(attempt.agent, attempt.token, TaskOutput(value: value)), to: &decider, &tx)
                    != nil
            } catch {
                guard error.category != .notReady else { throw error }
                guard isRunning else { return false }
                // The response stays in the log, and the next check reads it again.
                guard error.code != .limitReached else { throw error }
                return try registry.apply(.reject(error.message, .init(error)), to: &decider, &tx) != nil
            }
        case .failure(let reason) where isRunning:
            try TaskPermits.noteStop(of: attempt.agent, attempt.token, in: state, registry, &tx)
            let failure = FailureReport(reason: reason)
            return try registry.apply(.fail(attempt.agent, attempt.token, failure), to: &decider, &tx) != nil
        case .failure, nil: return false
        }
    }

    /// Dispatches an open task, reserves it for a bidder that is not connected, or queues it.
    private mutating func place(_ decider: inout TaskDecider, _ registry: inout TaskRegistry, _ tx: inout Transaction)
        throws(NodeError)
    {
        let state = decider.state
        if state.isDispatched {
            return try grant(to: state.terms.reservedFor.first ?? "", at: nil, &decider, &registry, &tx)
        }
        if let (agent, worker) = TaskPermits.workerWithSlot(for: state, registry, tx) {
            return try grant(to: agent, at: worker, &decider, &registry, &tx)
        }
        if !state.bids.isEmpty, let (connection, agent) = choose(for: state, registry, tx), connection == nil {
            return try grant(to: agent, at: nil, &decider, &registry, &tx)
        }
        let ticket = state.ticket
        // An error must not wait for an agent that may never come. The later elements of a list are checked in their
        // turn.
        if registry.board.workers.enqueue(ticket, for: state.need(tx), nowMs: tx.nowMs) || ticket.index == 0 {
            _ = try registry.hasValidInput(&decider, &tx)
        }
    }

    /// Chooses one of the agents that fit a task and have capacity. The agent that held it last is the last choice,
    /// unless it has suspended the task.
    private func choose(
        for state: TaskState, _ registry: borrowing TaskRegistry, _ tx: borrowing Transaction
    ) -> (connection: Worker?, agent: Name)? {
        let (terms, last, need) = (
            state.terms, state.last, registry.board.workers.narrow(state.need(tx), to: state.subject)
        )
        if let instance = state.ticket.suspendedBy, let ofLast = last.flatMap({ need.restricted(to: [$0]) }),
            let same = registry.board.workers.free(ofLast, for: state.ticket, tx).first,
            same.worker.instance == instance
        {
            return (same.worker, same.agent)
        }
        // A choice by signals draws a success rate for every agent.
        let all = registry.board.workers.free(
            need, for: state.ticket, atMost: terms.choice == .signals ? .max : Workers.shortlist, tx)
        let others = all.filter { $0.agent != last }
        let free = others.isEmpty ? all : others
        for bid in state.bids where bid.agent != last && need.fits(bid.agent, tx) {
            let connection = need.restricted(to: [bid.agent]).flatMap {
                registry.board.workers.free($0, for: state.ticket, tx).first?.worker
            }
            // A bidder that is not connected has to claim the task.
            if connection != nil || !registry.board.workers.isConnected(bid.agent) { return (connection, bid.agent) }
        }
        guard free.count > 1 else { return free.first.map { ($0.worker, $0.agent) } }
        guard terms.choice == .signals else {
            let ranked = free.map { agent, worker, load in
                let quality = Int(Reputation(of: agent, tx).qualityInTasks * 10)
                let distance = worker.connection.node == tx.cluster.me ? 0 : 1
                return (
                    rank: (-quality, load, tx.agents.price(of: agent), distance, worker.connection),
                    agent: agent, worker: worker
                )
            }
            return ranked.min { $0.rank < $1.rank }.map { ($0.worker, $0.agent) }
        }
        // The choice is random, but every node makes the same one.
        let text = Array("\(terms.id)\u{0}\(state.attempts)".utf8)
        let seed = XXH64.hash(text.span.bytes)
        let draws = free.map { SkillSignals.sampleSuccessRate(of: $0.agent, for: terms, seed: seed, tx) }
        return zip(free, draws).max { $0.1 < $1.1 }.map { ($0.0.worker, $0.0.agent) }
    }

    /// Records the agent that works on a task, and wakes the requests that wait for its end. Nil means that it is over.
    mutating func noteWorker(
        of task: Name, _ state: TaskState?, _ registry: inout TaskRegistry, _ tx: borrowing Transaction
    ) {
        if state?.isActive != true {
            absent[task] = nil
            unaffirmed.remove(task)
        }
        registry.board.workers.note(task, heldBy: state?.active?.worker)
        registry.board.claims.note(task, claimedBy: state?.active?.agent)
        registry.board.asking[task] = state.flatMap { AskingTask($0, at: tx.nowMs) }
        if state?.needsAttention(at: tx.nowMs) ?? true { tx.wake(TaskRegistry.attention(task)) }
    }

    /// Records where an available task waits for an agent: in this node's queue, or in that of another coordinator.
    func queue(
        _ task: Name, _ state: TaskState?, isHere: Bool, _ registry: inout TaskRegistry, _ tx: borrowing Transaction
    ) {
        if !isHere { registry.board.workers.dequeue(task) }
        let rival = state.flatMap { !isHere && TaskPermits.mayStart($0, tx) && !$0.isDispatched ? $0 : nil }
        registry.board.workers.note(
            task, waitingElsewhere: rival.map { .init(priority: $0.terms.settings.priority, need: $0.need(tx)) })
    }

    /// A member that has died may have given away any task that is held now.
    mutating func noteMembersChanged(_ registry: borrowing TaskRegistry, _ tx: borrowing Transaction) {
        unaffirmed = tx.cluster.mayBePartitioned ? Set(registry.board.workers.heldTasks) : []
    }

    mutating func forgetAbsence(at task: Name) { absent[task] = nil }
}

extension TaskState {
    func need(_ tx: borrowing Transaction) -> Workers.Need {
        guard let offer else {
            return Workers.Need(
                agents: bids.isEmpty ? terms.reservedFor : bids.map(\.agent), skills: terms.skills, isPosted: true,
                maximumPrice: terms.reward, restrictions: record.allowedAgents.map { [$0.grants] } ?? [],
                prompts: terms.reservedFor.filter { Prompt.exists($0, tx) })
        }
        var need = Workers.Need(step: terms.reservedFor.first, skills: terms.skills, tx)
        need.restrictions = offer.restrictions
        need.excludedVersions = excludedVersions
        return need
    }

    var ticket: TaskTicket {
        TaskTicket(
            priority: terms.settings.priority, createdMs: createdMs, index: position, task: id,
            subject: subject, isStrict: terms.strict, suspendedBy: status == .open ? highest?.instance : nil)
    }

    /// The connection over which its agent received it; nil if the agent has claimed it by its id.
    var worker: Worker? { claimed?.worker }

    /// Throws 507 if the disk has no room for another attempt or step. A cancelled task continues, so that it can be deleted.
    func checkRoomToAdvance(_ tx: borrowing Transaction) throws(NodeError) {
        if cancellation == nil { try tx.cluster.checkRoomForWork() }
    }
}
