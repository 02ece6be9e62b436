import Engine
import Gossip
import JSON
import NodeCore

/// A scenario with three nodes in memory, and a budget of 600 tokens for `ada`. Each node has a share of 200.
protocol BudgetScenario: Scenario {
    static var period: String { get }
    func play(_ cluster: Cluster) throws(Violation)
}

extension BudgetScenario {
    static var period: String { "total" }

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.twoSides(&rng)
        options.size = 3
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try set(600, at: 1, cluster)
        try play(cluster)
    }

    /// Sets the amount, and waits for the second within which a change must take effect.
    func set(_ tokens: Int, at node: Int, _ cluster: Cluster) throws(Violation) {
        try cluster.submit(.put("/api/budgets/agent/ada"), #"{"tokens":\#(tokens),"per":"\#(Self.period)"}"#, at: node)
        try cluster.run(milliseconds: 1_000)
    }

    /// Checks the amounts that a node shows, and the reasons of the unavailable shares.
    func expectShown(spent: Int, left: Int, unavailable: [String] = [], at node: Int, _ cluster: Cluster)
        throws(Violation)
    {
        let view = try cluster.response(.get("/api/budgets/agent/ada"), at: node).1
        let amounts = ["", "_spent", "_left", "_unavailable"].map { Int(view["tokens" + $0]?.number ?? -1) }
        let reasons = (view["unavailable"]?.array ?? []).compactMap { $0["reason"]?.text }
        guard amounts[1...] != [spent, left, amounts[0] - spent - left] || reasons != unavailable else { return }
        throw Violation("a budget shows its unavailable shares", "node \(node) shows \(view)")
    }

    /// Spends at a node until it refuses, and checks the amount and the refusal.
    func expect(_ tokens: Int, then status: Int = 429, at node: Int, _ cluster: Cluster) throws(Violation) {
        let (spent, last) = try cluster.spend(at: node)
        guard spent != tokens || last?.status != status else { return }
        throw Violation(
            Self.invariant,
            "node \(node) spent \(spent), not \(tokens), and responded \(last?.status ?? 0): \(last?.json ?? .null)")
    }
}

struct BudgetChanges: BudgetScenario {
    static let name = "budget-changes"
    static let invariant = "A new amount holds at every node within a second, and keeps the spending so far."

    func play(_ cluster: Cluster) throws(Violation) {
        try cluster.spend(at: 0, most: 200)
        try set(0, at: 2, cluster)
        for node in 0..<3 { try expect(0, at: node, cluster) }
        // Node 0 has spent more than its third of the new amount, so the others get less, even if they cannot talk.
        try set(300, at: 1, cluster)
        try cluster.isolate([2])
        try expect(50, then: 503, at: 2, cluster)
        try expect(50, then: 503, at: 1, cluster)
        try cluster.healAndConverge()
        try expect(0, at: 0, cluster)
        try set(1_000, at: 0, cluster)
        try expect(700, at: 2, cluster)
    }
}

struct BudgetOnBothSides: BudgetScenario {
    static let name = "budget-on-both-sides"
    static let invariant = "Both sides of a partition together spend at most the highest amount that either has set."

    func play(_ cluster: Cluster) throws(Violation) {
        try cluster.isolate([1])
        try set(900, at: 1, cluster)
        try set(1_200, at: 0, cluster)
        try expect(300, then: 503, at: 1, cluster)
        try expect(800, then: 503, at: 2, cluster)
        for node in [0, 1] { try cluster.submit(.put("/api/budgets/agent/bob"), #"{"tokens":600}"#, at: node) }
        let spent = try cluster.spend(as: "bob", at: 0).tokens + cluster.spend(as: "bob", at: 1).tokens
        guard spent == 600 else {
            throw Violation(Self.invariant, "bob spent \(spent) of a budget that both sides created")
        }
        try cluster.healAndConverge()
        try expect(100, at: 0, cluster)
    }
}

/// Both sides spend at once, while each still counts the other's share as within reach.
struct BudgetAtTheCut: BudgetScenario {
    static let name = "budget-at-the-cut"
    static let invariant = "A budget holds during a partition that no node has noticed yet."

    func play(_ cluster: Cluster) throws(Violation) {
        cluster.cut(Cut.between([1], [0, 2]))
        for node in cluster.nodes.prefix(2) {
            cluster.send(SimulatedGateway.Call(agent: "ada", promptTokens: 350), to: node) { _ in }
        }
        try cluster.run(milliseconds: 30_000)
        let billed = cluster.gateway.billed("ada")
        guard billed == 350 else {
            throw Violation(Self.invariant, "ada was billed \(billed) tokens, but only one call of 350 fits")
        }
    }
}

struct BudgetWithoutItsCreator: BudgetScenario {
    static let name = "budget-without-its-creator"
    static let invariant = "A budget renews without the node that created it, whose share is released by its removal."
    static let period = "day"

    func play(_ cluster: Cluster) throws(Violation) {
        try cluster.spend(at: 1, most: 50)
        try cluster.run(milliseconds: 1_000)
        cluster.crash(1)
        try cluster.run(milliseconds: 30_000)
        try expectShown(spent: 50, left: 400, unavailable: ["unreachable"], at: 0, cluster)
        try expect(400, then: 503, at: 0, cluster)
        try cluster.submit(.delete("/api/cluster/members/n1"), "", at: 2)
        try cluster.run(milliseconds: 30_000)
        try expect(150, at: 2, cluster)
        cluster.jump(milliseconds: 86_400_000)
        try cluster.run(milliseconds: 30_000)
        try expect(600, at: 0, cluster)
    }
}

struct BudgetThroughRestarts: BudgetScenario {
    static let name = "budget-through-restarts"
    static let invariant = "Nodes without disks that stop in good order lose no part of a budget, used or unused."

    func play(_ cluster: Cluster) throws(Violation) {
        for node in 0..<3 {
            try cluster.spend(at: node, most: 150)
            cluster.leave(node)
            try cluster.run(milliseconds: 5_000)
            cluster.start(node)
            try cluster.awaitConvergence(trustMs: 30_000, eventsMs: 10_000)
        }
        try expect(150, at: 0, cluster)
        try set(2_000, at: 1, cluster)
        try expect(1_400, at: 2, cluster)
    }
}

/// A node without a disk spends its share while it is cut off, and is killed before any peer learns of it.
struct LostSpending: BudgetScenario {
    static let name = "lost-spending"
    static let invariant = "No node spends the share of a replaced node until the next period begins."
    static let period = "day"

    func play(_ cluster: Cluster) throws(Violation) {
        try cluster.isolate([1])
        try expect(200, then: 503, at: 1, cluster)
        cluster.crash(1)
        cluster.heal()
        cluster.start(1)
        try cluster.awaitConvergence(trustMs: 30_000, eventsMs: 10_000)
        try cluster.run(milliseconds: 30_000)
        try expectShown(spent: 0, left: 400, unavailable: ["lost"], at: 1, cluster)
        try expect(400, at: 1, cluster)
        try expect(0, at: 0, cluster)
        cluster.jump(milliseconds: 86_400_000)
        try cluster.run(milliseconds: 30_000)
        try expect(600, at: 1, cluster)
    }
}

/// A node restarts without its data while it is cut off, so it knows neither its peers nor the budget.
struct BudgetAtNewcomer: BudgetScenario {
    static let name = "budget-at-newcomer"
    static let invariant = "A node that has not met its cluster spends nothing, although it knows of no budget."

    func play(_ cluster: Cluster) throws(Violation) {
        try cluster.isolate([2])
        cluster.crash(2)
        cluster.start(2)
        try cluster.run(milliseconds: 10_000)
        try expect(0, then: 503, at: 2, cluster)
        try expect(400, then: 503, at: 0, cluster)
        try cluster.healAndConverge()
        try cluster.run(milliseconds: 30_000)
        try expect(0, at: 2, cluster)
    }
}

/// Both sides of a partition create the cluster's first budget, after a node has joined one of them.
struct FirstBudgetInMinority: BudgetScenario {
    static let name = "first-budget-in-minority"
    static let invariant = "Two sides that know different rosters do not both divide the first budget."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 4, &rng) }

    func run(_ cluster: Cluster) throws(Violation) { try play(cluster) }

    func play(_ cluster: Cluster) throws(Violation) {
        for node in 0..<3 { cluster.start(node) }
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 3_000)
        try cluster.run(milliseconds: 10_000)
        cluster.cut(Cut.between([2], [0, 1, 3]))
        cluster.statistics.add(.partitions)
        try cluster.run(milliseconds: 40_000)
        cluster.start(3)
        try cluster.run(milliseconds: 10_000)
        for node in [0, 2] { try set(600, at: node, cluster) }
        try expectShown(spent: 0, left: 0, unavailable: ["no_majority"], at: 2, cluster)
        try expect(450, then: 503, at: 0, cluster)
        try expect(0, then: 503, at: 2, cluster)
        try cluster.healAndConverge()
        try expect(150, at: 2, cluster)
    }
}

struct BudgetAfterRestore: BudgetScenario {
    static let name = "budget-after-restore"
    static let invariant = "A release, or a restore of the cluster, frees lost shares and keeps all spending on record."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, hasDisks: true, &rng) }

    func play(_ cluster: Cluster) throws(Violation) {
        cluster.operatorState.isAutomatic = false
        func spendAndCopy(_ tokens: Int, at node: Int) throws(Violation) -> DiskImage {
            try cluster.spend(at: node, most: tokens)
            try cluster.run(milliseconds: 2_000)
            return cluster.takeImage(of: cluster.nodes[node])
        }
        func restore(_ node: Int, _ image: DiskImage, as source: DataOpening.Source = .restored) {
            cluster.install(image, on: cluster.nodes[node])
            cluster.restore(cluster.nodes[node], as: source)
            cluster.start(node)
        }
        let first = try spendAndCopy(50, at: 1)
        _ = try spendAndCopy(50, at: 1)
        cluster.destroy([1])
        restore(1, first)
        try cluster.run(milliseconds: 40_000)
        try expectShown(spent: 100, left: 400, unavailable: ["lost"], at: 1, cluster)
        try cluster.submit(.post("/api/budgets/release"), "", at: 2)
        try cluster.run(milliseconds: 5_000)
        try expectShown(spent: 100, left: 500, at: 1, cluster)

        let (early, late) = (try spendAndCopy(50, at: 0), try spendAndCopy(250, at: 1))
        cluster.destroy([0, 1, 2])
        restore(0, early, as: .newCluster)
        try cluster.run(milliseconds: 1_000)
        try expectShown(spent: 150, left: 450, at: 0, cluster)
        try cluster.spend(at: 0, most: 100)
        restore(1, late)
        cluster.start(2)
        try cluster.run(milliseconds: 40_000)
        try expectShown(spent: 500, left: 100, at: 2, cluster)
        try expect(100, at: 2, cluster)
    }
}

/// The faults of a random run, with `BudgetWorkload` as the only client.
struct RandomBudgets: Scenario {
    static let name = "random-budgets"
    static let invariant =
        "Under any fault schedule, the provider bills no more than a budget, and the rest can be spent."

    private var schedule = Plan()

    mutating func prepare(seed: UInt64, keep: Plan?) { schedule = keep ?? Plan(seed: seed) }

    var plan: Plan? { schedule }

    func options(_ rng: inout SeededRandom) -> Options { schedule.options.running(only: .budgets) }

    func run(_ cluster: Cluster) throws(Violation) { try cluster.playWorkloads(schedule) }
}

struct ModelLimits: Scenario {
    static let name = "model-limits"
    static let invariant = "Limits on concurrency and rate hold for the cluster, and for each side of a partition."

    func options(_ rng: inout SeededRandom) -> Options { .twoSides(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        /// Makes five calls at each node at once. Returns the statuses, and the most calls that ran together.
        func burst(as agent: String, at nodes: [Int], during fault: () -> Void = {}) throws(Violation) -> (
            statuses: [Int], peak: Int
        ) {
            var statuses: [Int] = []
            let first = cluster.gateway.bills.count
            for node in nodes {
                let call = SimulatedGateway.Call(
                    agent: agent, promptTokens: 1, durationMs: 300 + cluster.faults.below(500))
                for _ in 0..<5 { cluster.send(call, to: cluster.nodes[node]) { statuses.append($0.status) } }
            }
            try cluster.run(milliseconds: 1_000)
            fault()
            try cluster.run(milliseconds: 40_000)
            let bills = cluster.gateway.bills[first...]
            return (
                statuses, bills.map { bill in bills.count { ($0.began..<$0.ends).contains(bill.began) } }.max() ?? 0
            )
        }
        func expect(_ found: (statuses: [Int], peak: Int), successes: Int, peak: Int) throws(Violation) {
            guard found.statuses.count(where: { $0 == 200 }) != successes || found.peak != peak else { return }
            throw Violation(Self.invariant, "\(found.peak) at a time, not \(peak), with the statuses \(found.statuses)")
        }
        try cluster.startTogether()
        let all = Array(cluster.nodes.indices)
        try cluster.submit(.put("/api/model-limits/agent/ada"), #"{"concurrency":2}"#)
        try cluster.submit(.put("/api/model-limits/agent/bob"), #"{"requests_per_minute":4}"#)
        try cluster.run(milliseconds: 1_000)
        try expect(burst(as: "ada", at: all), successes: 5 * all.count, peak: 2)
        try expect(burst(as: "bob", at: all), successes: 4, peak: 4)
        try expect(burst(as: "bob", at: all), successes: 0, peak: 0)
        try expect(burst(as: "bob", at: all), successes: 4, peak: 4)
        try cluster.isolate([0])
        try expect(burst(as: "ada", at: [0]), successes: 5, peak: 2)
        try expect(burst(as: "ada", at: [1, 2]), successes: 10, peak: 2)
        try cluster.healAndConverge()
        // In some runs this node is the coordinator.
        let victim = Int(cluster.faults.below(UInt64(all.count)))
        let others = all.filter { $0 != victim }
        try expect(burst(as: "ada", at: others) { cluster.crash(victim) }, successes: 5 * others.count, peak: 2)
    }
}
