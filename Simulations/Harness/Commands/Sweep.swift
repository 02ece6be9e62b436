/// `simulate sweep`: runs the pinned seeds, every scenario that is not marked as long, and a number of random runs.
struct Sweep: Sendable {
    /// If set, the sweep runs only this scenario.
    let scenario: (any Scenario.Type)?
    let count: UInt64
    let from: UInt64
    let jobs: Int
    /// Whether failing runs are minimized before they are printed.
    var shrinks = true
    /// Whether to skip the pinned random runs that have no stored plan. They take most of the time, and their faults
    /// change with the plan generator.
    var isQuick = false
    /// Whether a sweep of one scenario begins with the pinned seeds of that scenario.
    var includesPinned = false
    /// The path for the HTML report of the first failure, if any.
    var page: String?
    /// The file of pinned seeds, which are regression tests. Each line has a scenario, a seed, an optional plan, and
    /// after `#` the bug that it found. A stored plan keeps the run stable when the plan generator changes.
    static let seedsFile = "Simulations/Seeds.txt"

    /// The number of failures that are reported in full. The others get one line each.
    private static let reported = 5

    struct Run: Sendable {
        let scenario: String
        let seed: UInt64
        var keep: Plan?
        let why: String

        var again: String {
            let command = "swift run -c release simulate run \(scenario) --seed \(seed)"
            return keep.map { "\(command) --plan \($0.text)" } ?? command
        }
    }

    /// Executes all runs and prints a summary. Returns true if all passed and the coverage requirements were met.
    func run() async -> Bool {
        let runs: [Run]
        do { runs = try plan() } catch {
            Terminal.printError("simulate: \(error.text)")
            return false
        }
        var statistics = Statistics()
        var failed: [Run] = []
        var virtualMs: UInt64 = 0
        var passed: [String: Int] = [:]
        await withTaskGroup(of: (Int, Outcome).self) { group in
            var next = 0
            func start() {
                guard next < runs.count else { return }
                let (place, run) = (next, runs[next])
                next += 1
                group.addTask { (place, Outcome.of(Scenarios.named(run.scenario)!, seed: run.seed, keep: run.keep)) }
            }
            for _ in 0..<jobs { start() }
            while let (place, outcome) = await group.next() {
                start()
                statistics.add(outcome.statistics)
                virtualMs += outcome.virtualMs
                guard let violation = outcome.violation else {
                    passed[runs[place].why, default: 0] += 1
                    continue
                }
                failed.append(runs[place])
                // Print each failure immediately, because a sweep can take hours.
                defer { Terminal.flush() }
                guard failed.count <= Sweep.reported else {
                    print("FAILED: \(outcome.scenario), seed \(outcome.seed): \(violation.invariant)")
                    continue
                }
                // Only failing runs are replayed with tracing, so passing runs do not pay for it.
                let explanation = Explanation(outcome, shrinks: shrinks)
                print(Report.failure(explanation))
                if failed.count == 1, let page { Report.write(explanation.smallest, to: page) }
            }
        }
        print(Report.summary(statistics, virtualMs: virtualMs))
        let lacking = missingCoverage(statistics)
        for line in lacking { print(line) }
        for why in ["pinned seeds", "scenarios", "random runs"] {
            let all = runs.count { $0.why == why }
            if all > 0 { print("\(why): \(passed[why] ?? 0) of \(all) passed") }
        }
        print("\(runs.count - failed.count) passed, \(failed.count) failed")
        for run in failed.sorted(by: { ($0.scenario, $0.seed) < ($1.scenario, $1.seed) }) {
            print("again: \(run.again)")
        }
        return failed.isEmpty && lacking.isEmpty
    }

    func missingCoverage(_ statistics: Statistics) -> [String] {
        guard let scenario else { return Minimums.lacking(statistics, seeds: count) }
        let rows = [
            RandomBlobs.name: Minimums.blobs, RandomJournal.name: Minimums.journals, RandomSwarm.name: Minimums.swarms,
        ]
        return Minimums.lacking(statistics, seeds: count, rows: rows[scenario.name] ?? [])
    }

    func plan() throws(UsageError) -> [Run] {
        let seeds = from..<from + count
        if let scenario {
            let pinned = includesPinned ? try pinnedRuns().filter { $0.scenario == scenario.name } : []
            return pinned + seeds.map { Run(scenario: scenario.name, seed: $0, why: "scenarios") }
        }
        let scenarios = Scenarios.all.filter { $0.name != RandomRun.name && !$0.isLong }
        return try pinnedRuns() + scenarios.map { Run(scenario: $0.name, seed: from, why: "scenarios") }
            + seeds.map { Run(scenario: RandomRun.name, seed: $0, why: "random runs") }
    }

    private func pinnedRuns() throws(UsageError) -> [Run] {
        var runs: [Run] = []
        for line in Terminal.lines(of: Sweep.seedsFile) ?? [] {
            let words = line.prefix { $0 != "#" }.split(separator: " ")
            if words.isEmpty { continue }
            guard 2...3 ~= words.count, let seed = UInt64(words[1]), let scenario = Scenarios.named(String(words[0])),
                words.count == 2 || scenario.init().plan != nil
            else {
                throw UsageError("\(Sweep.seedsFile): \"\(line)\" must have a scenario, a seed and an optional plan")
            }
            let keep = words.count == 3 ? try Plan(text: String(words[2])) : nil
            if isQuick, keep == nil, scenario.init().plan != nil { continue }
            runs.append(Run(scenario: scenario.name, seed: seed, keep: keep, why: "pinned seeds"))
        }
        return runs
    }
}
