import Gossip

/// The result of one run of a scenario.
struct Outcome: Sendable {
    /// The scenario as it was before the run, so that the run can be replayed.
    let instance: any Scenario
    var seed: UInt64
    var options: Options
    var violation: Violation?
    var statistics = Statistics()
    var hash: UInt64 = 0
    var virtualMs: UInt64 = 0
    /// The last lines of the trace, if they were requested.
    var lines: [String] = []
    /// The warnings and errors that nodes have logged.
    var warnings: [String] = []
    /// Measurements of the scenario, as lines for the report.
    var figures: [String] = []
    /// The states of the sides of a partition, if the scenario shows them.
    var comparisons: [Comparison] = []
    var charts: [ShareChart] = []
    /// The fault schedule; nil for a scripted scenario.
    var plan: Plan?
    /// Whether `plan` was supplied by the caller instead of generated from the seed.
    var isKept = false

    var scenario: String { type(of: instance).name }

    /// Runs a scenario with its default parameters.
    static func of(
        _ scenario: any Scenario.Type, seed: UInt64, keep: Plan? = nil, detail: Trace.Detail = .none,
        recorder: Recorder? = nil
    ) -> Outcome { of(scenario.init(), seed: seed, keep: keep, detail: detail, recorder: recorder) }

    /// Runs a scenario. `keep` replaces the plan that the seed would generate. A recorder does not affect the run.
    static func of(
        _ scenario: any Scenario, seed: UInt64, keep: Plan? = nil, detail: Trace.Detail = .none,
        recorder: Recorder? = nil
    ) -> Outcome {
        var instance = scenario
        instance.prepare(seed: seed, keep: keep)
        var rng = SeededRandom(seed: (seed, 0x6f_7074_696f_6e73, 0, 0))
        let options = instance.options(&rng)
        let cluster = Cluster(seed: seed, options: options, detail: detail)
        cluster.recorder = recorder
        var violation: Violation?
        do throws(Violation) {
            try instance.run(cluster)
            try cluster.checkRebuild()
        } catch { violation = error }
        recorder?.end(cluster, violation)
        return Outcome(
            instance: scenario, seed: seed, options: options, violation: violation, statistics: cluster.statistics,
            hash: cluster.trace.hash, virtualMs: cluster.now / 1_000, lines: cluster.trace.lines,
            warnings: cluster.warnings, figures: cluster.figures, comparisons: cluster.comparisons,
            charts: cluster.charts, plan: instance.plan,
            isKept: keep != nil)
    }

    /// The command that reproduces the run.
    var again: String {
        let command = "\(instance.command) --seed \(seed)"
        guard isKept, let plan else { return command }
        return "\(command) --plan \(plan.text)"
    }
}

/// A failing run together with its minimized version.
struct Explanation: Sendable {
    let original: Outcome
    /// The smallest run that violates the same invariant, with its trace. It repeats the original if that cannot
    /// shrink.
    let smallest: Outcome
    /// The number of runs that the shrinker tried.
    let replays: Int

    /// False if an unchanged replay had a different trace hash, which reveals nondeterminism.
    var isTwin: Bool { smallest.plan != original.plan || smallest.hash == original.hash }
}

extension Explanation {
    /// Minimizes a failing run if `shrinks` is set, and replays the result with tracing enabled.
    init(_ outcome: Outcome, shrinks: Bool, budget: Int = Shrinker.budget) {
        original = outcome
        let scenario = outcome.instance
        var keep = outcome.isKept ? outcome.plan : nil
        var count = 0
        if shrinks, let plan = outcome.plan, let violation = outcome.violation {
            var shrinker = Shrinker(plan, violation, budget: budget) {
                Outcome.of(scenario, seed: outcome.seed, keep: $0).violation
            }
            shrinker.shrink()
            if shrinker.plan != plan { keep = shrinker.plan }
            count = shrinker.replays
        }
        replays = count
        smallest = Outcome.of(scenario, seed: outcome.seed, keep: keep, detail: .lastLines)
    }
}
