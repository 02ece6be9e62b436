import Gossip

/// Each in-memory node in turn is killed and restarted under load, for two rounds.
struct RollingRestart: Scenario {
    static let name = "rolling-restart"
    static let invariant = "All nodes can be replaced one by one, and no event that a survivor acknowledged is lost."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.withoutServices
        options.size = 3 + Int(rng.below(3))
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        cluster.startClientPool()
        try cluster.run(milliseconds: 5_000)
        for turn in 0..<2 * cluster.nodes.count {
            let victim = turn % cluster.nodes.count
            cluster.crash(victim)
            try cluster.run(milliseconds: 200 + cluster.faults.below(3_000))
            cluster.start(victim)
            try cluster.eventually("the restarted node is seen as alive", withinMs: 10_000) {
                (cluster) throws(Violation) in
                try cluster.membershipMismatch()
            }
            try cluster.run(milliseconds: 2_000)
        }
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 10_000)
        try cluster.checkFinalState()
    }
}
