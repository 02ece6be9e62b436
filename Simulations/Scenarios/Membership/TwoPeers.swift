import Gossip

/// Two nodes, with no third for indirect probes, are partitioned, accept writes, and are reconnected.
struct TwoPeers: Scenario {
    static let name = "two-peers"
    static let invariant =
        "Two partitioned nodes declare each other dead, keep accepting writes, and converge after the heal."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options()
        options.size = 2
        options.knowsAll = rng.below(2) == 0
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        cluster.startClientPool()
        try cluster.runWithoutFaults(milliseconds: 10_000)

        cluster.cut(Cut.between([0], [1]))
        cluster.statistics.add(.partitions)
        try cluster.eventually("each node declares the other dead", withinMs: 15_000) { (cluster) throws(Violation) in
            try cluster.mutuallyDead([0], [1]) ? nil : "one node has not declared the other dead"
        }
        try cluster.run(milliseconds: 20_000)

        cluster.heal()
        try cluster.eventually("all running nodes see each other as alive", withinMs: 10_000) {
            (cluster) throws(Violation) in
            try cluster.membershipMismatch()
        }
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 1_000, eventsMs: 10_000)
        try cluster.checkFinalState()
    }
}
