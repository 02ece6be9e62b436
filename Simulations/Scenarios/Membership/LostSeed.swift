import Gossip

/// The only seed dies permanently. The remaining nodes are partitioned and then reconnected.
struct LostSeed: Scenario {
    static let name = "lost-seed"
    static let invariant =
        "A partition heals without a seed, because nodes keep contacting the members that they consider dead."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.withoutServices
        options.size = 4 + Int(rng.below(2))
        options.knowsAll = false
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        let (one, other) = ([1, 2], Array(3..<cluster.nodes.count))
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        cluster.startClientPool()
        try cluster.runWithoutFaults(milliseconds: 5_000)

        cluster.crash(0)
        try cluster.run(milliseconds: 40_000)
        cluster.cut(Cut.between(one, other))
        cluster.statistics.add(.partitions)
        try cluster.run(milliseconds: 40_000)
        try check(cluster, "each side declares the other dead") { (cluster) throws(Violation) in
            try cluster.mutuallyDead(one, other)
        }

        cluster.heal()
        try cluster.eventually("all running nodes see each other as alive", withinMs: 10_000) {
            (cluster) throws(Violation) in
            try cluster.membershipMismatch()
        }
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 1_000, eventsMs: 30_000)
        try cluster.checkFinalState()
    }
}
