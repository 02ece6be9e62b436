import Gossip

/// Five nodes are split two to three for 60 s with 5 % packet loss, and both sides accept writes.
struct PartitionAndHeal: Scenario {
    static let name = "partition-and-heal"
    static let invariant = "Both sides declare the other dead and stay available, and they converge after the heal."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options()
        options.size = 5
        // These windows are much shorter than the partition, but nodes must not collect data that the other side needs.
        options.operationsMs = 10_000
        options.tombstonesMs = 10_000
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        let (minority, majority) = ([0, 1], [2, 3, 4])
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        cluster.startClientPool()
        try cluster.runWithoutFaults(milliseconds: 10_000)

        cluster.cut(Cut.between(minority, majority))
        cluster.network.lossRate = 0.05
        cluster.statistics.add(.partitions)
        try cluster.run(milliseconds: 60_000)
        try check(cluster, "each side declares the other dead") { (cluster) throws(Violation) in
            try cluster.mutuallyDead(minority, majority)
        }
        for side in [minority, majority] {
            try check(cluster, "the nodes of each side see each other as alive") { (cluster) throws(Violation) in
                try cluster.all(side, take: side, for: "alive")
            }
        }

        cluster.heal()
        cluster.calm()
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 10_000)
        try cluster.checkFinalState()
        try cluster.checkGarbageCollection(withinMs: 60_000)
    }
}
