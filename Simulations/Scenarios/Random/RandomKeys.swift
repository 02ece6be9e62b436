import Gossip

/// A `KeyWorkload` on durable nodes, under those faults of a random run that strict mode tolerates.
struct RandomKeys: Scenario {
    static let name = "random-keys"
    static let invariant =
        "Under random faults, strict work keeps to its keys and limits, and all work ends and frees its permits."

    private var schedule = Plan()

    mutating func prepare(seed: UInt64, keep: Plan?) { schedule = keep ?? Self.plan(seed: seed) }

    var plan: Plan? { schedule }

    func options(_ rng: inout SeededRandom) -> Options {
        var options = StrictKeys().options(&rng)
        (options.size, options.disks) = (schedule.options.size, Options.allDisks(schedule.options.size))
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        let mode: KeyWorkload.Mode = cluster.faults.oneIn(3) ? .bestEffort : .strict
        let keys = try KeyWorkload(cluster, cluster.faults, mode: mode)
        try keys.run(milliseconds: 5_000)
        let began = cluster.now
        func work(untilMs: UInt64) throws(Violation) {
            while cluster.now < began + untilMs * 1_000 { try keys.run(milliseconds: 50) }
        }
        for timed in schedule.faults where timed.atMs <= schedule.durationMs {
            try work(untilMs: timed.atMs)
            cluster.inject(timed.fault)
        }
        try work(untilMs: schedule.durationMs)
        cluster.heal()
        cluster.calm()
        // Stopped nodes return by themselves, and attempts whose reports were lost time out and are repeated.
        try keys.run(milliseconds: 60_000, isPosting: false)
        try keys.settle()
    }

    private static func plan(seed: UInt64) -> Plan {
        var plan = Plan(seed: seed)
        plan.options.size = max(plan.options.size, 3)
        plan.faults.removeAll { !keepsDisksAndClocks($0.fault) }
        return plan
    }

    /// Strict mode depends on stable storage and on clocks (docs/reference/guarantees.md).
    private static func keepsDisksAndClocks(_ fault: Fault) -> Bool {
        switch fault {
        case .partition, .oneWay, .bridge, .heal, .burst, .slowLink: true
        case .crash, .power, .pause, .leave, .drift, .disk(_, .slow), .disk(_, .stuck): true
        default: false
        }
    }
}
