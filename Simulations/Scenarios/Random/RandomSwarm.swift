import Gossip

/// The faults of a random run and one more long partition. The only clients are agents that post outcomes, take turns
/// and create chats.
struct RandomSwarm: Scenario {
    static let name = "random-swarm"
    static let invariant =
        "Under any fault schedule, rankings follow from the events, present agents get the turn, and chats stay apart."
    /// Long enough that both sides must have detected the partition and continued their chat.
    private static let partitionMs: UInt64 = 65_000

    private var schedule = Plan()

    mutating func prepare(seed: UInt64, keep: Plan?) { schedule = keep ?? Self.plan(seed: seed) }

    var plan: Plan? { schedule }

    func options(_ rng: inout SeededRandom) -> Options { schedule.options }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.play(schedule)
        try cluster.awaitConvergence(trustMs: 30_000, eventsMs: 30_000)
        try cluster.awaitVoters(withinMs: 30_000)
        try cluster.settleWorkloads()
        // Nodes compare their states, and drop old counts, some ten seconds after the last member's return.
        try cluster.run(milliseconds: 15_000)
        try cluster.checkFinalState()
        try cluster.checkWorkloads()
    }

    private static func plan(seed: UInt64) -> Plan {
        var (plan, rng) = (Plan(seed: seed), SeededRandom(seed: (seed, 0x73_7761_726d, 1, 0)))
        plan.options = plan.options.running(only: .turns)
        plan.options[runs: .chats] = true
        (plan.options.agents, plan.options.postIntervalMs, plan.options.filler) = (2, 500, 0)
        guard plan.options.size > 1 else { return plan }
        let side = Array(0...Int(rng.below(UInt64(plan.options.size - 1))))
        let cutMs = plan.durationMs + 3_000
        plan.faults += [
            TimedFault(atMs: plan.durationMs, fault: .heal), TimedFault(atMs: cutMs, fault: .partition(side)),
        ]
        plan.durationMs = cutMs + (plan.options.profile == .lan ? partitionMs : partitionMs / 2)
        return plan
    }
}
