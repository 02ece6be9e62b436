import Gossip

/// One of three in-memory nodes is killed under load, and restarts empty at the same address after up to 40 s.
struct CrashRestart: Scenario {
    static let name = "crash-restart"
    static let invariant = "No event that a survivor acknowledged is lost, and the restarted node catches up."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.withoutServices
        options.size = 3
        options.postIntervalMs = 200 + rng.below(400)
        options.knowsAll = rng.below(2) == 0
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        cluster.startClientPool()
        try cluster.runWithoutFaults(milliseconds: 10_000)

        let victim = Int(cluster.faults.below(3))
        cluster.crash(victim)
        try cluster.run(milliseconds: 500 + cluster.faults.below(40_000))
        cluster.start(victim)
        try cluster.run(milliseconds: 10_000)

        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 10_000)
        try cluster.checkFinalState()
    }
}
