import Engine
import Gossip
import NodeCore

/// Three machines start with the same wrong time, and NTP corrects one after the other.
struct CorrectedClocks: Scenario {
    static let name = "corrected-clocks"
    static let invariant = "Nodes follow their system time once most machines agree on it, and no earlier."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3, hasDisks: rng.oneIn(2), &rng)
        options.skewMs = 0
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        let errorMs: Int64 = cluster.seed.isMultiple(of: 2) ? -10_800_000 : 10_800_000
        for node in cluster.nodes { node.skewMs = errorMs }
        try cluster.startTogether()
        try cluster.writeKey("plan", 1, at: 0)
        for (corrected, node) in cluster.nodes.enumerated() {
            node.skewMs = 0
            cluster.feed(node, .systemTime(wallMs: UInt64(Int64(cluster.startMs) + node.elapsedMs(at: cluster.now))))
            try cluster.run(milliseconds: 20_000)
            for other in cluster.nodes {
                let wallMs = other.core!.engine.kernel.cluster.nowMs(other.clock(at: cluster.now))
                let foundMs = Int64(wallMs) - Int64(cluster.startMs) - other.elapsedMs(at: cluster.now)
                guard abs(foundMs - (corrected == 0 ? errorMs : 0)) < 3_000 else {
                    throw Violation(
                        Self.invariant,
                        "after \(corrected + 1) corrections, node \(other.index) is off by \(foundMs) ms")
                }
            }
            try cluster.writeKey("plan", corrected + 2, at: node.index)
            try cluster.run(milliseconds: 1_000)
            try cluster.expectKey("plan", corrected + 2, at: [0, 1, 2], "a later write wins")
        }
    }
}
