import Accounts
import CRDT
import Engine
import Gossip
import JSON
import Kit

/// What tasks pay, what agents ask for them, and which agents do them best (docs/guides/market.md).
extension Tasks {
    /// A task that a client wants to post.
    struct Posting: Sendable {
        let call: Call
        let terms: TaskTerms

        /// What this node has to be able to spend.
        var wanted: SharesWanted { Accounts.wanted(terms.reward, of: terms.createdBy) }
    }

    // MARK: - Rewards

    /// When a node looks again at a reward that it cannot pay or return yet, and at one that other nodes hold. Milliseconds.
    private static let paysLaterMs: UInt64 = 1_000
    private static let othersPayMs: UInt64 = 10_000

    /// Tries again to post tasks whose reward this node could not spend before.
    mutating func placeUnpaid(_ tx: inout Transaction) {
        for request in unpaid.takeReady(tx.now) {
            let terms = request.content.terms
            do throws(NodeError) {
                if let known = try? state(of: terms.id, tx) {
                    guard known.terms == terms else { throw .conflict("task \(terms.id.shown) was posted meanwhile") }
                    reaction.reply(request.id, Self.view(of: known, tx))
                    tx.complete(request.id, isWritten: false)
                } else if let answer = try place(request.content, &tx) {
                    reaction.reply(request.id, answer.reply, answer.view)
                    tx.complete(request.id, isWritten: true)
                } else if request.isLate(tx.now) {
                    throw Accounts.unreachable(terms.reward, of: terms.createdBy, tx)
                } else {
                    unpaid.keep(request, for: request.content.wanted, &tx)
                }
            } catch {
                tx.refuseDeferred(request.id, error)
            }
        }
    }

    /// Whether some node still holds a part of a task's reward.
    func owes(_ state: TaskState, _ tx: borrowing Transaction) -> Bool {
        guard state.terms.reward > 0 else { return false }
        return tx.counter(TaskState.rewardName, of: DocumentKind.task.name(state.terms.id)).map { $0.value > 0 }
            ?? false
    }

    /// Pays for a task that is over with what this node holds of its reward, or returns that to whoever posted it. Each node
    /// spends only its own part, so nothing is paid twice. Returns when to look again, in milliseconds since the Unix epoch,
    /// if something of the reward is left.
    func settle(_ state: TaskState, _ tx: inout Transaction) -> UInt64? {
        let (name, nowMs) = (DocumentKind.task.name(state.terms.id), tx.nowMs)
        guard state.terms.reward > 0, var reward = BoundedCounter(TaskState.rewardName, of: name, tx), reward.value > 0
        else {
            return nil
        }
        let (me, share) = (tx.cluster.me, reward.share(of: tx.cluster.me))
        guard share > 0 else { return nowMs + Self.othersPayMs }
        guard tx.cluster.canDecide else { return nowMs + Self.paysLaterMs }
        // Both sides of a partition may have posted it. Then one part pays, and the other one returns.
        let payer = reward.slots.filter { $0.value.added > 0 }.keys.min() ?? me
        let pays = payer == me || reward[me].inherited[payer] != nil
        let worker = pays && state.paid == .null ? state.result?.agent : nil
        // Whoever is away may have a result, or may have renewed a claim that has failed here.
        guard worker != nil || !tx.cluster.mayBePartitioned else { return nowMs + Self.paysLaterMs }
        let price = worker.map { min(state.price(of: $0), Int(share)) } ?? 0
        _ = reward.spend(share, by: me)
        var changes = [reward.change(TaskState.rewardName, in: DocumentKind.task.name(state.terms.id), tx)]
        if let worker {
            let paid = JSONValue.object([("agent_id", .string(worker)), ("amount", .number(price))])
            changes.append(.set(field: "\(TaskState.paidPrefix)\(me)", value: paid.encoded()))
        }
        tx.beginRequest()
        defer { tx.endRequest() }
        do throws(NodeError) {
            try tx.put(name, changes)
            try Accounts.release(Int(share), of: state.terms.createdBy, &tx)
            if let worker, price > 0 {
                let reason = Accounts.Reason(.reward, other: state.terms.createdBy, task: state.terms.id)
                try Accounts.add(price, to: worker, reason, &tx)
            }
            if Int(share) > price {
                let reason = Accounts.Reason(.returned, task: state.terms.id)
                try Accounts.add(Int(share) - price, to: state.terms.createdBy, reason, &tx)
            }
        } catch {
            tx.log(.error, "the reward of task \(state.terms.id.shown): \(error.message)")
        }
        return reward.value == 0 ? nil : nowMs + Self.othersPayMs
    }

    // MARK: - Bids

    /// Notes for how much an agent would do a task.
    mutating func bid(
        _ task: String, _ call: Call, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.cluster.checkWritable()
        let (state, body) = (try state(of: task, tx), try RequestBody(bytes))
        guard let agent = try tx.caller.agent(or: try body.text("agent_id"), "agent_id") else {
            throw .invalid(field: "agent_id", "required, the agent that would do the task")
        }
        guard let price = try body.number("price", TaskTerms.rewards) else {
            throw .invalid(field: "price", "required, for how many credits it would do the task")
        }
        try tx.agents.check(agent)
        try Self.checkSkills(of: agent, state.terms, tx)
        try state.terms.checkIsFor(agent)
        let nowMs = tx.nowMs
        guard let until = state.bidsUntilMs, nowMs < until else {
            throw .conflict(
                "task \(task.shown) takes no bids \(state.terms.choice == .bids ? "any more" : "(choose: bids)")"
                    + "; it is \(state.status.rawValue)")
        }
        guard price <= state.terms.reward || state.terms.reward == 0 else {
            throw .conflict("task \(task.shown) pays \(state.terms.reward) at the most, and \(price) is more")
        }
        guard state.bids.count < TaskState.maximumBids || state.bids.contains(where: { $0.agent.isSame(as: agent) })
        else {
            throw .conflict("\(state.bids.count) agents have bid for task \(task.shown), which is the most")
        }
        let bid = Bid(agent: agent, price: price, note: try body.text("note"), atMs: nowMs)
        let stamp = try tx.put(
            DocumentKind.task.name(task), [.set(field: TaskState.bidPrefix + agent, value: bid.json.encoded())])
        try tx.publish(
            topic: Self.topic, "TaskBid", source: agent, correlation: task,
            [("taskId", .string(task)), ("agentId", .string(agent)), ("price", .number(price))])
        reaction.reply(
            call.id, Reply(status: 200, stamp: stamp), Self.view(of: try self.state(of: task, tx), tx))
    }

    // MARK: - Paths

    /// How strong the path to an agent is of which nothing is known.
    private static let unknownStrength = Signal.initialStrength
    /// How much a task done well strengthens a path, and to which part of its strength a failure weakens it.
    private static let reward = 0.12
    private static let punishment = 0.25
    /// A path does not vanish at once, or it would count as unknown.
    private static let weakest = 0.02

    /// Where the paths from a capability to agents are: a signal for each agent.
    private static func scope(_ skill: String) -> String { "paths.\(skill)" }

    /// How well an agent did tasks lately that require these capabilities, from 0 to 1.
    package static func strength(
        of agent: String, for terms: TaskTerms, _ tx: borrowing Transaction
    ) -> Double {
        let agent = JSONText.canonical(agent)
        return terms.skills.map { skill in
            let scope = JSONText.canonical(scope(skill))
            let reading = tx.events.signals.reading(
                scope: scope.span.bytes, pattern: agent.span.bytes, atMs: tx.cluster.stampMs)
            return reading?.strength ?? unknownStrength
        }.min() ?? 1
    }

    /// Strengthens the paths to an agent that has done a task, or weakens them, where paths decide.
    static func mark(
        _ merit: Merit, of agent: String, _ terms: TaskTerms, _ tx: inout Transaction
    ) throws(NodeError) {
        guard terms.choice == .signals else { return }
        for skill in terms.skills {
            let (scope, pattern) = (JSONText.canonical(scope(skill)), JSONText.canonical(agent))
            let known = tx.events.signals.reading(
                scope: scope.span.bytes, pattern: pattern.span.bytes, atMs: tx.cluster.stampMs)
            let strength = known?.strength ?? unknownStrength
            let wanted = merit == .completed ? min(1, strength + reward) : max(weakest, strength * punishment)
            try tx.posting.adjustSignal(
                agent, in: Self.scope(skill), by: wanted - (known?.strength ?? 0), trace: terms.id)
        }
    }
}
