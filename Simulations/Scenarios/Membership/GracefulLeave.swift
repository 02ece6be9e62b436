import CRDT
import Gossip

/// One of four nodes leaves gracefully under load, and its agents move to the others.
struct GracefulLeave: Scenario {
    static let name = "graceful-leave"
    static let invariant = "A leaving node exits within 5 s, is never suspected, and loses no acknowledged write."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.withoutServices
        options.size = 4
        options.postIntervalMs = 150
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        cluster.startClientPool()
        try cluster.runWithoutFaults(milliseconds: 10_000)

        let leaver = Int(cluster.faults.below(4))
        let replica = cluster.nodes[leaver].replica.description
        cluster.leave(leaver)
        try cluster.eventually("a leaving node exits", withinMs: 5_000) { (cluster) throws(Violation) in
            cluster.nodes[leaver].isRunning ? "node \(leaver) still runs" : nil
        }
        for _ in 0..<60 {
            try cluster.run(milliseconds: 500)
            for node in cluster.running {
                let state = try cluster.memberViews(of: node).first { $0.replica == replica }?.state
                if let state, state == "suspect" || state == "dead" {
                    throw Violation("a node that has left is not suspected", "node \(node.index) calls it \(state)")
                }
            }
        }
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 1_000, eventsMs: 10_000)
        try cluster.checkFinalState(leftGracefully: true)

        cluster.start(leaver)
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 10_000)
        try cluster.checkFinalState()
    }
}
