import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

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

    var ticket: Workers.Ticket {
        Workers.Ticket(
            priority: terms.settings.priority, createdMs: createdMs, index: offer?.index ?? 0, task: id,
            subject: subject, isStrict: terms.strict, suspendedBy: status == .open ? highest?.instance : nil)
    }

    /// The connection over which its agent received it; nil if the agent has claimed it by its id.
    var worker: Workers.Worker? { claimed?.worker }

    /// Throws 507 if the disk has no room for another attempt or step. A cancelled task continues, so that it can be deleted.
    func checkRoomToAdvance(_ tx: borrowing Transaction) throws(NodeError) {
        if cancellation == nil { try tx.cluster.checkRoomForWork() }
    }
}

/// The coordinator's part in matching tasks with the agents that wait for work.
extension Tasks {
    /// Assigns waiting tasks, in the order of their priority, while agents have capacity.
    mutating func assignWaiting(_ tx: inout Transaction) {
        guard board.workers.hasAssignments(at: tx.now) else { return }
        // This runs several times in a turn. Each call must advance, but in a busy turn all calls share one budget.
        if assigning.turn != tx.now { assigning = (tx.now, 0) }
        let (before, used) = (tx.meter.total, tx.meter.isExhausted ? assigning.steps : 0)
        defer { assigning.steps += tx.meter.total - before }
        let slice = tx.meter.slice(steps: max(1, Meter.backgroundStepsPerTurn / 2 - used))
        while !tx.meter.isOver(slice), let task = board.workers.next(tx) {
            tx.meter.beginUnit()
            do throws(NodeError) {
                guard let state = try find(task, tx), mayStart(state, tx), state.offer?.refusal == nil,
                    tx.coordinator(of: state.address.document) == tx.cluster.me,
                    let (connection, agent) = choose(for: state, tx)
                else {
                    documents.retry(task, tx)
                    continue
                }
                var decider = Self.decider(of: state, decides: true, &tx)
                try grant(to: agent, at: connection, &decider, &tx)
                board.workers.note(task, heldBy: decider.state.worker)
                // While it waits for a slot of this agent, another one may take it.
                if decider.state.isAvailable { documents.retry(task, tx) }
            } catch {
                // For example, a strict task has lost its majority, or the memory for documents is full.
                documents.retry(task, tx)
            }
        }
    }

    /// Gives an open task to an agent, or fails it if its input cannot be computed. Without a connection, the task is
    /// reserved for the agent. The task stays open if it has to wait for a slot of the agent.
    private mutating func grant(
        to agent: Name, at connection: Workers.Worker?, _ decider: inout TaskDecider, _ tx: inout Transaction
    ) throws(NodeError) {
        var state = decider.state
        try state.checkRoomToAdvance(tx)
        state.applyDefaults(of: agent, tx)
        if state.defaults != decider.state.defaults { decider = Self.decider(of: state, decides: true, &tx) }
        guard try hasValidInput(&decider, &tx), try Self.acquireSlot(of: agent, for: decider.state, &tx) else { return }
        let isAward = connection == nil && decider.state.offer == nil
        try apply(isAward ? .award(agent) : .claim(agent, leaseMs: nil, at: connection), to: &decider, &tx)
        counters.given += 1
    }

    /// Fails a step whose input cannot be computed. The agent's node computes it again, and must not fail then.
    mutating func hasValidInput(_ decider: inout TaskDecider, _ tx: inout Transaction) throws(NodeError) -> Bool {
        do throws(NodeError) { _ = try input(of: decider.state, tx) } catch {
            try apply(.reject(error.message, .init(error)), to: &decider, &tx)
            return false
        }
        return true
    }

    /// Makes the coordinator's decisions that depend on workers or on the task's execution, and queues an open task.
    ///
    /// - Parameter timerMs: The deadline whose timer has fired, if any.
    /// - Returns: The time of the next check, in milliseconds since the Unix epoch.
    mutating func supervise(
        _ decider: inout TaskDecider, timerMs: UInt64?, _ tx: inout Transaction
    ) throws(NodeError) -> UInt64? {
        let (state, absentUntilMs) = (decider.state, absent.removeValue(forKey: decider.id))
        if state.offer?.isDispatched == true, try acceptResponse(&decider, &tx) { return nil }
        guard !state.status.isFinal else { return nil }
        // A worker that connects again would be given its claim, and begin work that it may have finished since.
        if state.isPausedByRestore, state.claimed != nil {
            try apply(.lost, to: &decider, &tx)
            return nil
        }
        try Self.occupySlot(for: state, &tx)
        if let reason = state.offer?.refusal, !state.isDraining {
            try apply(.reject(reason), to: &decider, &tx)
        } else if let resumption = state.record.pendingResumption, !state.isClaimed, !decider.lacksMajority {
            // The write causes another check.
            try carryOut(resumption, of: state, &tx)
        } else if awaitsStop(state, tx) {
            return tx.nowMs + Self.stoppingCheckMs
        } else if mayStart(state, tx), !decider.lacksMajority {
            try place(&decider, &tx)
        } else if let claim = state.claimed, let worker = claim.worker, !claim.isProposal,
            !worker.connection.session.isPoll
        {
            if board.workers.isConnected(worker) {
                if unaffirmed.remove(state.id) != nil { try apply(.reaffirm, to: &decider, &tx) }
                return nil
            }
            let same = board.workers.reconnection(of: worker, for: state, tx)
            let other = board.workers.connection(of: worker.agent, for: state, tx)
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
                try apply(.claim(claim.agent, leaseMs: nil, at: same), to: &decider, &tx)
            } else if let other, let absentUntilMs, absentUntilMs <= max(tx.nowMs, timerMs ?? 0) {
                // Another process starts the work again, so the holder has had time to return. A strict move is refused
                // until the majority has renewed this node's lease, and the retry must not start the wait again.
                absent[state.id] = absentUntilMs
                try apply(.claim(claim.agent, leaseMs: nil, at: other), to: &decider, &tx)
                absent[state.id] = nil
            } else if let absentUntilMs, absentUntilMs == timerMs {
                try apply(.lost, to: &decider, &tx)
                counters.lost += 1
            } else {
                absent[state.id] = absentUntilMs ?? max(tx.nowMs + Presence.reconnectMs, heldUntilMs)
            }
        }
        return absent[state.id]
    }

    /// Passes on the response to the latest attempt at a dispatched task. Returns whether that has changed the task.
    private mutating func acceptResponse(_ decider: inout TaskDecider, _ tx: inout Transaction) throws(NodeError)
        -> Bool
    {
        let state = decider.state
        guard state.results.isEmpty, let attempt = state.record.attempts.last else { return false }
        if state.offer?.isAmbiguous(attempt) == true { return false }
        let isRunning = state.claimed?.firstToken == attempt.token
        switch workflows.response(to: state.id, attempt: attempt, tx) {
        case .result(let value):
            do throws(NodeError) {
                return try apply(.complete(attempt.agent, attempt.token, TaskOutput(value: value)), to: &decider, &tx)
                    != nil
            } catch {
                guard error.category != .notReady else { throw error }
                guard isRunning else { return false }
                // The response stays in the log, and the next check reads it again.
                guard error.code != .limitReached else { throw error }
                return try apply(.reject(error.message, .init(error)), to: &decider, &tx) != nil
            }
        case .failure(let reason) where isRunning:
            try noteStop(of: attempt.agent, attempt.token, in: state, &tx)
            let failure = FailureReport(reason: reason)
            return try apply(.fail(attempt.agent, attempt.token, failure), to: &decider, &tx) != nil
        case .failure, nil: return false
        }
    }

    /// Dispatches an open task, reserves it for a bidder that is not connected, or queues it.
    private mutating func place(_ decider: inout TaskDecider, _ tx: inout Transaction) throws(NodeError) {
        let state = decider.state
        if state.offer?.isDispatched == true {
            return try grant(to: state.terms.reservedFor.first ?? "", at: nil, &decider, &tx)
        }
        if let (agent, worker) = workerWithSlot(for: state, tx) {
            return try grant(to: agent, at: worker, &decider, &tx)
        }
        if !state.bids.isEmpty, let (connection, agent) = choose(for: state, tx), connection == nil {
            return try grant(to: agent, at: nil, &decider, &tx)
        }
        let ticket = state.ticket
        // An error must not wait for an agent that may never come. The later elements of a list are checked in their
        // turn.
        if board.workers.enqueue(ticket, for: state.need(tx), nowMs: tx.nowMs) || ticket.index == 0 {
            _ = try hasValidInput(&decider, &tx)
        }
    }

    /// Chooses one of the agents that fit a task and have capacity. The agent that held it last is the last choice,
    /// unless it has suspended the task.
    private func choose(
        for state: TaskState, _ tx: borrowing Transaction
    ) -> (connection: Workers.Worker?, agent: Name)? {
        let (terms, last, need) = (state.terms, state.last, board.workers.narrow(state.need(tx), to: state.subject))
        if let instance = state.ticket.suspendedBy, let ofLast = last.flatMap({ need.restricted(to: [$0]) }),
            let same = board.workers.free(ofLast, for: state.ticket, tx).first, same.worker.instance == instance
        {
            return (same.worker, same.agent)
        }
        // A choice by signals draws a success rate for every agent.
        let all = board.workers.free(
            need, for: state.ticket, atMost: terms.choice == .signals ? .max : Workers.shortlist, tx)
        let others = all.filter { $0.agent != last }
        let free = others.isEmpty ? all : others
        for bid in state.bids where bid.agent != last && need.fits(bid.agent, tx) {
            let connection = need.restricted(to: [bid.agent]).flatMap {
                board.workers.free($0, for: state.ticket, tx).first?.worker
            }
            // A bidder that is not connected has to claim the task.
            if connection != nil || !board.workers.isConnected(bid.agent) { return (connection, bid.agent) }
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
        let draws = free.map { Tasks.sampleSuccessRate(of: $0.agent, for: terms, seed: seed, tx) }
        return zip(free, draws).max { $0.1 < $1.1 }.map { ($0.0.worker, $0.0.agent) }
    }
}
