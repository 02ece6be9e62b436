import Gossip
import JSON
import NodeCore

/// One of four peers is thrown out while agents post. It goes on alone, and the others without it.
struct ThrownOut: Scenario {
    static let name = "thrown-out"
    static let promise = "Who is thrown out learns nothing more and disturbs nobody; the others lose nothing."

    func options(_ dice: inout Dice) -> Options {
        var options = Options()
        options.size = 4
        options.isSealed = true
        options.disks = Options.allDisks(4)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.becomesWhole(trustMs: 10_000, eventsMs: 1_000)
        cluster.startCrowd()
        try cluster.runCalm(milliseconds: 3_000)
        cluster.stopCrowd()
        try cluster.becomesWhole(trustMs: 10_000, eventsMs: 3_000)
        let (others, out) = ([0, 1, 2], 3)
        cluster.rotate(cluster.nodes[0], evicting: "n\(out)")
        try cluster.eventually("the others go on without it", withinMs: 60_000) { (cluster) throws(Violation) in
            guard try cluster.mutuallyDead([out], others) else { return "somebody is not dead yet" }
            return try cluster.all(others, take: others, for: "alive") ? nil : "the others do not trust each other"
        }
        let known = cluster.nodes[out].secrets?.ring.live.map(\.id) ?? []
        for node in others {
            let keys = cluster.nodes[node].secrets?.ring.live.map(\.id) ?? []
            guard keys.count == 1, !known.contains(keys[0]) else {
                throw Violation("who is thrown out has none of the keys in use", "node \(node): \(keys), it: \(known)")
            }
        }
        try check(cluster, "who is thrown out is not healthy") { (cluster) throws(Violation) in
            try cluster.ask(cluster.nodes[out], .get("/health")).status == 503
        }
        try cluster.run(milliseconds: 30_000)
        guard try cluster.all(others, take: others, for: "alive") else {
            throw Violation("who is thrown out disturbs nobody", "the others do not trust each other")
        }
    }
}

/// The key of a large cluster is rotated.
struct KeyAmongNeighbours: Scenario {
    static let name = "key-among-neighbours"
    static let promise = "A large cluster drops an old key although no node is linked to all members."

    func options(_ dice: inout Dice) -> Options {
        var options = Options.scripted(size: 12, &dice)
        (options.meshLimit, options.isSealed, options.forgetMs, options.knowsAll) = (4, true, 20_000, false)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        cluster.rotate(cluster.nodes[0])
        for (minutes, count) in [(5, 2), (9, 1)] {
            try cluster.run(milliseconds: UInt64(minutes) * 60_000)
            for node in cluster.running where node.secrets?.ring.live.count != count {
                throw Violation("an old key ends ten minutes after all have the new one", "node \(node.index)")
            }
        }
    }
}
