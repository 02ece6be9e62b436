import Gossip
import JSON
import NodeCore

/// One of four nodes is evicted by a key rotation, and keeps running on its own.
struct EvictedNode: Scenario {
    static let name = "evicted-node"
    static let invariant = "An evicted node has no current key and does not disturb the remaining nodes."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.withoutServices
        options.size = 4
        options.isSealed = true
        options.disks = Options.allDisks(4)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        cluster.startClientPool()
        try cluster.runWithoutFaults(milliseconds: 3_000)
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 3_000)
        let (others, out) = ([0, 1, 2], 3)
        cluster.rotate(cluster.nodes[0], evicting: "n\(out)")
        try cluster.eventually("the other nodes continue without the evicted node", withinMs: 60_000) {
            (cluster) throws(Violation) in
            guard try cluster.mutuallyDead([out], others) else {
                return "the sides have not declared each other dead yet"
            }
            return try cluster.all(others, take: others, for: "alive")
                ? nil : "the other nodes do not see each other as alive"
        }
        let known = cluster.nodes[out].secrets?.ring.live.map(\.id) ?? []
        for node in others {
            let keys = cluster.nodes[node].secrets?.ring.live.map(\.id) ?? []
            guard keys.count == 1, !known.contains(keys[0]) else {
                throw Violation("an evicted node has none of the current keys", "node \(node): \(keys), it: \(known)")
            }
            guard let current = cluster.nodes[node].secrets, let evicted = cluster.nodes[out].secrets,
                evicted.ring.dataKey(current.storageKey) == nil,
                !evicted.authorities.contains(where: current.authorities.contains)
            else { throw Violation("an evicted node has neither the authority nor the data key", "node \(node)") }
            guard let cutoff = current.ring.keyset?.cutoff, cutoff != evicted.ring.keyset?.cutoff else {
                throw Violation("only the remaining nodes have the cut-off for tokens", "node \(node)")
            }
        }
        try check(cluster, "an evicted node is not healthy") { (cluster) throws(Violation) in
            try cluster.ask(cluster.nodes[out], .get("/health")).status == 503
        }
        try cluster.run(milliseconds: 30_000)
        guard try cluster.all(others, take: others, for: "alive") else {
            throw Violation(
                "an evicted node does not disturb the others", "the other nodes do not see each other as alive")
        }
    }
}

/// The cluster key is rotated, and nobody drops the old one.
struct OldKeyDropped: Scenario {
    static let name = "old-key-dropped"
    static let invariant = "A cluster drops an old key by itself once all members have the new one."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 4, &rng)
        (options.isSealed, options.forgetMs, options.knowsAll) = (true, 20_000, false)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        cluster.rotate(cluster.nodes[0])
        for (minutes, count) in [(5, 2), (9, 1)] {
            try cluster.run(milliseconds: UInt64(minutes) * 60_000)
            for node in cluster.running where node.secrets?.ring.live.count != count {
                throw Violation(
                    "an old key is dropped ten minutes after all nodes have the new one", "node \(node.index)")
            }
        }
    }
}
