import CRDT
import Engine
import Gossip
import JSON
import NodeCore

/// Calls a model at all nodes while budgets are set and changed at any node, and checks the provider's bill: in each
/// period it never exceeds the highest amount that the budget has had.
final class BudgetWorkload: Workload {
    private final class Budget {
        let agent: String
        let isDaily: Bool
        /// The number of nodes that had started from an outdated disk before this budget was created. Those disks hold
        /// no share of the budget, so they excuse no overspending. Clones are not counted, because they may still be
        /// running.
        let earlierSetBacks: Int
        /// The highest amount that any node was sent.
        var highest = 0
        var acknowledgements: [Acknowledgement] = []
        /// How often the budget was created again, where a node that had it before has lost its data. It may have been
        /// lost altogether, and then begins again.
        var recreations = 0
        /// For each other creation, the number of earlier acknowledgements. They may still be lost later.
        var creations: [Int] = []
        /// With the member that made each call, and the entries that it had by then.
        var billed: [(tokens: Int, period: UInt64, source: Acknowledgement, member: ReplicaID, read: VersionVector)] =
            []

        init(agent: String, isDaily: Bool, earlierSetBacks: Int) {
            (self.agent, self.isDaily, self.earlierSetBacks) = (agent, isDaily, earlierSetBacks)
        }
    }

    private unowned let cluster: Cluster
    private var random: SeededRandom
    private var budgets: [Budget] = []

    init(_ cluster: Cluster, _ random: SeededRandom) {
        (self.cluster, self.random) = (cluster, random)
        cluster.gateway.onBill = { [unowned self] (bill) throws(Violation) in try note(bill) }
    }

    func step() {
        guard let node = cluster.anyNode(&random) else { return }
        guard let budget = random.pick(budgets.suffix(2)), !random.oneIn(30) else {
            budgets.append(
                Budget(
                    agent: "spender-\(budgets.count)", isDaily: random.oneIn(3),
                    earlierSetBacks: cluster.setBackDisks - cluster.statistics[.clones]))
            return set(budgets[budgets.count - 1], to: 1_000, at: node)
        }
        if random.oneIn(8) { return set(budget, to: [0, 300, 1_000, 1_500][Int(random.below(4))], at: node) }
        for _ in 0...random.below(3) {
            var call = SimulatedGateway.Call(agent: budget.agent, promptTokens: 1 + Int(random.below(100)))
            (call.outputTokens, call.durationMs) = (1 + Int(random.below(100)), random.below(1_500))
            if random.oneIn(6) { call.ending = random.oneIn(2) ? .withoutUsage : .overloaded }
            cluster.send(call, to: node)
        }
    }

    private func set(_ budget: Budget, to amount: Int, at node: Node) {
        budget.highest = max(budget.highest, amount)
        let body = #"{"tokens":\#(amount),"per":"\#(budget.isDaily ? "day" : "total")"}"#
        cluster.send(.put("/api/budgets/agent/\(budget.agent)"), body, by: node.operatorClaim, to: node) {
            [self] response in
            guard response.isSuccess else { return }
            if response.status == 201 { budget.creations.append(budget.acknowledgements.count) }
            budget.acknowledgements.append(response.source)
            countRecreations(of: budget)
        }
    }

    private func countRecreations(of budget: Budget) {
        guard let lost = budget.acknowledgements.firstIndex(where: { !cluster.survives($0) }) else { return }
        budget.recreations += budget.creations.count { $0 > lost }
        budget.creations.removeAll { $0 > lost }
    }

    private func note(_ bill: SimulatedGateway.Bill) throws(Violation) {
        guard let budget = budgets.first(where: { $0.agent == bill.agent }) else { return }
        guard bill.isCapped else {
            // A node that has not learned of a budget cannot apply it.
            let knows = budget.acknowledgements.contains {
                $0.node == bill.source.node && $0.history == bill.source.history && $0.at < bill.began
            }
            guard knows else { return }
            throw Violation(
                "a node applies a budget that it has acknowledged", "\(budget.agent) at node \(bill.source.node)")
        }
        // A call counts for the day of its reservation, which may be on either side of a jump.
        guard let period = period(of: budget), !budget.isDaily || cluster.jumped.at < bill.received else { return }
        let node = cluster.nodes[bill.source.node]
        budget.billed.append((bill.tokens, period, bill.source, node.replica, node.read))
        budget.billed.removeAll { !cluster.survives($0.source) && cluster.wasWrittenOff($0.read, of: $0.member) }
        countRecreations(of: budget)
        let sum = budget.billed.filter { $0.period == period }.reduce(0) { $0 + $1.tokens }
        guard sum > budget.highest * (1 + budget.recreations + cluster.setBackDisks - budget.earlierSetBacks) else {
            return
        }
        throw Violation("no more than a budget is spent", "\(sum) of \(budget.highest) by \(budget.agent)")
    }

    /// The current period; nil if clocks may disagree about the day.
    private func period(of budget: Budget) -> UInt64? {
        guard budget.isDaily else { return 0 }
        guard cluster.statistics[.farClocks] == 0 else { return nil }
        let days = [cluster.wallMs - 60_000, cluster.wallMs + 60_000].map { $0 / 86_400_000 }
        return days[0] == days[1] ? days[0] : nil
    }

    func settle() throws(Violation) { try cluster.run(milliseconds: 10_000) }

    func check() throws(Violation) {
        for node in cluster.running {
            let list = try cluster.response(.get("/api/budgets"), at: node.index).1.array ?? []
            for budget in budgets {
                let billed = budget.billed.filter { $0.period == period(of: budget) && cluster.survives($0.source) }
                    .reduce(0) { $0 + $1.tokens }
                let shown = list.first { $0["name"]?.text == budget.agent }?["tokens_spent"]?.number
                guard billed > Int(shown ?? 0) else { continue }
                throw Violation(
                    "billed spending stays spent",
                    "\(budget.agent) was billed \(billed), and node \(node.index) shows \(shown ?? -1)")
            }
        }
    }
}
