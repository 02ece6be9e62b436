import Accounts
import CRDT
import Deciding
import Engine
import Gossip
import JSON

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
    mutating func placeUnpaid(_ engine: inout Engine, _ reaction: inout Reaction) {
        for request in unpaid.takeReady(engine, reaction.now) {
            let terms = request.content.terms
            do throws(NodeError) {
                if let known = try? state(of: terms.id, engine) {
                    guard known.terms == terms else { throw .conflict("task \(terms.id.shown) was posted meanwhile") }
                    reaction.reply(request.id, Self.view(of: known, engine))
                    engine.complete(request.id, isWritten: false, &reaction)
                } else if let answer = try place(request.content, &engine, &reaction) {
                    reaction.reply(request.id, answer.reply, answer.view)
                    engine.complete(request.id, isWritten: true, &reaction)
                } else if request.isLate(reaction.now) {
                    throw Accounts.unreachable(terms.reward, of: terms.createdBy, engine)
                } else {
                    unpaid.keep(request, for: request.content.wanted, &engine, &reaction)
                }
            } catch {
                engine.refuseDeferred(request.id, error, &reaction)
            }
        }
    }

    /// Whether some node still holds a part of a task's reward.
    func owes(_ state: TaskState, _ engine: borrowing Engine) -> Bool {
        guard state.terms.reward > 0 else { return false }
        return engine.counter(TaskState.rewardName, of: DocumentKind.task.name(state.terms.id)).map { $0.value > 0 }
            ?? false
    }

    /// Pays for a task that is over with what this node holds of its reward, or returns that to whoever posted it. Each node
    /// spends only its own part, so nothing is paid twice. Returns when to look again, in milliseconds since the Unix epoch,
    /// if something of the reward is left.
    func settle(_ state: TaskState, _ engine: inout Engine, _ reaction: inout Reaction) -> UInt64? {
        let (name, nowMs) = (DocumentKind.task.name(state.terms.id), engine.nowMs(reaction))
        guard state.terms.reward > 0, var reward = engine.counter(TaskState.rewardName, of: name), reward.value > 0
        else {
            return nil
        }
        let (me, share) = (engine.replica, reward.share(of: engine.replica))
        guard share > 0 else { return nowMs + Self.othersPayMs }
        guard engine.canDecide else { return nowMs + Self.paysLaterMs }
        // Both sides of a partition may have posted it. Then one part pays, and the other one returns.
        let payer = reward.slots.filter { $0.value.added > 0 }.keys.min() ?? me
        let pays = payer == me || reward[me].inherited[payer] != nil
        let worker = pays && state.paid == .null ? state.result?.agent : nil
        // Whoever is away may have a result, or may have renewed a claim that has failed here.
        guard worker != nil || !engine.mayBePartitioned else { return nowMs + Self.paysLaterMs }
        let price = worker.map { min(state.price(of: $0), Int(share)) } ?? 0
        _ = reward.spend(share, by: me)
        var changes = [reward.change(TaskState.rewardName, in: DocumentKind.task.name(state.terms.id), engine)]
        if let worker {
            let paid = JSONValue.object([("agent_id", .string(worker)), ("amount", .number(price))])
            changes.append(.set(field: "\(TaskState.paidPrefix)\(me)", value: paid.encoded()))
        }
        engine.beginRequest()
        defer { engine.endRequest(&reaction) }
        do throws(NodeError) {
            try engine.put(name, changes, &reaction)
            try Accounts.release(Int(share), of: state.terms.createdBy, &engine, &reaction)
            if let worker, price > 0 {
                let reason = Accounts.Reason(.reward, other: state.terms.createdBy, task: state.terms.id)
                try Accounts.add(price, to: worker, reason, &engine, &reaction)
            }
            if Int(share) > price {
                let reason = Accounts.Reason(.returned, task: state.terms.id)
                try Accounts.add(Int(share) - price, to: state.terms.createdBy, reason, &engine, &reaction)
            }
        } catch {
            reaction.log(.error, "the reward of task \(state.terms.id.shown): \(error.message)")
        }
        return reward.value == 0 ? nil : nowMs + Self.othersPayMs
    }

    // MARK: - Bids

    /// Notes for how much an agent would do a task.
    mutating func bid(
        _ task: String, _ call: Call, _ bytes: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        try engine.checkWritable()
        let (state, body) = (try state(of: task, engine), try RequestBody(bytes))
        guard let agent = try call.caller.agent(or: try body.text("agent_id"), "agent_id") else {
            throw .invalid(field: "agent_id", "required, the agent that would do the task")
        }
        guard let price = try body.number("price", TaskTerms.rewards) else {
            throw .invalid(field: "price", "required, for how many credits it would do the task")
        }
        try engine.checkAgent(agent)
        try Self.checkSkills(of: agent, state.terms, engine)
        try state.terms.checkIsFor(agent)
        let nowMs = engine.nowMs(reaction)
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
        let stamp = try engine.put(
            DocumentKind.task.name(task), [.set(field: TaskState.bidPrefix + agent, value: bid.json.encoded())],
            &reaction)
        try engine.publish(
            topic: Self.topic, "TaskBid", source: agent, correlation: task,
            [("taskId", .string(task)), ("agentId", .string(agent)), ("price", .number(price))], &reaction)
        reaction.reply(
            call.id, Reply(status: 200, stamp: stamp), Self.view(of: try self.state(of: task, engine), engine))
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
        of agent: String, for terms: TaskTerms, _ engine: borrowing Engine, _ reaction: borrowing Reaction
    ) -> Double {
        let agent = JSONText.canonical(agent)
        return terms.skills.map { skill in
            let scope = JSONText.canonical(scope(skill))
            let reading = engine.signals.reading(
                scope: scope.span.bytes, pattern: agent.span.bytes, atMs: engine.cluster.stampMs(reaction.now))
            return reading?.strength ?? unknownStrength
        }.min() ?? 1
    }

    /// Strengthens the paths to an agent that has done a task, or weakens them, where paths decide.
    static func mark(
        _ merit: Merit, of agent: String, _ terms: TaskTerms, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        guard terms.choice == .signals else { return }
        for skill in terms.skills {
            let (scope, pattern) = (JSONText.canonical(scope(skill)), JSONText.canonical(agent))
            let known = engine.signals.reading(
                scope: scope.span.bytes, pattern: pattern.span.bytes, atMs: engine.cluster.stampMs(reaction.now))
            let strength = known?.strength ?? unknownStrength
            let wanted = merit == .completed ? min(1, strength + reward) : max(weakest, strength * punishment)
            try engine.judge(
                agent, in: Self.scope(skill), by: wanted - (known?.strength ?? 0), trace: terms.id, &reaction)
        }
    }
}
