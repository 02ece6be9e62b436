import Engine
import Gossip
import JSON
import NodeCore

/// The disk of one of three durable nodes under load completes no sync for 20 s.
struct StuckDisk: Scenario {
    static let name = "stuck-disk"
    static let invariant = "A node with a stuck disk stays alive, responds to /health, and acknowledges nothing."

    func options(_ rng: inout SeededRandom) -> Options { .durable(3, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        cluster.startClientPool()
        try cluster.runWithoutSuspicions(milliseconds: 5_000)
        let victim = cluster.nodes[Int(cluster.faults.below(3))]
        cluster.inject(.stuck(ms: 20_000), victim)
        try cluster.run(milliseconds: 500)
        let (synced, shown) = (victim.commitsSynced, victim.observer.shown.count)
        var health: String?
        for _ in 0..<19 {
            try cluster.runWithoutSuspicions(milliseconds: 1_000)
            try check(cluster, "/health does not wait for the disk") { (cluster) throws(Violation) in
                let began = cluster.now
                health = try cluster.response(.get("/health"), at: victim.index).1["status"]?.text
                return ["ok", "disk stuck"].contains(health) && cluster.now == began
            }
            try check(cluster, "a node with a stuck disk commits and delivers nothing") { _ in
                victim.commitsSynced == synced && victim.observer.shown.count == shown
            }
        }
        try check(cluster, "a node reports that its disk is stuck") { _ in health == "disk stuck" }
        try cluster.run(milliseconds: 10_000)
        try check(cluster, "the node continues without a restart") { _ in
            victim.observer.shown.count > shown && victim.life == 1
        }
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 1_000, eventsMs: 10_000)
        try cluster.checkFinalState()
    }
}
