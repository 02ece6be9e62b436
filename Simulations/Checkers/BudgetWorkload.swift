import Context
import Engine
import Gossip
import JSON
import Kit
import NodeCore
import Spending

/// Reserves parts of budgets at all nodes, and checks that the sum in each period never exceeds the budget.
///
/// Each budget is set only once, because setting it on both sides of a partition starts it twice.
final class BudgetWorkload: Workload {
    private final class Budget {
        let agent: String
        let isDaily: Bool
        /// The number of nodes that had started from an outdated disk before this budget was created. Those disks hold
        /// no share of the budget, so they excuse no overspending. Clones are not counted, because they may still be
        /// running.
        let earlierSetBacks: Int
        var allowed: [(amount: Int, period: UInt64, source: Acknowledgement)] = []

        init(agent: String, isDaily: Bool, earlierSetBacks: Int) {
            (self.agent, self.isDaily, self.earlierSetBacks) = (agent, isDaily, earlierSetBacks)
        }
    }

    private static let limit = 1_000

    private unowned let cluster: Cluster
    private var random: SeededRandom
    private var budgets: [Budget] = []

    init(_ cluster: Cluster, _ random: SeededRandom) { (self.cluster, self.random) = (cluster, random) }

    func step() {
        guard let node = cluster.anyNode(&random) else { return }
        if let budget = random.pick(budgets.suffix(2)), !random.oneIn(30) { return reserve(budget, at: node) }
        let budget = Budget(
            agent: "spender-\(budgets.count)", isDaily: random.oneIn(3),
            earlierSetBacks: cluster.setBackDisks - cluster.statistics[.clones])
        budgets.append(budget)
        let body = #"{"value":{"tokens":\#(Self.limit),"per":"\#(budget.isDaily ? "day" : "total")"}}"#
        cluster.send(.put("/api/context/budgets/\(budget.agent)"), body, by: node.operatorClaim, to: node)
    }

    private func reserve(_ budget: Budget, at node: Node) {
        let (amount, sentIn) = (1 + Int(random.below(150)), period(of: budget))
        let body = #"{"model":"m","prompt_tokens":\#(amount)}"#
        cluster.send(.post("/api/budgets/\(budget.agent)/reserve"), body, by: node.operatorClaim, to: node) {
            [self] (response) throws(Violation) in
            // Count only reservations that got an id, and whose request and response fall in the same budget period. A
            // node that does not know the budget returns no id.
            guard response.json["id"] != nil, let sentIn, sentIn == period(of: budget) else { return }
            budget.allowed.append((amount, sentIn, response.source))
            let sum = budget.allowed.filter { $0.period == sentIn }.reduce(0) { $0 + $1.amount }
            guard sum > Self.limit * (1 + cluster.setBackDisks - budget.earlierSetBacks) else { return }
            throw Violation("no more than a budget is spent", "\(sum) of \(Self.limit) by \(budget.agent)")
        }
    }

    /// The current period; nil if clocks may disagree about the day.
    private func period(of budget: Budget) -> UInt64? {
        guard budget.isDaily else { return 0 }
        guard cluster.statistics[.farClocks] == 0 else { return nil }
        let days = [cluster.wallMs - 60_000, cluster.wallMs + 60_000].map { $0 / 86_400_000 }
        return days[0] == days[1] ? days[0] : nil
    }

    func check() throws(Violation) {
        for node in cluster.running {
            let list = try cluster.response(.get("/api/budgets"), at: node.index).1.array ?? []
            for budget in budgets {
                let spent = budget.allowed.filter { $0.period == period(of: budget) && cluster.survives($0.source) }
                    .reduce(0) { $0 + $1.amount }
                let left = list.first { $0["agent_id"]?.text == budget.agent }?["tokens_left"]?.number
                guard spent > 0, left.map({ Int($0) > max(0, Self.limit - spent) }) ?? true else { continue }
                throw Violation(
                    "acknowledged spending stays spent",
                    "\(budget.agent) has spent \(spent), and node \(node.index) shows \(left ?? -1) left")
            }
        }
    }
}
