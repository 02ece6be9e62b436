/// The machine-readable sweep of `--first`. It stops at the first violation, and prints a line after each run, so that
/// a parent process knows its progress if it crashes or hangs.
extension Sweep {
    /// One line of output, with tab-separated fields.
    enum Line: Equatable {
        /// The number of runs that have passed so far.
        case passed(Int)
        /// A violation in the run with this 1-based number.
        case broken(run: Int, scenario: String, seed: UInt64, invariant: String, detail: String)

        var text: String {
            switch self {
            case .passed(let count): "passed\t\(count)"
            case .broken(let run, let scenario, let seed, let invariant, let detail):
                "broken\t\(run)\t\(scenario)\t\(seed)\t\(Line.flat(invariant))\t\(Line.flat(detail))"
            }
        }

        /// Parses the format of `text`; returns nil for any other line.
        init?(_ text: String) {
            let words = text.split(separator: "\t", omittingEmptySubsequences: false).map(String.init)
            switch words.first {
            case "passed"? where words.count == 2:
                guard let count = Int(words[1]) else { return nil }
                self = .passed(count)
            case "broken"? where words.count == 6:
                guard let run = Int(words[1]), let seed = UInt64(words[3]) else { return nil }
                self = .broken(run: run, scenario: words[2], seed: seed, invariant: words[4], detail: words[5])
            default: return nil
            }
        }

        private static func flat(_ text: String) -> String {
            String(text.map { $0.isNewline || $0 == "\t" ? " " : $0 }.prefix(400))
        }
    }

    /// Executes runs until one violates an invariant. Returns true if none does.
    func runUntilViolation() async throws(UsageError) -> Bool {
        let runs = try plan()
        var passed = 0
        var statistics = Statistics()
        var broken: (place: Int, outcome: Outcome)?
        await withTaskGroup(of: (Int, Outcome).self) { group in
            var next = 0
            func start() {
                guard next < runs.count, broken == nil else { return }
                let (place, run) = (next, runs[next])
                next += 1
                group.addTask { (place, Outcome.of(Scenarios.named(run.scenario)!, seed: run.seed, keep: run.keep)) }
            }
            for _ in 0..<jobs { start() }
            while let (place, outcome) = await group.next() {
                statistics.add(outcome.statistics)
                if outcome.violation == nil {
                    passed += 1
                    Terminal.say(Line.passed(passed).text)
                } else if broken.map({ place < $0.place }) ?? true {
                    // Of several parallel failures, report the earliest, so that the result does not depend on `jobs`.
                    broken = (place, outcome)
                }
                start()
            }
        }
        guard let (place, outcome) = broken, let violation = outcome.violation else {
            // A mutant that disables a mechanism may violate no invariant, but it fails the coverage requirements.
            guard let lacking = missingCoverage(statistics).first else {
                return true
            }
            Terminal.say(
                Line.broken(
                    run: passed, scenario: "sweep", seed: from, invariant: "a sweep meets its coverage requirements",
                    detail: lacking
                ).text)
            return false
        }
        Terminal.say(
            Line.broken(
                run: place + 1, scenario: outcome.scenario, seed: outcome.seed, invariant: violation.invariant,
                detail: violation.detail
            ).text)
        return false
    }
}
