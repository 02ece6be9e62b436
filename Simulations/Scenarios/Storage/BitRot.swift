import Engine
import Gossip
import JSON
import NodeCore

/// Bits flip in the files of one of three durable nodes while it is down. It then repairs its data from its peers.
struct BitRot: Scenario {
    static let name = "bit-rot"
    static let invariant =
        "A node with damaged files recovers the lost data from its peers."

    func options(_ rng: inout SeededRandom) -> Options { .durable(3, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        cluster.startClientPool()
        for _ in 0..<3 {
            try cluster.run(milliseconds: 6_000)
            // By now the peers have replicated the victim's earlier writes.
            let victim = Int(cluster.faults.below(3))
            cluster.inject(.rot(bits: 1 + cluster.faults.below(50), downMs: 2_000), cluster.nodes[victim])
            try cluster.run(milliseconds: 3_000)
            try cluster.eventually("a damaged peer serves again", withinMs: 20_000) { (cluster) throws(Violation) in
                let (status, body) = try cluster.ask(cluster.nodes[victim], .get("/health"))
                return status == 200 ? nil : String(decoding: body, as: UTF8.self)
            }
        }
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 20_000, eventsMs: 20_000)
        try cluster.checkFinalState()
    }
}

/// Bits flip in the files of a single node. No peer has the lost data, so an operator must accept the loss.
struct BitRotAlone: Scenario {
    static let name = "bit-rot-alone"
    static let invariant =
        "A single node with damaged files starts only with --accept-loss, and then serves the remaining "
        + "data."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.durable(1, &rng)
        options.segmentBytes = 1 << 20
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        cluster.startClientPool()
        try cluster.run(milliseconds: 10_000)
        let before = cluster.nodes[0].observer.shown.count
        let bits = 5 + cluster.faults.below(50)
        cluster.inject(.rot(bits: bits, downMs: 1_000), cluster.nodes[0])
        try cluster.run(milliseconds: 2_000)
        // Stop if the damage hit the last commit. The node cannot tell that from a torn write, and so does not refuse
        // to start.
        if cluster.warnings.contains(where: { $0.contains("an incomplete commit") }) { return }
        try check(cluster, "a single node that has lost data refuses to start") { $0.statistics[.refusedStarts] == 1 }
        try check(cluster, "the undamaged events are recovered") { (cluster) throws(Violation) in
            let left = cluster.nodes[0].observer.shown.count
            return before - Int(bits) * 20 <= left
        }
        try cluster.run(milliseconds: 10_000)
        // The loss has to be accepted only once.
        cluster.crash(0)
        cluster.start(0)
        try cluster.run(milliseconds: 5_000)
        try check(cluster, "a node starts normally after its loss was accepted") { $0.statistics[.refusedStarts] == 1 }
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 5_000)
        try cluster.checkFinalState()
    }
}
