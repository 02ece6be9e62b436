import Gossip

/// Five nodes have wall clocks that differ by up to 1.9 s, and monotonic clocks that drift.
struct ClockSkew: Scenario {
    static let name = "clock-skew"
    static let invariant =
        "Clock differences within --max-skew cause no repairs, and signals equal those of a single broker."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.withoutServices
        options.size = 5
        options.skewMs = 950
        options.driftPpm = 200
        options.hopRate = 0.8
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        cluster.startClientPool()
        try cluster.runWithoutFaults(milliseconds: 90_000)
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 1_000, eventsMs: 3_000)
        try cluster.checkFinalState()
    }
}
