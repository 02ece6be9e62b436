import Gossip

/// Nodes A and C cannot reach each other, but both reach B: first reliably, and then with 5 % packet loss.
///
/// Without loss, indirect probes through B always succeed and no node is suspected. With loss, a node is occasionally
/// suspected, and must learn of that and refute it through B in time.
struct BridgePartition: Scenario {
    static let name = "bridge-partition"
    static let invariant =
        "A node that reaches both sides of a partition relays all events, and no node is declared dead."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options()
        options.size = 3
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        cluster.startClientPool()
        try cluster.runWithoutFaults(milliseconds: 5_000)

        cluster.cut(Cut.between([0], [2]))
        cluster.statistics.add(.bridges)
        try cluster.runWithoutSuspicions(milliseconds: 30_000)
        cluster.network.lossRate = 0.05
        // This is five times the longest suspicion timeout in a cluster of three.
        try cluster.runWithoutDeaths(milliseconds: 120_000)
        cluster.network.lossRate = 0
        cluster.stopClientPool()
        try cluster.eventually("B carries everything between A and C", withinMs: 15_000) {
            (cluster) throws(Violation) in try cluster.disagreement()
        }
        try cluster.checkFinalState()

        cluster.heal()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 5_000)
        try cluster.checkFinalState()
    }
}
