import Gossip

/// Four nodes have correct clocks, and the fifth is wrong by up to a day in either direction.
struct BrokenClock: Scenario {
    static let name = "broken-clock"
    static let invariant = "A node with a wrong clock adopts the time of its peers, and no event is lost."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.withoutServices
        options.size = 5
        options.skewMs = 100
        let wrongMs = Int64(3_000 + rng.below(86_400_000))
        options.brokenClockMs = rng.below(2) == 0 ? wrongMs : -wrongMs
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.eventually("the wrong clock is corrected", withinMs: 10_000) { (cluster) throws(Violation) in
            let corrections = try cluster.metrics(of: cluster.nodes[4])["hypha_clock_corrections_total"] ?? 0
            return corrections > 0 ? nil : "it was corrected \(corrections) times"
        }
        cluster.startClientPool()
        try cluster.run(milliseconds: 30_000)
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 1_000, eventsMs: 5_000)
        try cluster.checkFinalState()
    }
}
