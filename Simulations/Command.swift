/// One command of `simulate`, with its help.
struct Command: Sendable {
    typealias Option = (syntax: String, about: String)

    let name: String
    /// The positional arguments, as the usage line shows them.
    var operands = ""
    let summary: String
    var options: [Option] = []
    /// Further paragraphs of the help.
    var details = ""
    /// Returns false if an invariant was violated.
    let run: @Sendable (inout Arguments) async throws(UsageError) -> Bool

    var usage: String {
        (["Usage: simulate", name, operands] + options.map { "[\($0.syntax)]" }).filter { !$0.isEmpty }
            .joined(separator: " ")
    }

    var help: String {
        let table = TextTable.lines(options.map { [$0.syntax, $0.about] }).joined(separator: "\n")
        return ["simulate \(name): \(summary)", usage, table, details].filter { !$0.isEmpty }.joined(separator: "\n\n")
    }
}

extension Command {
    static let all = [partition, swarm, list, runScenario, sweep, hash, flips, messages, cost, mutants]

    private static let seed: Option = ("--seed N", "the random seed (default: 1)")
    private static let jobs: Option = ("--jobs N", "the number of parallel runs (default: the number of processors)")
    private static let noShrink: Option = ("--no-shrink", "print a failing run without minimizing it first")

    private static let partition = Command(
        name: "partition", summary: "take a signal, a manifest and a chat through a partition, and show each side",
        options: [
            ("--nodes N", "the number of nodes, from 2 to 64 (default: 5)"),
            ("--split A/B", "the sizes of 2 to \(DivergeAndAgree.maximumSides) sides (default: two halves)"), seed,
        ] + Output.options
    ) { (arguments) throws(UsageError) in
        let scenario = try DivergeAndAgree(&arguments)
        let (seed, output) = try (arguments.number("--seed") ?? 1, Output(&arguments))
        try arguments.end()
        return output.play(scenario, seed: seed, keep: nil, shrinks: false)
    }

    private static let swarm = Command(
        name: "swarm", summary: "let agents learn and take turns through a partition, and chart their choices",
        options: [seed] + Output.options
    ) { (arguments) throws(UsageError) in
        let (seed, output) = try (arguments.number("--seed") ?? 1, Output(&arguments))
        try arguments.end()
        return output.play(LearningSwarm(), seed: seed, keep: nil, shrinks: false)
    }

    private static let list = Command(name: "list", summary: "list the scenarios and the guarantees that they test") {
        (arguments) throws(UsageError) in
        try arguments.end()
        var lines = TextTable.lines(Scenarios.all.map { [$0.name, $0.invariant] })[...]
        for group in Scenarios.groups {
            print(([group.title] + lines.prefix(group.scenarios.count)).joined(separator: "\n") + "\n")
            lines = lines.dropFirst(group.scenarios.count)
        }
        print("Run one with `simulate run SCENARIO`.")
        return true
    }

    private static let runScenario = Command(
        name: "run", operands: "SCENARIO", summary: "run one scenario, or a plan of your own faults",
        options: [seed, ("--plan PLAN", "for the scenario `random`: inject these faults instead of random ones")]
            + Output.options + [noShrink], details: Plan.grammar
    ) { (arguments) throws(UsageError) in
        let scenario = try arguments.scenario()
        let (seed, plan) = try (arguments.number("--seed") ?? 1, arguments.plan("--plan"))
        if plan != nil, scenario.init().plan == nil {
            throw UsageError("\(scenario.name) has a fixed script; write `simulate run random --plan PLAN`")
        }
        let (output, shrinks) = try (Output(&arguments), !arguments.flag("--no-shrink"))
        try arguments.end()
        for warning in plan?.warnings ?? [] { Terminal.printError("simulate run: \(warning)") }
        return output.play(scenario.init(), seed: seed, keep: plan, shrinks: shrinks)
    }

    private static let sweep = Command(
        name: "sweep", summary: "run the pinned seeds, the scenarios and many random fault schedules",
        options: [
            ("--seeds N", "the number of random runs (default: 100)"), ("--from N", "their first seed (default: 1)"),
            ("--scenario NAME", "run only this scenario, with each of those seeds"), jobs,
            ("--quick", "skip the pinned random runs that have no stored plan"),
            ("--pinned", "with --scenario, also run its pinned seeds"),
            ("--first", "stop at the first violation, and print machine-readable output"),
            ("--report FILE", "write the first failing run as an HTML page"), noShrink,
        ]
    ) { (arguments) throws(UsageError) in
        var sweep = Sweep(
            scenario: try arguments.named("--scenario"), count: try arguments.number("--seeds", 1...10_000_000) ?? 100,
            from: try arguments.number("--from") ?? 1, jobs: try arguments.jobs())
        sweep.shrinks = !arguments.flag("--no-shrink")
        sweep.isQuick = arguments.flag("--quick")
        sweep.includesPinned = arguments.flag("--pinned")
        sweep.page = try arguments.text("--report")
        let isFirst = arguments.flag("--first")
        try arguments.end()
        if isFirst, sweep.page != nil { throw UsageError("--first writes no report; leave out --first or --report") }
        return isFirst ? try await sweep.runUntilViolation() : await sweep.run()
    }

    private static let hash = Command(
        name: "hash", operands: "SCENARIO", summary: "print the hash of a run's trace, to check that it is repeatable",
        options: [seed]
    ) { (arguments) throws(UsageError) in
        let (scenario, seed) = try (arguments.scenario(), arguments.number("--seed") ?? 1)
        try arguments.end()
        print(String(Outcome.of(scenario, seed: seed).hash, radix: 16))
        return true
    }

    private static let flips = Command(
        name: "flips", summary: "flip single bits in data directories, and start nodes on them",
        options: [("--count N", "the number of flips (default: 10000)"), ("--from N", "the first seed (default: 1)")],
        details: "After each flip, the node must respond as before, or report the damage."
    ) { (arguments) throws(UsageError) in
        let flips = Flips(
            count: try arguments.count("--count", 1...10_000_000) ?? 10_000, from: try arguments.number("--from") ?? 1)
        try arguments.end()
        return flips.run()
    }

    private static let cost = Command(
        name: "cost", summary: "measure the traffic and the failure detection of clusters on a simulated LAN",
        options: [
            ("--peers N,…", "the sizes of the clusters (default: 3,10,30,100)"),
            ("--parts NAME,…", "the tables: \(CostCommand.Part.allCases.map(\.rawValue).joined(separator: ", "))"),
            ("--write FILE", "write the tables as a Markdown page"),
            ("--soak", "run 100 peers for 24 hours with 1 % loss, and fail on a false death"), seed,
            ("--kills N", "the kills for each size (default: 200)"),
            ("--hours N", "the simulated hours for each loss rate at 100 peers (default: 24)"), jobs,
        ]
    ) { (arguments) throws(UsageError) in await (try CostCommand(&arguments)).run() }

    private static let mutants = Command(
        name: "mutants", operands: "[NAME…]",
        summary: "build the node with deliberate bugs, and see that each is caught",
        options: [
            ("--slice K/N", "test only the Kth of N equal parts of the mutants"),
            ("--check", "only check that the mutants still match the sources"),
            ("--seeds N", "the most runs for each mutant (default: 100)"), jobs,
        ],
        details: "The names are those of the files in \(Mutant.directory). Each mutant needs a release build.\n"
            + "The results are written to \(ResultsPage.path)."
    ) { (arguments) throws(UsageError) in
        let (seeds, jobs) = try (arguments.number("--seeds", 1...10_000_000) ?? 100, arguments.jobs())
        let (slice, onlyChecks) = try (MutantSlice(arguments.text("--slice") ?? "1/1"), arguments.flag("--check"))
        var names: [String] = []
        while let name = arguments.word() { names.append(name) }
        do throws(Mutant.Problem) {
            let mutation = try MutationRun(names: names, slice: slice)
            if onlyChecks { return true }
            return try mutation.run(seeds: seeds, jobs: jobs)
        } catch { throw UsageError(error.text) }
    }
}

/// The options that control the output of a single run.
private struct Output {
    static let options: [Command.Option] = [
        ("--report FILE", "write the run as an HTML page with a timeline"),
        ("--trace", "print every input and effect of every node"),
    ]

    let detail: Trace.Detail
    let page: String?

    init(_ arguments: inout Arguments) throws(UsageError) {
        detail = arguments.flag("--trace") ? .everything : .none
        page = try arguments.text("--report")
    }

    /// Runs a scenario and prints its result. Returns whether all invariants held.
    func play(_ scenario: any Scenario, seed: UInt64, keep: Plan?, shrinks: Bool) -> Bool {
        let outcome = Outcome.of(scenario, seed: seed, keep: keep, detail: detail)
        print(
            outcome.violation == nil ? Report.success(outcome) : Report.failure(Explanation(outcome, shrinks: shrinks)))
        if let page, !Report.write(outcome, to: page) { Terminal.exit(2) }
        return outcome.violation == nil
    }
}
