import Gossip

/// Half of all events are posted at two nodes with the same id, some with different bodies. A partition delays the
/// meeting of the copies.
struct SameIDAtTwoPeers: Scenario {
    static let name = "same-id-at-two-peers"
    static let invariant =
        "An id is delivered, listed and applied once, and all nodes choose the copy with the lowest stamp."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.withoutServices
        options.size = 3
        options.duplicateIDRate = 0.5
        options.conflictRate = 0.2
        options.skewMs = 500
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        cluster.startClientPool()
        try cluster.runWithoutFaults(milliseconds: 20_000)

        cluster.cut(Cut.between([0], [1, 2]))
        cluster.statistics.add(.partitions)
        try cluster.run(milliseconds: 30_000)

        cluster.heal()
        try cluster.run(milliseconds: 5_000)
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 10_000)
        try cluster.checkFinalState()
    }
}
