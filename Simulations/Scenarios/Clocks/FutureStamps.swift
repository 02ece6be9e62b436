import Engine
import Gossip
import NodeCore

/// One of four clocks is ten to thirty seconds ahead, and agents write at that node before its peers correct it.
struct FutureStamps: Scenario {
    static let name = "future-stamps"
    static let invariant = "A write from a clock that is ahead is applied at once, and no wall clock follows it."
    /// `--max-skew`, plus a margin for the skew of the correct clocks.
    private static let allowedMs: UInt64 = 2_000 + 200

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.withoutServices
        options.size = 4
        options.skewMs = 50
        options.brokenClockMs = Int64(10_000 + rng.below(20_000))
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        cluster.startClientPool()
        for _ in 0..<10 {
            try cluster.run(milliseconds: 500)
            try check(cluster, "no wall clock follows a stamp from the future") { (cluster) throws(Violation) in
                cluster.nodes[..<3].allSatisfy { node in
                    node.core!.engine.kernel.cluster.nowMs(node.clock(at: cluster.now)) <= cluster.wallMs
                        + Self.allowedMs
                }
            }
        }
        cluster.stopClientPool()
        // The nodes must converge while the stamps are still in the future.
        try cluster.awaitConvergence(trustMs: 1_000, eventsMs: 2_000)
        try cluster.checkFinalState()
    }
}
