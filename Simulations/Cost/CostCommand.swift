import Gossip

/// `simulate cost`: measures traffic and failure detection for several cluster sizes, and prints the tables.
struct CostCommand: Sendable {
    enum Part: String, CaseIterable, Sendable {
        case idle, deaths, loss, heal, repair
    }

    enum Row: Sendable {
        case idle(CostMeasure.Idle)
        case deaths(CostMeasure.Deaths)
        case loss(CostMeasure.Loss)
        case heal(CostMeasure.Heal)
        case repair(CostMeasure.Repair)
    }

    static let lossRates = [0.0, 0.01, 0.05, 0.1]
    /// The cases of the repair table: the number of missing entries, and the size of the log.
    static let repairs = [
        (1, 10_000), (100, 10_000), (1, 1_000_000), (100, 1_000_000), (10_000, 1_000_000),
    ]
    static let maximumPeers = Membership.Limits().roster
    static let cuts = 5
    static let idleSeconds = 600
    static let factsPerSide = 10_000

    var peers = [3, 10, 30, 100]
    var parts = Set(Part.allCases)
    var seed: UInt64 = 1
    var kills = 200
    var hours = 24
    var jobs = Terminal.processors
    var isSoak = false
    var path: String?

    init() {}

    init(_ arguments: inout Arguments) throws(UsageError) {
        if let list = try arguments.text("--peers") {
            peers = []
            for word in list.split(separator: ",") {
                guard let count = Int(word), (2...Self.maximumPeers).contains(count) else {
                    throw UsageError("--peers needs numbers from 2 to \(Self.maximumPeers) with commas between them")
                }
                peers.append(count)
            }
        }
        if let list = try arguments.text("--parts") {
            parts = []
            for word in list.split(separator: ",") {
                guard let part = Part(rawValue: String(word)) else {
                    let names = Part.allCases.map(\.rawValue).joined(separator: ", ")
                    throw UsageError("there is no table \"\(word)\"; the tables are \(names)")
                }
                parts.insert(part)
            }
        }
        seed = try arguments.number("--seed") ?? seed
        kills = try arguments.count("--kills", 1...1_000_000) ?? kills
        hours = try arguments.count("--hours", 1...10_000) ?? hours
        jobs = try arguments.jobs()
        path = try arguments.text("--write")
        isSoak = arguments.flag("--soak")
        try arguments.end()
    }

    /// The simulated hours for a cluster size. All sizes get the same peer-hours, limited to between 1 and 24 hours.
    func hours(for size: Int) -> Double { min(24, max(1, Double(hours) * 100 / Double(size))) }

    /// Measures, and prints or writes the page. Returns false if the write fails or the soak test has a false death.
    func run() async -> Bool {
        if isSoak { return soak() }
        let rows = await measure()
        let page = CostPage(rows: rows, command: self).text
        guard let path else {
            print(page)
            return true
        }
        guard Terminal.write(page, to: path) else {
            Terminal.printError("simulate: \(path) cannot be written")
            return false
        }
        print("wrote \(path)")
        return true
    }

    private func soak() -> Bool {
        let row = CostMeasure.loss(100, rate: 0.01, hours: Double(min(hours, 24)), seed: seed)
        print(
            "100 peers, \(row.simulatedMs / 3_600_000) simulated hours at 1 % loss: \(row.falseDeaths) false "
                + "deaths, \(row.suspicions) suspected, \(row.refutations) refutations; \(row.datagrams) datagrams, "
                + "\(row.inputs) inputs"
        )
        return row.falseDeaths == 0
    }

    private func measure() async -> [Row] {
        let plan = plan()
        var rows = [Row?](repeating: nil, count: plan.count)
        await withTaskGroup(of: (Int, Row).self) { group in
            var next = 0
            func start() {
                guard next < plan.count else { return }
                let (place, work) = (next, plan[next])
                next += 1
                group.addTask { (place, work()) }
            }
            for _ in 0..<jobs { start() }
            while let (place, row) = await group.next() {
                start()
                rows[place] = row
                Terminal.printError("\(rows.count { $0 != nil }) of \(plan.count) measured")
            }
        }
        return rows.compactMap { $0 }
    }

    private func plan() -> [@Sendable () -> Row] {
        let (seed, kills) = (seed, kills)
        var plan: [@Sendable () -> Row] = []
        for part in Part.allCases where parts.contains(part) {
            switch part {
            case .idle:
                for size in peers {
                    plan.append { .idle(CostMeasure.idle(size, seconds: Self.idleSeconds, seed: seed)) }
                }
            case .deaths:
                for size in peers {
                    plan.append { .deaths(CostMeasure.deaths(size, kills: kills, seed: seed)) }
                }
            case .loss:
                for size in peers {
                    let hours = hours(for: size)
                    for rate in Self.lossRates {
                        plan.append { .loss(CostMeasure.loss(size, rate: rate, hours: hours, seed: seed)) }
                    }
                }
            case .heal:
                for size in peers {
                    plan.append {
                        .heal(CostMeasure.heal(size, entries: Self.factsPerSide, cuts: Self.cuts, seed: seed))
                    }
                }
            case .repair:
                for (missing, entries) in Self.repairs {
                    plan.append { .repair(CostMeasure.repair(missing: missing, of: entries, seed: seed)) }
                }
            }
        }
        return plan
    }
}
