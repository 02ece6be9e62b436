enum Report {
    static func success(_ outcome: Outcome) -> String {
        "\(outcome.scenario), seed \(outcome.seed): all invariants held\noptions: "
            + "\(outcome.options)\n\(outcome.figures.map { $0 + "\n" }.joined())\(summary(outcome.statistics, virtualMs: outcome.virtualMs))\ntrace "
            + "\(String(outcome.hash, radix: 16))"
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
        lines += smallest.figures
        lines += ["options: \(smallest.options)", "after \(smallest.virtualMs) ms; the last events:"]
        lines += smallest.lines.suffix(Trace.kept)
        lines += smallest.warnings.suffix(10).map { "log: \($0)" }
        lines.append("again: \(smallest.again)")
        if isSmaller { lines.append("again, with the original plan: \(original.again)") }
        return lines.joined(separator: "\n") + "\n"
    }

    /// Replays a run with a recorder and writes its HTML report.
    static func write(_ outcome: Outcome, to path: String) {
        let recorder = Recorder()
        let again = Outcome.of(
            Scenarios.named(outcome.scenario)!, seed: outcome.seed, keep: outcome.isKept ? outcome.plan : nil,
            recorder: recorder)
        guard Terminal.write(Page.html(again, recorder), to: path) else {
            return Terminal.printError("simulate: \(path) cannot be written")
        }
        print("wrote \(path)")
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
