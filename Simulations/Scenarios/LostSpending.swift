import Context
import Engine
import Gossip
import JSON
import NodeCore
import Spending

/// A node without a disk spends its share of a budget while it is cut off, and is killed before any peer learns of it.
struct LostSpending: Scenario {
    static let name = "lost-spending"
    static let invariant =
        "No node spends the share of a replaced node, so a budget holds although reservations were lost."

    func options(_ rng: inout SeededRandom) -> Options { .twoSides(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        var spent = 0
        func spendAll(at node: Int) throws(Violation) {
            var before: Int
            repeat {
                before = spent
                cluster.send(
                    .post("/api/budgets/ada/reserve"), #"{"model":"m","prompt_tokens":10}"#, to: cluster.nodes[node]
                ) {
                    if $0.json["id"] != nil { spent += 10 }
                }
                try cluster.run(milliseconds: 2_000)
            } while spent > before && spent <= 100
        }
        try cluster.setUpAgents()
        let owner = cluster.nodes[1]
        cluster.send(.put("/api/context/budgets/ada"), #"{"value":{"tokens":100}}"#, to: owner)
        // The first reservation creates the shares, and half of the budget stays with this node.
        cluster.send(.post("/api/budgets/ada/reserve"), #"{"model":"m"}"#, to: owner)
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 3_000)
        try cluster.isolate([1])
        try spendAll(at: 1)
        guard spent == 50 else { throw Violation("a node that is cut off spends its share", "\(spent) of 50") }
        cluster.crash(1)
        cluster.heal()
        cluster.start(1)
        try cluster.awaitConvergence(trustMs: 30_000, eventsMs: 10_000)
        try cluster.run(milliseconds: 30_000)
        for node in cluster.nodes.indices { try spendAll(at: node) }
        guard spent <= 100 else { throw Violation("no more than a budget is spent", "\(spent) of 100") }
    }
}
