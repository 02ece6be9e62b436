import Gossip

/// Three durable nodes under load repeatedly lose power at the same time.
struct PowerLoss: Scenario {
    static let name = "power-loss"
    static let invariant =
        "Repeated power failures of all nodes lose no acknowledged write and duplicate no event."

    func options(_ rng: inout SeededRandom) -> Options { .durable(3, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        cluster.startClientPool()
        for _ in 0..<6 {
            try cluster.run(milliseconds: 1_000 + cluster.faults.below(6_000))
            cluster.losePower([0, 1, 2], downMs: 200 + cluster.faults.below(1_500))
            try check(cluster, "all of them are down") { $0.running.isEmpty }
            // Sometimes one node loses power again while the cluster is recovering.
            try cluster.run(milliseconds: cluster.faults.below(3_000))
            cluster.losePower([Int(cluster.faults.below(3))], downMs: 500)
        }
        try cluster.run(milliseconds: 10_000)
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 20_000, eventsMs: 10_000)
        try check(cluster, "the nodes recover events from their disks") { $0.statistics[.recoveries] >= 12 }
        try cluster.checkFinalState()
    }
}

extension Options {
    /// `size` durable nodes, with four agents each that write several times a second.
    static func durable(_ size: Int, _ rng: inout SeededRandom) -> Options {
        var options = Options.withoutServices
        options.size = size
        options.disks = allDisks(size)
        options.agents = 4 * size
        options.postIntervalMs = 100 + rng.below(200)
        options.segmentBytes = [8 << 10, 64 << 10, 1 << 20][Int(rng.below(3))]
        return options
    }
}
