import Gossip

/// Twenty-four nodes start at once. Three are killed, and then a third of the cluster is cut off.
struct ManyPeers: Scenario {
    static let name = "many-peers"
    static let invariant =
        "Twenty-four nodes form a cluster, agree on which nodes died, and converge after a partition."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.withoutServices
        options.size = 24
        options.agents = 4
        options.subscribersPerNode = 0
        options.knowsAll = false
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 15_000, eventsMs: 1_000)
        cluster.startClientPool()
        try cluster.runWithoutFaults(milliseconds: 10_000)

        for victim in 5..<8 { cluster.crash(victim) }
        try cluster.eventually("all nodes detect the deaths", withinMs: 40_000) { (cluster) throws(Violation) in
            try cluster.membershipMismatch()
        }
        cluster.cut(Cut.between(Array(0..<8), Array(8..<24)))
        cluster.statistics.add(.partitions)
        try cluster.run(milliseconds: 60_000)

        cluster.heal()
        for victim in 5..<8 { cluster.start(victim) }
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 15_000, eventsMs: 10_000)
        try cluster.checkFinalState()
    }
}
