import Gossip
import JSON
import NodeCore

/// A `KeyWorkload` runs while each node in turn restarts gracefully.
struct KeysThroughRestarts: Scenario {
    static let name = "keys-through-restarts"
    static let invariant = "Concurrency keys and the limit of an agent hold during a rolling restart."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3, hasDisks: true, &rng)
        (options.latencyUs, options.jitterUs) = (2_000, 6_000)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        let keys = try KeyWorkload(cluster, cluster.faults, isStrict: false)
        try keys.run(milliseconds: 5_000)
        for node in cluster.nodes {
            cluster.inject(.disk(node.index, .slow(ms: 200)))
            try keys.run(milliseconds: 100)
            cluster.leave(node.index)
            for _ in 0..<150 where node.isRunning { try keys.run(milliseconds: 100) }
            guard !node.isRunning else { throw Violation("a leaving node exits", "node \(node.index)") }
            cluster.start(node.index)
            try keys.run(milliseconds: 6_000)
        }
        try keys.settle()
    }
}

/// A strict `KeyWorkload` runs while each node in turn is cut off or killed.
struct StrictKeys: Scenario {
    static let name = "strict-keys"
    static let invariant =
        "For strict work, concurrency keys and the limit of an agent hold through partitions and crashes."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3, hasDisks: true, &rng)
        (options.profile, options.statesSize) = (.fast, true)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        let keys = try KeyWorkload(cluster, cluster.faults, isStrict: true)
        for node in cluster.nodes.indices {
            try keys.run(milliseconds: 5_000)
            let faultMs = 1_000 + cluster.faults.below(20_000)
            if cluster.faults.oneIn(3) {
                cluster.inject(.crash(node, downMs: faultMs))
            } else {
                cluster.cut(Cut.between([node], cluster.nodes.indices.filter { $0 != node }))
            }
            try keys.run(milliseconds: faultMs)
            cluster.heal()
        }
        try keys.settle()
    }
}
