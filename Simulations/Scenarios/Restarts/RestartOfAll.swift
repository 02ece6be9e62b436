import Gossip

/// All four durable nodes shut down gracefully, one after another, and then restart.
struct RestartOfAll: Scenario {
    static let name = "restart-of-all"
    static let invariant =
        "After a graceful shutdown of the whole cluster, every node restarts with its id and all data."

    func options(_ rng: inout SeededRandom) -> Options { .durable(4, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        let ids = cluster.nodes.map(\.replica)
        for _ in 0..<3 {
            cluster.startClientPool()
            try cluster.run(milliseconds: 5_000 + cluster.faults.below(5_000))
            cluster.stopClientPool()
            for node in cluster.nodes {
                cluster.leave(node.index)
                try cluster.run(milliseconds: cluster.faults.below(3_000))
            }
            try cluster.eventually("a leaving node exits", withinMs: 10_000) { (cluster) throws(Violation) in
                cluster.running.first.map { "node \($0.index) still runs" }
            }
            try cluster.run(milliseconds: cluster.faults.below(60_000))
            cluster.startAll()
            try cluster.awaitConvergence(trustMs: 20_000, eventsMs: 10_000)
            try check(cluster, "a node keeps its id after a graceful shutdown") {
                $0.nodes.map(\.replica) == ids
            }
            try cluster.checkFinalState()
        }
    }
}
