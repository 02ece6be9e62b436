import Gossip

/// One of five nodes can either only send or only receive.
struct OneWayCut: Scenario {
    static let name = "one-way-cut"
    static let invariant =
        "A one-way partition of one node does not affect the others, and membership recovers within 10 s."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options()
        options.size = 5
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        let others = [0, 1, 2, 3]
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        cluster.startClientPool()
        try cluster.runWithoutFaults(milliseconds: 5_000)

        let isMute = cluster.faults.below(2) == 0
        cluster.cut(isMute ? Cut.oneWay(from: [4], to: others) : Cut.oneWay(from: others, to: [4]))
        cluster.statistics.add(.oneWayCuts)
        try cluster.run(milliseconds: 40_000)
        try check(cluster, "the connected nodes see each other as alive") { (cluster) throws(Violation) in
            try cluster.all(others, take: others, for: "alive")
        }

        cluster.heal()
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 10_000)
        try cluster.checkFinalState()
    }
}
