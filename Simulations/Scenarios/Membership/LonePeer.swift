import Gossip

/// A node runs for a minute while its only seed is down. Then the seed starts.
struct LonePeer: Scenario {
    static let name = "lone-peer"
    static let invariant = "A single node accepts all writes, and a node that joins later receives all of them."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.withoutServices
        options.size = 2
        options.agents = 4
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.start(0)
        cluster.startClientPool()
        try cluster.runWithoutFaults(milliseconds: 60_000)
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 100, eventsMs: 60_000)
        try cluster.checkFinalState()

        cluster.start(1)
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 10_000)
        try cluster.checkFinalState()
    }
}
