import Engine
import Events
import Gossip
import Graph
import JSON
import NodeCore
import ServiceKit

/// The disk of one of three durable nodes fills up under load, and later gets free space again.
struct FullDisk: Scenario {
    static let name = "full-disk"
    static let invariant =
        "A node with a full disk reports it, serves no stale reads, loses nothing, and recovers "
        + "automatically."

    func options(_ rng: inout SeededRandom) -> Options { .durable(3, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        cluster.startClientPool()
        try cluster.run(milliseconds: 5_000)
        let victim = cluster.nodes[Int(cluster.faults.below(3))]
        cluster.inject(.full(leftBytes: cluster.faults.below(20_000), ms: 90_000), victim)
        try cluster.eventually("a full disk refuses writes", withinMs: 60_000) { (cluster) throws(Violation) in
            cluster.statistics[.refusedFull] > 0 ? nil : "no write was refused"
        }
        try cluster.run(milliseconds: 5_000)
        for _ in 0..<10 {
            try cluster.run(milliseconds: 500)
            try check(cluster, "a peer that cannot apply writes refuses reads, and is not healthy") {
                (cluster) throws(Violation) in
                let events = try cluster.ask(victim, .get("/api/events?limit=5")).status
                let health = try cluster.ask(victim, .get("/health")).status
                return events == 503 && health == 503
            }
        }
        try check(cluster, "its peers still see it as alive") { (cluster) throws(Violation) in
            let others = cluster.nodes.indices.filter { $0 != victim.index }
            return try cluster.all(others, take: [victim.index], for: "alive")
        }
        cluster.freeSpace(victim)
        try cluster.run(milliseconds: 6_000)
        let refused = cluster.statistics[.refusedFull]
        try cluster.run(milliseconds: 10_000)
        try check(cluster, "it accepts writes once it has free space") { $0.statistics[.refusedFull] == refused }
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 1_000, eventsMs: 10_000)
        try cluster.checkFinalState()
    }
}
