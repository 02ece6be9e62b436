import Gossip

/// Five nodes run on a network that loses 2 to 7 % of its packets, and duplicates and reorders others.
struct LossyLAN: Scenario {
    static let name = "lossy-lan"
    static let invariant = "Packet loss, duplication and reordering violate no invariant and cause no false death."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.withoutServices
        options.size = 5
        options.lossRate = 0.02 + Double(rng.below(6)) / 100
        options.duplicateRate = 0.05
        options.reorderRate = 0.1
        options.jitterUs = 5_000
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.run(milliseconds: 10_000)
        cluster.startClientPool()
        try cluster.runWithoutDeaths(milliseconds: 90_000)
        cluster.calm()
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 15_000, eventsMs: 10_000)
        try cluster.checkFinalState()
    }
}
