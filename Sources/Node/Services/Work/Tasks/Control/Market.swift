import Access
import Accounts
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Rewards, bids, and the signals that lead to the agents that have done well (docs/guides/market.md).
enum Market {
    /// The delays before checking again a reward that this node cannot settle yet, and one that other nodes hold.
    private static let paysLaterMs: UInt64 = 1_000

    private static let othersPayMs: UInt64 = 10_000

    /// Takes a task's reward from its poster. Returns the changes to the task's document; nil if this node lacks the credits.
    static func reserveReward(for terms: TaskTerms, _ tx: inout Transaction) throws(NodeError) -> [DocumentMap.Change]?
    {
        guard terms.reward > 0 else { return [] }
        guard try Accounts.take(terms.reward, from: terms.createdBy, .init(.reserved, task: terms.id), &tx) else {
            return nil
        }
        let name = DocumentKind.task.name(terms.id)
        var reward =
            try (tx.documents.exists(name) ? BoundedCounter(TaskField.reward, of: name, tx) : nil) ?? BoundedCounter()
        reward.add(UInt64(terms.reward), by: tx.cluster.me)
        return try reward.changes(TaskField.reward, in: name, tx) + [
            TaskField.posters["\(tx.cluster.me)"].set(terms.createdBy)
        ]
    }

    /// Whether some node still holds a part of a task's reward.
    static func holdsReward(_ task: Name, _ tx: borrowing Transaction) throws(NodeError) -> Bool {
        try BoundedCounter(TaskField.reward, of: DocumentKind.task.name(task), tx)?.value ?? 0 > 0
    }

    /// Pays this node's share of a finished task's reward to the worker, or refunds it to the poster. Each node spends
    /// only its own share, so nothing is paid twice. Returns the time of the next check, in milliseconds since the Unix
    /// epoch; nil once the whole reward is settled.
    static func settle(_ state: TaskState, _ tx: inout Transaction) throws(NodeError) -> UInt64? {
        let (name, nowMs) = (DocumentKind.task.name(state.terms.id), tx.nowMs)
        // Terms without a reward may have replaced those for which the other side of a partition has reserved one.
        guard state.hasOwnDocument, var reward = try BoundedCounter(TaskField.reward, of: name, tx), reward.value > 0
        else { return nil }
        let (me, share) = (tx.cluster.me, reward.share(of: tx.cluster.me))
        guard share > 0 else { return nowMs + Self.othersPayMs }
        let posters = Dictionary(try TaskField.posters.entries(of: state.terms.id, tx).map { ($0.key, $0.value) }) {
            $1
        }
        func owner(at node: ReplicaID) -> Name { posters["\(node)"] ?? state.terms.createdBy }
        // Both sides of a partition may have posted it. Then one share pays, and the other is refunded.
        let reserved = reward.slots.filter { $0.value.added > 0 }
        let firstPayer = reserved.filter {
            owner(at: $0.key) == state.terms.createdBy && $0.value.added == state.terms.reward
        }
        .keys.min()
        // After an import, the node that has accepted a retry holds no share.
        let payer = (state.record.retry?.node).flatMap { reserved[$0] == nil ? nil : $0 } ?? firstPayer
        let origins = (reward[me].spent < reward[me].added ? [me] : []) + reward[me].inherited.keys.sorted()
        let pays = payer.map(origins.contains) ?? false
        let worker = pays && state.record.paid == nil ? state.result?.agent : nil
        // An unreachable node may have a result, may have renewed a claim that has failed here, or may have paid from
        // its own share.
        guard worker != nil && reserved.count == 1 || !tx.cluster.mayBePartitioned else {
            return nowMs + Self.paysLaterMs
        }
        let price = worker.map { min(state.price(of: $0), Int(share)) } ?? 0
        _ = reward.spend(share, by: me)
        var changes = try reward.changes(TaskField.reward, in: name, tx)
        if let worker {
            let payment = TaskField.payments["\(me)"].set(TaskPayment(agent: worker, amount: price))
            changes.append(state.address.prefixed(payment))
        }
        let (task, poster) = (state.terms.id, pays ? state.terms.createdBy : owner(at: origins.first ?? me))
        do {
            try tx.atomically { tx in
                try tx.put(name, changes)
                try Accounts.release(Int(share), of: poster, &tx)
                if let worker, price > 0 {
                    try Accounts.add(price, to: worker, .init(.reward, other: poster, task: task), &tx)
                }
                if Int(share) > price {
                    try Accounts.add(Int(share) - price, to: poster, .init(.returned, task: task), &tx)
                }
            }
        } catch {
            tx.log(.error, "the reward of task \(task.shown): \(error.message)")
            return nowMs + Self.othersPayMs
        }
        return reward.value == 0 ? nil : nowMs + Self.othersPayMs
    }

    static func bid(_ offer: BidRequest, _ registry: inout TaskRegistry, _ tx: inout Transaction) throws(NodeError)
        -> Response<TaskView>
    {
        let (task, price) = (offer.action.task, offer.price)
        try registry.check([.work, .use], task, tx)
        let (state, agent) = (try registry.state(of: task, tx), try tx.agent(or: offer.action.agent))
        try tx.agents.check(agent)
        try Self.checkSkills(of: agent, state.terms, tx)
        try state.terms.checkIsFor(agent)
        try state.record.allowedAgents?.check(agent, for: task)
        let nowMs = tx.nowMs
        guard let until = state.bidsUntilMs, nowMs < until else {
            throw .conflict(
                "task \(task.shown) accepts no bids \(state.terms.choice == .bids ? "any more" : "(choose: bids)"); "
                    + "it is \(state.status.rawValue)")
        }
        guard price <= state.terms.reward || state.terms.reward == 0 else {
            throw .conflict(
                "the bid of \(price) exceeds the reward of task \(task.shown); bid at most \(state.terms.reward)")
        }
        if !state.bids.contains(where: { $0.agent == agent }) {
            try tx.checkCapacity(
                of: DocumentKind.task.name(task), prefix: state.address.prefix + TaskField.bids.prefix,
                limit: TaskState.maximumBids,
                unit: "bids for task \(task.shown)", remedy: "bid for another task", code: .conflict)
        }
        let bid = TaskField.bids[agent].set(Bid(price: price, note: offer.note, atMs: nowMs))
        let stamp = try tx.put(state.address.document, [state.address.prefixed(bid)])
        let data = JSONValue.members([
            "task_id": .name(task), "incarnation": state.incarnation?.json, "agent_id": .name(agent),
            "price": .number(price),
        ])
        try tx.publish(topic: TaskEvent.topic, "TaskBid", source: agent, correlation: task, data)
        return .ok(try registry.view(of: task, tx), stamp: stamp)
    }

    struct BidRequest: JSONRecord {
        var action = TaskAction(), price = 0, note: String?

        static let fields: [JSONField<Self>] = [
            .inline(\.action),
            .required("price", \.price, .integer(TaskTerms.rewards), "In credits; at most the reward."),
            .field("note", \.note, .optional(.shortText)),
        ]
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
}
