import Gossip

/// A node leaves while many of its acknowledged events are still queued on slow links.
struct LeaveWithBacklog: Scenario {
    static let name = "leave-with-backlog"
    static let invariant = "A leaving node waits until its peers have read the writes that it acknowledged."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.withoutServices
        options.size = 3
        options.agents = 12
        options.postIntervalMs = 100
        options.filler = 12_000
        options.hopRate = 0
        // This is slightly less than each node's write rate, so that a backlog builds up.
        options.bytesPerMs = 220
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        cluster.startClientPool()
        try cluster.run(milliseconds: 4_000)
        cluster.stopClientPool()
        let leaver = Int(cluster.faults.below(3))
        cluster.leave(leaver)
        try cluster.eventually("a leaving node exits", withinMs: 5_000) { (cluster) throws(Violation) in
            cluster.nodes[leaver].isRunning ? "node \(leaver) still runs" : nil
        }
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 10_000)
        try cluster.checkFinalState(leftGracefully: true)
    }
}
