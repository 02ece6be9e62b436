import Gossip

/// One to seven nodes under a fault schedule that is generated from the seed (see `Plan`), followed by a fault-free
/// phase and all final checks.
struct RandomRun: Scenario {
    static let name = "random"
    static let invariant = "Safety holds under any fault schedule, and the nodes converge soon after it ends."

    private(set) var schedule = Plan()

    mutating func prepare(seed: UInt64, keep: Plan?) { schedule = keep ?? Plan(seed: seed) }

    var plan: Plan? { schedule }

    func options(_ rng: inout SeededRandom) -> Options { schedule.options }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.play(schedule)
        try cluster.awaitConvergence(trustMs: 30_000, eventsMs: 30_000)
        try cluster.awaitVoters(withinMs: 30_000)
        try cluster.settleWorkloads()
        try cluster.runFaultFreePhase()
        // Old finished work is deleted some ten seconds after the last member's return. Compare the nodes after that.
        if cluster.hasSkippedAWeek { try cluster.run(milliseconds: 15_000) }
        try cluster.checkFinalState()
        try cluster.checkGarbageCollection(withinMs: 60_000 + cluster.clockSpreadMs)
        // Wait for the check that nodes run every ten seconds, in which they take over the task rewards held by a node
        // whose log is closed.
        if schedule.options.usesServices { try cluster.run(milliseconds: 11_000) }
        try cluster.checkWorkloads()
        // That may restart a node, which lists expired events until it trusts its clock and has swept them.
        if cluster.hasSkippedAWeek { try cluster.run(milliseconds: 5_000) }
    }
}
