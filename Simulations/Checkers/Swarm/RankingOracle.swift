/// A reference model of one scope's ranking, which implements the formulas in docs/reference/signals.md. It shares no
/// code with `CRDT.Ranking`, and reads only the events that clients have seen.
///
/// A client cannot know whether a node has stored an event whose response was lost, or whether an event has outlived
/// the node that stored it. So the model gives limits for each count. Without such events, both limits are equal.
struct RankingOracle {
    /// One stored copy of a reward or penalty. Each copy of an id counts.
    struct Outcome {
        let isSuccess: Bool
        let patterns: [String]
        /// The event's `ranking_clock`, in billionths.
        let reading: Double
        /// The log that has the event.
        let log: String?

        /// Nil for an event that counts for nothing.
        init?(_ event: JSON) {
            guard let reading = event["ranking_clock"]?.number else { return nil }
            (self.reading, log) = (reading, event["replica"]?.text)
            isSuccess = event["type"] == .string("reward")
            patterns = event["signals"]?.array?.compactMap(\.text) ?? []
        }
    }

    /// The advance of the clock by one outcome, in billionths. No simulated scope has more than three patterns.
    static let step = (1e9 / (60 * 3)).rounded(.down)
    /// The advance of the clock by `DELETE /api/rankings/{scope}`.
    private static let reset = 100e9
    /// Allows for rounding, and for the negligible weights that nodes may drop.
    private static let tolerance = 1e-5

    /// The outcomes that must count, and those that may count too.
    var certain: [Outcome] = []
    var possible: [Outcome] = []
    /// The number of further outcomes that nodes may have stored without any client seeing them.
    var unseen = 0

    /// The limits of the successes or the failures of a pattern.
    func limits(of pattern: String, successes: Bool) -> ClosedRange<Double> {
        let earliestClock = certain.map(\.reading).max() ?? 0
        let latestClock = max(earliestClock, possible.map(\.reading).max() ?? 0) + Double(unseen) * Self.step
        func weight(of outcomes: [Outcome], at clock: Double) -> Double {
            outcomes.filter { $0.isSuccess == successes && $0.patterns.contains(pattern) }
                .reduce(0) { $0 + Self.exp(min(0, $1.reading - clock) / 1e9) }
        }
        return weight(of: certain, at: latestClock)...weight(of: certain + possible, at: earliestClock) + Double(unseen)
    }

    /// Compares a response of `GET /api/rankings/{scope}` with the model, and describes the first difference.
    func difference(from rows: [JSON]) -> String? {
        let listed = rows.compactMap { $0["pattern"]?.text }
        guard Set(listed).count == rows.count else { return "a pattern is listed twice, or has no name" }
        for pattern in Set(listed + certain.flatMap(\.patterns)).sorted() {
            let row = rows.first { $0["pattern"] == .string(pattern) }
            for field in ["successes", "failures"] {
                let (count, limits) = (row?[field]?.number ?? 0, limits(of: pattern, successes: field == "successes"))
                guard count < limits.lowerBound - Self.tolerance || count > limits.upperBound + Self.tolerance else {
                    continue
                }
                return "\(pattern) has \(count) \(field), not \(limits)"
            }
        }
        return Self.rateDifference(rows) ?? clockDifference()
    }

    /// Checks that each outcome has advanced the clock by one step.
    private func clockDifference() -> String? {
        for outcomes in Dictionary(grouping: certain, by: \.log).values
        where Set(outcomes.map(\.reading)).count < outcomes.count {
            return "two outcomes of one log have the same reading"
        }
        let readings = Set((certain + possible).map(\.reading) + [0])
        let unexplained = readings.filter {
            $0 > 0 && readings.isDisjoint(with: [$0 - Self.step, $0 - Self.step - Self.reset])
        }
        return unexplained.count > unseen ? "the readings \(unexplained.sorted()) follow no other by one step" : nil
    }

    /// Checks that the rates are the means of the posteriors, and that the rows are in their order.
    private static func rateDifference(_ rows: [JSON]) -> String? {
        var previous = (rate: 1.0, pattern: "")
        for row in rows {
            guard let successes = row["successes"]?.number, let failures = row["failures"]?.number,
                let rate = row["success_rate"]?.number, let low = row["success_rate_low"]?.number,
                let high = row["success_rate_high"]?.number, let pattern = row["pattern"]?.text
            else { return "a row lacks a field: \(row)" }
            guard abs(rate - (1 + successes) / (2 + successes + failures)) < tolerance, 0 <= low, low < rate,
                rate < high, high <= 1
            else { return "the rates do not follow from the counts: \(row)" }
            guard (rate, previous.pattern) < (previous.rate, pattern) else { return "\(pattern) is out of order" }
            previous = (rate, pattern)
        }
        return nil
    }

    /// e to a power that is not positive: the Taylor series of a small fraction of the power, squared repeatedly.
    static func exp(_ power: Double) -> Double {
        guard power > -0.5 else {
            let root = exp(power / 2)
            return root * root
        }
        return (1...16).reversed().reduce(1) { 1 + $0 * power / Double($1) }
    }
}
