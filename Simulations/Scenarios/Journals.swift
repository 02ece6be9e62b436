import Gossip

/// The faults of a random run, with `JournalWorkload` as the only client.
struct RandomJournal: Scenario {
    static let name = "random-journal"
    static let invariant = "Under any fault schedule, each durable function ends, with the outcomes of one line."

    private var schedule = Plan()

    mutating func prepare(seed: UInt64, keep: Plan?) { schedule = keep ?? Plan(seed: seed) }

    var plan: Plan? { schedule }

    func options(_ rng: inout SeededRandom) -> Options {
        var options = schedule.options
        (options.agents, options.roamers, options.clients, options.subscribersPerNode) = (0, 0, 0, 0)
        (options.usesServices, options.workloads) = (false, [.journal])
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.play(schedule)
        try cluster.awaitConvergence(trustMs: 30_000, eventsMs: 30_000)
        try cluster.awaitVoters(withinMs: 30_000)
        try cluster.settleWorkloads()
        // Nodes compare their states, and delete old finished work, some ten seconds after the last member's return.
        try cluster.run(milliseconds: 15_000)
        try cluster.checkWorkloads()
    }
}

/// Runs `JournalWorkload` on three durable nodes for a minute.
protocol JournalScenario: Scenario {
    static var isCalm: Bool { get }

    /// Injects the faults of one half second.
    func strike(_ cluster: Cluster, tick: Int)
}

extension JournalScenario {
    static var isCalm: Bool { false }

    func options(_ rng: inout SeededRandom) -> Options { RandomWorkflows().options(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.run(milliseconds: 5_000)
        let workload = JournalWorkload(
            cluster, SeededRandom(seed: cluster.faults.next()), concurrency: 8, isCalm: Self.isCalm)
        for tick in 0..<120 {
            workload.step()
            // Strike while requests are in flight.
            try cluster.run(until: cluster.now + cluster.faults.below(5_000))
            strike(cluster, tick: tick)
            try cluster.run(milliseconds: 500)
        }
        workload.step()
        cluster.heal()
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 30_000, eventsMs: 30_000)
        try workload.settle()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 5_000)
        try workload.check()
        try cluster.checkFinalState()
    }
}

struct JournalWithoutFaults: JournalScenario {
    static let name = "journal-without-faults"
    static let invariant =
        "Each call runs once, stale appends are refused, and a suspended task continues when its wait has ended."
    static let isCalm = true

    func strike(_ cluster: Cluster, tick: Int) {}
}

struct JournalFailover: JournalScenario {
    static let name = "journal-failover"
    static let invariant = "When one of three nodes is killed, no acknowledged step begins again."

    func strike(_ cluster: Cluster, tick: Int) {
        if tick == 30 { cluster.crash(Int(cluster.faults.below(3))) }
        if tick == 90 { cluster.startAll() }
    }
}

struct JournalOnBothSides: JournalScenario {
    static let name = "journal-on-both-sides"
    static let invariant =
        "The outcomes of two sides of a partition never mix, and a strict function has only one line."

    func strike(_ cluster: Cluster, tick: Int) {
        guard tick == 20 else { return }
        let node = Int(cluster.faults.below(3))
        cluster.cut(Cut.between([node], cluster.nodes.indices.filter { $0 != node }))
        cluster.statistics.add(.partitions)
    }
}

struct JournalUnderFaults: JournalScenario {
    static let name = "journal-under-faults"
    static let invariant = "Through crashes and short partitions, each durable function ends, and so do its calls."

    func strike(_ cluster: Cluster, tick: Int) { RandomWorkflows.strike(cluster) }
}
