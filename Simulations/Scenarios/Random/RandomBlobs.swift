import Gossip

/// The faults of a random run and one more long partition, with `BlobWorkload` as the only client.
struct RandomBlobs: Scenario {
    static let name = "random-blobs"
    static let invariant =
        "Under any fault schedule, acknowledged references stay readable, and unreferenced blobs are deleted."

    private var schedule = Plan()

    mutating func prepare(seed: UInt64, keep: Plan?) { schedule = keep ?? Self.plan(seed: seed) }

    var plan: Plan? { schedule }

    func options(_ rng: inout SeededRandom) -> Options { schedule.options.withOnlyBlobs }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.play(schedule)
        try cluster.awaitConvergence(trustMs: 30_000, eventsMs: 30_000)
        try cluster.awaitVoters(withinMs: 30_000)
        try cluster.settleWorkloads()
        try cluster.awaitScrubs()
        // Nodes compare their states, and delete old finished work, some ten seconds after the last member's return.
        try cluster.run(milliseconds: 15_000)
        try cluster.checkWorkloads()
    }

    private static func plan(seed: UInt64) -> Plan {
        var (plan, rng) = (Plan(seed: seed), SeededRandom(seed: (seed, 0x62_6c6f_6273, 1, 0)))
        plan.options.size = max(plan.options.size, 2)
        let side = Array(0...Int(rng.below(UInt64(plan.options.size - 1))))
        let cutMs = plan.durationMs + 3_000
        plan.faults += [
            TimedFault(atMs: plan.durationMs, fault: .heal), TimedFault(atMs: cutMs, fault: .partition(side)),
        ]
        if rng.oneIn(2) {
            plan.faults.append(TimedFault(atMs: cutMs + 10_000, fault: .jump(ms: 4 * PlanSetting.dayMs)))
        }
        plan.durationMs = cutMs + 25_000
        return plan
    }
}

extension Options {
    /// The same cluster, with `BlobClient` as its only client.
    var withOnlyBlobs: Options {
        var options = self
        (options.agents, options.roamers, options.clients, options.subscribersPerNode) = (0, 0, 0, 0)
        (options.usesServices, options.workloads, options.hasOnlyBlobs) = (false, [.blobs], true)
        return options
    }
}
