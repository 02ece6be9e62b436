import Gossip

/// A fourth node joins, over a slow link, three nodes with a long history of large events.
struct LateJoiner: Scenario {
    static let name = "late-joiner"
    static let invariant = "A node that joins late receives the whole history in causal order."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.withoutServices
        options.size = 4
        options.agents = 12
        options.postIntervalMs = 250
        // The history exceeds the send buffer of a link, so it must be transferred in several parts.
        options.filler = 12_000
        options.bytesPerMs = 1_000 + rng.below(4_000)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        for node in 0..<3 { cluster.start(node) }
        cluster.startClientPool()
        try cluster.run(milliseconds: 30_000)
        cluster.start(3)
        try cluster.run(milliseconds: 10_000)
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 20_000)
        try cluster.checkFinalState()
    }
}
