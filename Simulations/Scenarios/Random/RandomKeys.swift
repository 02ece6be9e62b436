import Gossip

/// A `KeyWorkload` on durable nodes, under those faults of a random run that strict mode tolerates.
struct RandomKeys: Scenario {
    static let name = "random-keys"
    static let invariant =
        "Under random faults, strict work keeps to its keys and limits, and all work ends and frees its permits."

    private var schedule = Plan()

    mutating func prepare(seed: UInt64, keep: Plan?) { schedule = keep ?? Plan(keepingDisksAndClocks: seed) }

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
}

extension Plan {
    /// A random plan for at least three nodes whose disks and clocks stay sound. Strict mode depends on both
    /// (docs/reference/guarantees.md).
    init(keepingDisksAndClocks seed: UInt64) {
        self.init(seed: seed)
        options.size = max(options.size, 3)
        faults.removeAll { !Self.keepsDisksAndClocks($0.fault) }
    }

    private static func keepsDisksAndClocks(_ fault: Fault) -> Bool {
        switch fault {
        case .partition, .oneWay, .bridge, .heal, .burst, .slowLink: true
        case .crash, .power, .pause, .leave, .drift, .disk(_, .slow), .disk(_, .stuck): true
        default: false
        }
    }
}
