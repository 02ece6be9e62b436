import CRDT
import Engine
import Gossip
import JSON
import Kit
import Tasks

/// Tasks that were posted by themselves (docs/guides/tasks.md) go to agents that wait for work, as steps do. The service `Tasks`
/// decides about them; this one knows who has room.
extension Workflows {
    /// What stands for a posted task where others are executions.
    private static let postedPrefix = "\u{0}"

    /// `advance` runs it for the tasks that `Tasks` has looked at.
    static let postedTasks = Reconciler<Self>(\.posted) { service, task, _, tx in
        try tx.with(Tasks.self) { service.handOut(task, &$0, &$1) }
        return .onChange
    }

    /// Looks at an execution or a posted task again, because an agent may have room for it.
    mutating func goOn(_ key: Name) {
        if let task = key.text.dropping(prefix: Self.postedPrefix) { return posted.recheck(Name(task)) }
        documents.recheck(key)
        hasWokenExecutions = true
    }

    /// Gives posted tasks to agents, and brings those to them that they were given.
    mutating func handOut(_ tx: inout Transaction) {
        for key in (try? tx.with(Tasks.self) { tasks, _ in tasks.takeChanged() }) ?? [] { posted.recheck(key) }
        for (key, due) in absent where due <= tx.now { posted.recheck(key) }
        Self.postedTasks.run(&self, &tx)
    }

    private mutating func handOut(_ key: Name, _ tasks: inout Tasks, _ tx: inout Transaction) {
        let own = Name(Self.postedPrefix + key.text)
        workers.stopWaiting(own)
        let state = try? tasks.state(of: key, tx)
        if state?.status == .open { open.insert(key) } else { open.remove(key) }
        let claim = state?.claimed.flatMap { $0.seat == nil ? nil : $0 }
        note(own, claim, tx)
        deliver(key, state, claim, tasks, &tx)
        guard let state, claim?.isProposal != true, tasks.decides(about: key, tx) else { return absent[key] = nil }
        do {
            if let claim, let seat = claim.seat, !Workers.isPoll(seat.session),
                workers.workers[seat]?.agent != claim.agent
            {
                // An agent that seems gone may still work on a strict task, so that stays with it until the lease ends.
                if state.terms.strict, workers.seat(of: claim.agent) == nil || !tx.cluster.isPresent(seat.node) {
                    return absent[key] = nil
                }
                return try wait(for: claim.agent, key, &tasks, &tx)
            }
            absent[key] = nil
            guard state.status == .open, state.bidsUntilMs == nil else { return }
            let agents = state.bids.isEmpty ? state.terms.reservedFor : state.bids.map(\.agent)
            let need = Workers.Need(agents: agents, skills: state.terms.skills, isIntroduced: true)
            guard let (seat, agent) = choose(state, need, tx) else { return workers.wait(own, for: need) }
            try tasks.give(key, to: agent, at: seat, &tx)
            counters.given += 1
            note(own, try tasks.state(of: key, tx).claimed, tx)
        } catch {
            // A strict task on the smaller side of a partition, or no room for more documents.
            absent[key] = tx.now.advanced(milliseconds: ExecutionDecider.reconnectMs)
        }
    }

    /// Who gets a task, of those that can do it and have room. Whoever had it last comes last.
    private func choose(
        _ state: TaskState, _ need: Workers.Need, _ tx: borrowing Transaction
    ) -> (seat: ConsumerID?, agent: Name)? {
        let (terms, last) = (state.terms, state.last)
        let all = workers.free(need, tx).filter {
            terms.reward == 0 || tx.agents.price(of: $0.agent) <= Double(terms.reward)
        }
        let others = all.filter { $0.agent != last }
        let free = others.isEmpty ? all : others
        if let bid = state.bids.first(where: { bid in
            bid.agent != last && need.fits(bid.agent, tx)
                && (free.contains { $0.agent == bid.agent } || workers.seat(of: bid.agent) == nil)
        }) {
            // Whoever is not connected has to fetch it.
            return (free.first { $0.agent == bid.agent }?.seat, bid.agent)
        }
        guard terms.choice == .signals else {
            // Reputations that differ little count as equal, or the first one would get everything.
            func rank(_ one: (seat: ConsumerID, agent: Name, load: Int)) -> (Int, Int, Double, Int) {
                let quality = Int(Reputation(of: one.agent, tx).quality * 10)
                return (-quality, one.load, tx.agents.price(of: one.agent), one.seat.node == tx.cluster.me ? 0 : 1)
            }
            let ranked = free.map { (rank: rank($0), one: $0) }
            return ranked.min { $0.rank != $1.rank ? $0.rank < $1.rank : $0.one.seat < $1.one.seat }.map {
                ($0.one.seat, $0.one.agent)
            }
        }
        // The same task falls to the same agent, whoever computes it.
        let text = Array("\(terms.id)\u{0}\(state.attempts)".utf8)
        let weights = free.map { Tasks.strength(of: $0.agent, for: terms, tx) }
        var point = Double(XXH64.hash(text.span.bytes) >> 11) / Double(1 << 53) * weights.reduce(0, +)
        for (one, weight) in zip(free, weights) {
            point -= weight
            if point < 0 { return (one.seat, one.agent) }
        }
        return free.last.map { ($0.seat, $0.agent) }
    }

    /// Notes who does a posted task, so that its agent is given no more than it takes.
    private mutating func note(_ own: Name, _ claim: TaskClaim?, _ tx: borrowing Transaction) {
        var (seats, orphans) = ([String: ConsumerID](), Set<Name>())
        if let claim, let seat = claim.seat {
            if workers.workers[seat] != nil { seats[""] = seat } else { orphans.insert(claim.agent) }
        }
        for other in workers.note(own, seats, orphans: orphans, tx) { goOn(other) }
    }

    /// The agent that has a task is gone. Where it connects again, it gets the task once more; if it stays away, somebody else
    /// does.
    private mutating func wait(
        for agent: Name, _ key: Name, _ tasks: inout Tasks, _ tx: inout Transaction
    ) throws {
        if let seat = workers.seat(of: agent) {
            absent[key] = nil
            try tasks.give(key, to: agent, at: seat, &tx)
        } else if let due = absent[key] {
            guard due <= tx.now else { return }
            absent[key] = nil
            counters.lost += 1
            try tasks.takeBack(key, &tx)
        } else {
            absent[key] = tx.now.advanced(milliseconds: ExecutionDecider.reconnectMs)
        }
    }

    /// Sends the agent here the task that it was given, and tells others that they have it no more.
    private mutating func deliver(
        _ id: Name, _ state: TaskState?, _ claim: TaskClaim?, _ tasks: Tasks, _ tx: inout Transaction
    ) {
        for (session, given) in sent {
            guard let token = given[id] else { continue }
            // A request that has received the task keeps it when another coordinator renews the claim.
            if claim?.seat?.session == session, claim?.token == token || Workers.isPoll(session) { continue }
            withdraw(id, from: session, isDone: state?.status == .completed, &tx)
        }
        guard let state, let claim, let seat = claim.seat, seat.node == tx.cluster.me else { return }
        guard !claim.isProposal else { return holdPoll(seat.session, tx) }
        let isWanted = hand(id, claim.token, to: claim.agent, at: seat.session, &tx) { _ in
            let terms = state.terms
            return Assignment(
                id: id, description: terms.description, createdBy: terms.createdBy, capability: terms.skills.first,
                attempt: claim.attempt, token: claim.token,
                input: terms.input ?? .string(terms.description),
                checkpoint: state.note, deadlineMs: claim.lease.untilMs)
        }
        if !isWanted, !state.isReturned { try? tasks.giveBack(id, claim.token, &tx) }
    }
}
