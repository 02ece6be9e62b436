enum Report {
    /// Formats a run that has passed. A scenario that compares sides shows those, and any other its statistics.
    static func success(_ outcome: Outcome) -> String {
        let verdict = "\(outcome.scenario), seed \(outcome.seed): all invariants held"
        guard outcome.comparisons.isEmpty else {
            return (outcome.comparisons.flatMap { $0.lines + [""] } + [verdict]).joined(separator: "\n")
        }
        let lines =
            [verdict, "options: \(outcome.options)"] + outcome.figures
            + [summary(outcome.statistics, virtualMs: outcome.virtualMs), "trace \(String(outcome.hash, radix: 16))"]
        return lines.joined(separator: "\n")
    }

    /// Formats a failure: the invariant, the fault schedule, the end of the trace, and the command that reproduces it.
    static func failure(_ explanation: Explanation) -> String {
        let (original, smallest) = (explanation.original, explanation.smallest)
        var lines = ["", "FAILED: \(smallest.scenario), seed \(smallest.seed)"]
        if let violation = smallest.violation {
            lines += ["violated invariant: \(violation.invariant)", "seen: \(violation.detail)"]
        }
        if !explanation.isTwin {
            lines.append("the replay differed from the first run: the simulation is not deterministic")
        }
        let isSmaller = smallest.plan != original.plan
        if let before = original.plan, let plan = smallest.plan {
            lines.append(
                isSmaller
                    ? "plan: \(before.size); minimized in \(explanation.replays) replays: \(plan.size)"
                    : "plan: \(plan.size)")
            lines += plan.summary
        }
        lines += smallest.figures + smallest.comparisons.flatMap(\.lines)
        lines += ["options: \(smallest.options)", "after \(smallest.virtualMs) ms; the last events:"]
        lines += smallest.lines.suffix(Trace.kept)
        lines += smallest.warnings.suffix(10).map { "log: \($0)" }
        lines.append("again: \(smallest.again)")
        if isSmaller { lines.append("again, with the original plan: \(original.again)") }
        return lines.joined(separator: "\n") + "\n"
    }

    /// Replays a run with a recorder and writes its HTML report. Returns false if the file cannot be written.
    @discardableResult
    static func write(_ outcome: Outcome, to path: String) -> Bool {
        let recorder = Recorder()
        let again = Outcome.of(
            outcome.instance, seed: outcome.seed, keep: outcome.isKept ? outcome.plan : nil,
            recorder: recorder)
        guard Terminal.write(Page.html(again, recorder), to: path) else {
            Terminal.printError("simulate: \(path) cannot be written; give --report a file in an existing folder")
            return false
        }
        print("wrote \(path)")
        return true
    }

    /// Formats the nonzero statistics as a table.
    static func summary(_ statistics: Statistics, virtualMs: UInt64) -> String {
        var lines = ["\(virtualMs / 1_000) s of virtual time:"]
        for statistic in Statistic.allCases where statistics[statistic] > 0 {
            let count = String(statistics[statistic])
            lines.append(
                String(repeating: " ", count: max(1, 12 - count.utf8.count)) + count + "  " + statistic.rawValue)
        }
        return lines.joined(separator: "\n")
    }
}
