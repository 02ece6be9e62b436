import Engine
import Gossip
import NodeCore

/// One clock of four is ahead by ten to thirty seconds, and agents write there before its peers set it right.
struct FutureStamps: Scenario {
    static let name = "future-stamps"
    static let promise = "A write from a clock that is ahead is applied at once, and no wall clock follows it."
    /// `--max-skew`, and what right clocks may add to it here.
    private static let allowedMs: UInt64 = 2_000 + 200

    func options(_ dice: inout Dice) -> Options {
        var options = Options()
        options.size = 4
        options.skewMs = 50
        options.brokenClockMs = Int64(10_000 + dice.below(20_000))
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        cluster.startCrowd()
        for _ in 0..<10 {
            try cluster.run(milliseconds: 500)
            try check(cluster, "no wall clock follows a stamp from the future") { (cluster) throws(Violation) in
                cluster.nodes[..<3].allSatisfy { node in
                    node.core!.engine.cluster.nowMs(node.clock(at: cluster.now)) <= cluster.wallMs + Self.allowedMs
                }
            }
        }
        cluster.stopCrowd()
        // The stamps are still ahead when this time has passed.
        try cluster.becomesWhole(trustMs: 1_000, eventsMs: 2_000)
        try cluster.finally()
    }
}
