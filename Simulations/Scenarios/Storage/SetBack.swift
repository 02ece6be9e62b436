import Engine
import Gossip
import JSON
import NodeCore

/// One of three durable nodes under load restarts from a restored backup, then from an undeclared old image, and then
/// with an empty disk.
struct SetBack: Scenario {
    static let name = "set-back"
    static let invariant =
        "A node that restarts with an old or empty disk catches up with its peers."

    func options(_ rng: inout SeededRandom) -> Options { .durable(3, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        cluster.startClientPool()
        let victim = cluster.nodes[Int(cluster.faults.below(3))]
        for isReported in [true, false] {
            let before = victim.replica
            cluster.inject(
                .stale(afterMs: 4_000 + cluster.faults.below(4_000), downMs: 1_500, isReported: isReported), victim)
            try cluster.run(milliseconds: 10_000)
            try cluster.eventually("a peer with an old disk serves again", withinMs: 30_000) {
                (cluster) throws(Violation) in
                let (status, body) = try cluster.ask(victim, .get("/health"))
                return status == 200 ? nil : String(decoding: body, as: UTF8.self)
            }
            try cluster.run(milliseconds: 5_000)
            try check(cluster, "only a restored backup gets a new id") { _ in (victim.replica != before) == isReported }
        }
        cluster.inject(.wipe(downMs: 1_000), victim)
        try cluster.run(milliseconds: 10_000)
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 20_000, eventsMs: 20_000)
        try cluster.checkFinalState()
    }
}
