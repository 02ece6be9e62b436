import Gossip

/// A `LiveTopicWorkload` on durable nodes, under those faults of a random run that leave each node its policies.
struct RandomLiveTopics: Scenario {
    static let name = "random-live-topics"
    static let invariant = "Under random faults, live events arrive at most once, in order, and only with a grant."

    private var schedule = Plan()

    mutating func prepare(seed: UInt64, keep: Plan?) { schedule = keep ?? Plan(keepingDisksAndClocks: seed) }

    var plan: Plan? { schedule }

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: schedule.options.size, hasDisks: true, &rng)
        options.hasLiveTopics = true
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        let workload = try LiveTopicWorkload(cluster, cluster.faults)
        let began = cluster.now
        for timed in schedule.faults where timed.atMs <= schedule.durationMs {
            try workload.run(untilUs: began + timed.atMs * 1_000)
            cluster.inject(timed.fault)
        }
        try workload.run(untilUs: began + schedule.durationMs * 1_000)
        cluster.heal()
        cluster.calm()
        // Stopped nodes return by themselves.
        try cluster.run(milliseconds: 60_000)
        try cluster.awaitConvergence(trustMs: 30_000, eventsMs: 30_000)
        try workload.checkWithoutFaults()
    }
}
