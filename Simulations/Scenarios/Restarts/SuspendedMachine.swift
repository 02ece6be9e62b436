import Gossip

/// One of three machines is suspended for eight hours, like a laptop. Its clock keeps running, and the other nodes keep
/// accepting writes.
struct SuspendedMachine: Scenario {
    static let name = "suspended-machine"
    static let invariant =
        "A machine that was suspended for eight hours loses no event, and delivers the missed ones in "
        + "order."
    private static let sleptMs: UInt64 = 8 * 3_600_000

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.withoutServices
        options.size = 3
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        cluster.startClientPool()
        try cluster.runWithoutFaults(milliseconds: 5_000)
        cluster.pause(2, milliseconds: Self.sleptMs, isAsleep: true)
        try cluster.run(milliseconds: 20_000)
        // Stop the agents for most of the time, to keep the run short.
        cluster.stopClientPool()
        try cluster.run(milliseconds: Self.sleptMs - 40_000)
        cluster.startClientPool()
        try cluster.run(milliseconds: 30_000)
        cluster.stopClientPool()
        try cluster.awaitConvergence(trustMs: 30_000, eventsMs: 10_000)
        try cluster.checkFinalState()
    }
}
