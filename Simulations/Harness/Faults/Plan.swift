import Gossip

/// A fault schedule: the options of a random run and all of its faults, generated from the seed before the run starts.
///
/// Because a plan is a plain value, it can be described (`summary`), serialized (`text`), minimized (`Shrinker`) and
/// executed (`Cluster.play`).
struct Plan: Equatable, Sendable {
    var options = Options()
    /// The time between the start of the nodes and the start of the agents.
    var quietMs: UInt64 = 1_000
    /// The faults, in chronological order.
    var faults: [TimedFault] = []
    /// The time at which all faults end, measured from the start of the agents.
    var durationMs: UInt64 = 10_000
    /// The time for which the agents continue after the faults have ended.
    var settleMs: UInt64 = 1_000

    /// The largest error of a wall clock, in either direction.
    static let maxClockErrorMs: Int64 = 15_000
    /// The error of a clock that is wrong by days.
    static let farClockErrorMs: Int64 = 3 * 86_400_000
    /// The longest absence: a year.
    static let longestJumpMs: UInt64 = 365 * 86_400_000

    /// The machines that start only with a `join` fault.
    var latecomers: Set<Int> {
        Set(faults.compactMap { if case .join(let node) = $0.fault { node } else { nil } })
    }

    /// Whether the plan has a broken wall clock or a clock step.
    var hasWrongClocks: Bool {
        options.brokenClockMs != 0 || faults.contains { if case .step = $0.fault { true } else { false } }
    }

    /// The same plan without one machine.
    func without(_ node: Int) -> Plan {
        var plan = self
        plan.options.size -= 1
        let (below, above) = (Options.allDisks(node), ~Options.allDisks(node + 1))
        plan.options.disks = options.disks & below | (options.disks & above) >> 1
        plan.faults = faults.compactMap { timed in
            timed.fault.without(node).map { TimedFault(atMs: timed.atMs, fault: $0) }
        }
        return plan
    }

    /// The numbers of peers, agents and faults and the duration, as one line.
    var size: String {
        func count(_ number: Int, _ noun: String) -> String { "\(number) \(noun)\(number == 1 ? "" : "s")" }
        return "\(count(options.size, "peer")), \(count(options.agents, "agent")), \(count(faults.count, "fault")), "
            + "\(quietMs + durationMs + settleMs) ms"
    }

    /// The timeline of the plan, with one line for each step.
    var summary: [String] {
        func line(_ ms: UInt64, _ text: String) -> String {
            let rest = String(ms % 1_000)
            let moment = "\(ms / 1_000)." + String(repeating: "0", count: 3 - rest.utf8.count) + rest + " s"
            return String(repeating: " ", count: max(0, 10 - moment.utf8.count)) + moment + "  " + text
        }
        let late = latecomers
        let early = (0..<options.size).filter { !late.contains($0) }.map { "n\($0)" }.joined(separator: ", ")
        var lines = [line(0, "\(early) start\(options.size - late.count == 1 ? "s" : "")")]
        lines.append(line(quietMs, "the agents begin"))
        for timed in faults { lines.append(line(quietMs + timed.atMs, timed.fault.summary)) }
        lines.append(line(quietMs + durationMs, "all faults end, and all stopped nodes start"))
        lines.append(line(quietMs + durationMs + settleMs, "the agents stop, and the nodes must converge"))
        return lines
    }
}

// MARK: - Generation

extension Plan {
    /// Generates the plan for a seed.
    init(seed: UInt64) {
        var rng = SeededRandom(seed: (seed, 0x77_6561_7468_6572, 0, 0))
        options = Plan.options(&rng)
        // Each of these features has its own generator, so that it does not change the other faults of a seed.
        var social = SeededRandom(seed: (seed, 0x73_6f63_6961_6c, 0, 0))
        options.usesServices = social.below(2) == 0
        var keys = SeededRandom(seed: (seed, 0x6b_6579_73, 0, 0))
        options.isSealed = keys.below(2) == 0
        var load = SeededRandom(seed: (seed, 0x6c_6f61_64, 0, 0))
        options.workloads = Set(
            [.tokens, .budgets, .votes, .strict, .workflows, .progress].filter { _ in load.oneIn(2) })
        options.statesSize = !options.workloads.contains(.strict) || load.oneIn(2)
        options[runs: .sagas] = load.oneIn(2)
        var writeHistory = SeededRandom(seed: (seed, 0x6c65_6467_6572, 0, 0))
        options[runs: .schedules] = writeHistory.oneIn(2)
        options[runs: .payments] = writeHistory.oneIn(2)
        var counters = SeededRandom(seed: (seed, 0x63_6f75_6e74, 0, 0))
        options[runs: .counters] = counters.oneIn(2)
        var blobs = SeededRandom(seed: (seed, 0x62_6c6f_6273, 0, 0))
        options[runs: .blobs] = blobs.oneIn(4)
        if blobs.oneIn(2) { options.blobGraceMs = 4_000 }
        var journal = SeededRandom(seed: (seed, 0x6a_6f75_726e_616c, 0, 0))
        options[runs: .journal] = journal.oneIn(8)
        var swarm = SeededRandom(seed: (seed, 0x73_7761_726d, 0, 0))
        options[runs: .turns] = swarm.oneIn(4)
        options[runs: .chats] = swarm.oneIn(4)
        quietMs = 100 + rng.below(4_000)
        let strikes = 4 + Int(rng.below(14))
        var at: UInt64 = 0
        if options.size > 1, rng.below(4) == 0 {
            faults.append(TimedFault(atMs: rng.below(20_000), fault: .join(options.size - 1)))
        }
        for _ in 0..<strikes {
            for fault in Plan.faults(options, &rng) {
                faults.append(TimedFault(atMs: at, fault: fault))
                at += 5
            }
            at += 50 + rng.below(rng.below(2) == 0 ? 2_000 : 12_000)
        }
        durationMs = at
        for _ in 0..<(options.isSealed ? keys.below(5) : 0) {
            let node = Int(keys.below(UInt64(options.size)))
            faults.append(TimedFault(atMs: keys.below(max(at, 1)), fault: .rotate(node)))
        }
        if let jump = jump(seed: seed) { faults.append(jump) }
        faults += farClock(seed: seed)
        addArchives(seed: seed)
        faults += safeMode(seed: seed)
        faults += changesOfMachines(seed: seed)
        // Sort by time and then by index, so that faults with equal times keep their order.
        faults = faults.enumerated().sorted { ($0.element.atMs, $0.offset) < ($1.element.atMs, $1.offset) }
            .map(\.element)
        faults.removeAll { $0.atMs > durationMs }
        settleMs = 100 + rng.below(5_000)
        // With wrong clocks, lengthen the compaction and tombstone windows. Nodes are entitled to assume that both
        // exceed any clock error.
        if hasWrongClocks {
            options.operationsMs = max(options.operationsMs, 2 * UInt64(Plan.maxClockErrorMs))
            options.tombstonesMs = max(options.tombstonesMs, 2 * UInt64(Plan.maxClockErrorMs))
        } else if options.skewMs < 100, rng.below(2) == 0 {
            // Make the windows barely longer than a message delay, to expose data that is collected too early.
            if options.operationsMs < 60_000 { options.operationsMs /= 16 }
            if options.tombstonesMs < 60_000 { options.tombstonesMs /= 16 }
        }
    }

    /// For two of three plans that partition or stop a node: a time jump of an hour to a year shortly after that fault.
    private func jump(seed: UInt64) -> TimedFault? {
        var rng = SeededRandom(seed: (seed, 0x6a75_6d70, 0, 0))
        let starts = faults.compactMap { timed -> (atMs: UInt64, lastsMs: UInt64)? in
            switch timed.fault {
            case .partition: (timed.atMs, 3_000)
            case .crash(_, let ms), .leave(_, let ms): (timed.atMs, ms)
            default: nil
            }
        }
        guard options.size > 1, !starts.isEmpty, rng.below(3) > 0 else { return nil }
        let start = starts[Int(rng.below(UInt64(starts.count)))]
        let lengths: [UInt64] = [3_600_000, 4 * 86_400_000, 40 * 86_400_000, Plan.longestJumpMs]
        let ms = lengths[Int(rng.below(4))]
        return TimedFault(atMs: start.atMs + 1 + rng.below(start.lastsMs), fault: .jump(ms: ms))
    }

    /// In half of the plans with short retention, durable nodes have archives, which fail at times.
    private mutating func addArchives(seed: UInt64) {
        var rng = SeededRandom(seed: (seed, 0x61_7263_6869_7665, 0, 0))
        let durable = (0..<options.size).filter(options.hasDisk)
        guard options.keptEntries > 0, !durable.isEmpty, rng.below(2) == 0 else { return }
        options.archiveBytes = rng.below(4) == 0 ? 256 << 10 : 64 << 20
        for _ in 0..<rng.below(3) {
            let node = durable[Int(rng.below(UInt64(durable.count)))]
            let fault = DiskFault.flakyArchive(percent: rng.below(60), ms: 500 + rng.below(10_000))
            faults.append(TimedFault(atMs: rng.below(durationMs), fault: .disk(node, fault)))
        }
    }

    /// In one of six plans with disks, a node runs in safe mode for a while.
    private func safeMode(seed: UInt64) -> [TimedFault] {
        var rng = SeededRandom(seed: (seed, 0x7361_6665, 0, 0))
        guard rng.oneIn(6), let node = rng.pick((0..<options.size).filter(options.hasDisk)) else { return [] }
        return [TimedFault(atMs: rng.below(durationMs), fault: .safeMode(node, ms: 500 + rng.below(15_000)))]
    }

    /// In half of the plans with several machines, up to three faults add, replace or remove one, or start it without its
    /// disk.
    private func changesOfMachines(seed: UInt64) -> [TimedFault] {
        var rng = SeededRandom(seed: (seed, 0x6d61_6368_696e_6573, 0, 0))
        guard options.size > 1, rng.oneIn(2) else { return [] }
        var changes: [TimedFault] = []
        for _ in 0...rng.below(3) {
            let (node, atMs) = (Int(rng.below(UInt64(options.size))), rng.below(durationMs))
            let successor = rng.pick(Successor.allCases)!
            func add(_ fault: Fault, at ms: UInt64? = nil) {
                changes.append(TimedFault(atMs: ms ?? atMs, fault: fault))
            }
            func mayBackUp(_ node: Int) {
                if options.hasDisk(node), rng.oneIn(3) { add(.backup(node), at: rng.below(atMs + 1)) }
            }
            switch rng.below(8) {
            case 0: if node > 0, !latecomers.contains(node) { add(.join(node)) }
            case 1...3:
                mayBackUp(node)
                if rng.oneIn(3) { add(.partition([node])) }
                add(.replace(node, downMs: Plan.downMs(&rng), successor))
            case 4, 5:
                let machines = (0..<min(options.size, 3)).map { (node + $0) % options.size }
                machines.forEach(mayBackUp)
                add(.rolling(machines, successor))
            case 6: if node > 0, options.size > 2 { add(.remove(node)) }
            default: if options.hasDisk(node) { add(.diskless(node, ms: 500 + rng.below(15_000))) }
            }
        }
        return changes
    }

    /// In one of eight plans, a machine restarts with a clock that is days ahead or behind.
    private func farClock(seed: UInt64) -> [TimedFault] {
        var rng = SeededRandom(seed: (seed, 0x63_6c6f_636b, 0, 0))
        guard options.size > 1, rng.below(8) == 0 else { return [] }
        let (node, atMs) = (Int(rng.below(UInt64(options.size))), rng.below(durationMs))
        let step = Fault.step(node, byMs: rng.below(2) == 0 ? Plan.farClockErrorMs : -Plan.farClockErrorMs)
        return [step, Plan.crash(node, &rng)].map { TimedFault(atMs: atMs, fault: $0) }
    }

    private static func options(_ rng: inout SeededRandom) -> Options {
        func one<T>(of choices: [T]) -> T { choices[Int(rng.below(UInt64(choices.count)))] }
        var options = Options()
        options.size = 1 + Int(rng.below(7))
        options.profile = one(of: [.lan, .fast])
        options.latencyUs = one(of: [20, 150, 1_000])
        options.jitterUs = one(of: [50, 500, 3_000])
        options.lossRate = one(of: [0, 0, 0.01, 0.05, 0.15])
        options.duplicateRate = one(of: [0, 0.01, 0.1])
        options.reorderRate = one(of: [0, 0.02, 0.2])
        options.bytesPerMs = one(of: [200, 2_000, 12_500])
        options.skewMs = one(of: [0, 50, 900])
        options.driftPpm = one(of: [0, 50, 200])
        options.agents = 1 + Int(rng.below(10))
        options.postIntervalMs = one(of: [100, 300, 1_000])
        options.duplicateIDRate = one(of: [0, 0.05, 0.3])
        options.conflictRate = one(of: [0, 0.2])
        options.filler = one(of: [0, 0, 200, 4_000])
        // Post large bodies less often, to limit the time and memory of a sweep.
        if options.filler > 1_000 { options.postIntervalMs = max(options.postIntervalMs, 300) }
        options.knowsAll = rng.below(2) == 0
        options.keptEntries = one(of: [0, 0, 0, 60, 250])
        options.operationsMs = one(of: [600_000, 8_000, 15_000])
        options.tombstonesMs = one(of: [86_400_000, 2_000, 8_000, 20_000])
        options.forgetMs = one(of: [300_000, 4_000, 20_000])
        switch rng.below(3) {
        case 0: options.disks = 0
        case 1: options.disks = Options.allDisks(options.size)
        default: options.disks = rng.next() & Options.allDisks(options.size)
        }
        options.segmentBytes = one(of: [4 << 10, 32 << 10, 1 << 20])
        options.clients = one(of: [1, 2, 4])
        if rng.below(8) == 0 {
            let wrongMs = 2_500 + Int64(rng.below(UInt64(maxClockErrorMs) - 3_500))
            options.brokenClockMs = rng.below(2) == 0 ? wrongMs : -wrongMs
        }
        return options
    }

    /// Chooses the next fault. Returns none if it does not fit the cluster, and two for a clock step with a restart.
    private static func faults(_ options: Options, _ rng: inout SeededRandom) -> [Fault] {
        let size = options.size
        func any() -> Int { Int(rng.below(UInt64(size))) }
        func pair() -> (Int, Int)? {
            let (a, b) = (any(), any())
            return a == b ? nil : (a, b)
        }
        switch rng.below(options.disks == 0 ? 26 : 38) {
        case 0...3: return [.heal]
        case 4...8:
            let side = (0..<size).filter { _ in rng.below(2) == 0 }
            return side.isEmpty || side.count == size ? [] : [.partition(side)]
        case 9, 10: return pair().map { [.oneWay(from: $0, to: $1)] } ?? []
        case 11, 12:
            guard size > 2 else { return [] }
            let bridge = any()
            let rest = (0..<size).filter { $0 != bridge }
            return [.bridge(over: bridge, side: Array(rest[..<(1 + Int(rng.below(UInt64(rest.count - 1))))]))]
        case 13...16: return [crash(any(), &rng)]
        case 17, 18: return [.leave(any(), awayMs: 500 + rng.below(15_000))]
        case 19, 20: return [.pause(any(), ms: 50 + rng.below(8_000))]
        case 21, 22:
            let node = any()
            let byMs = 100 + Int64(rng.below(UInt64(maxClockErrorMs)))
            let step = Fault.step(node, byMs: rng.below(2) == 0 ? byMs : -byMs)
            return rng.below(2) == 0 ? [step] : [step, crash(node, &rng)]
        case 23:
            if let (of, on) = pair(), rng.below(2) == 0 { return [.clone(of: of, on: on)] }
            return [.drift(any(), ppm: Int64(rng.below(401)) - 200)]
        case 24:
            let burst = Burst(
                lossRate: Double(rng.below(41)) / 100, duplicateRate: Double(rng.below(31)) / 100,
                jitterUs: rng.below(30_000))
            return [.burst(burst, ms: 200 + rng.below(6_000))]
        case 25:
            return pair().map { [.slowLink($0, $1, times: 2 + rng.below(30), ms: 500 + rng.below(10_000))] } ?? []
        case 26...29:
            // Often cut the power of all machines, so that only data on disks survives.
            let some = (0..<size).filter { _ in rng.below(2) == 0 }
            let nodes = rng.below(2) == 0 || some.isEmpty ? Array(0..<size) : some
            return [.power(nodes, downMs: downMs(&rng))]
        default:
            let durable = (0..<size).filter(options.hasDisk)
            return [.disk(durable[Int(rng.below(UInt64(durable.count)))], diskFault(&rng))]
        }
    }

    private static func diskFault(_ rng: inout SeededRandom) -> DiskFault {
        switch rng.below(12) {
        case 0: .slow(ms: 500 + rng.below(8_000))
        case 1, 2: .stuck(ms: 200 + rng.below(rng.below(2) == 0 ? 2_000 : 9_000))
        case 3, 4: .full(leftBytes: rng.below(2) == 0 ? 0 : rng.below(60_000), ms: 500 + rng.below(15_000))
        case 5: .failure(downMs: downMs(&rng))
        case 6, 7: .rot(bits: rng.below(2) == 0 ? 1 : 1 + rng.below(40), downMs: downMs(&rng))
        case 8: .lostFile(downMs: downMs(&rng))
        case 9: .wipe(downMs: downMs(&rng))
        default: .stale(afterMs: 200 + rng.below(12_000), downMs: downMs(&rng), isReported: rng.below(2) == 0)
        }
    }

    private static func downMs(_ rng: inout SeededRandom) -> UInt64 {
        100 + rng.below(rng.below(2) == 0 ? 2_000 : 20_000)
    }

    private static func crash(_ node: Int, _ rng: inout SeededRandom) -> Fault {
        .crash(node, downMs: downMs(&rng))
    }
}
