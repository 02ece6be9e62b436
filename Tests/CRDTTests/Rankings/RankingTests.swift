import Testing

@testable import CRDT

private let unit = OutcomeCounter.clockUnit

private struct Report {
    let outcome: TrialOutcome, pattern: String, reading: UInt64, stamp: HybridTimestamp
}

extension Ranking {
    fileprivate init(_ reports: [Report]) {
        self.init()
        for report in reports { record(report.outcome, of: report.pattern, reading: report.reading, at: report.stamp) }
    }

    /// Records outcomes as the replica at which they occur.
    fileprivate mutating func report(
        _ outcome: TrialOutcome, of pattern: String, times: Int = 1, by replica: UInt64 = 1
    ) {
        for _ in 0..<times {
            record(outcome, of: pattern, reading: nextReading, at: stamp(nextReading / 1_000, by: replica))
        }
    }
}

@Suite("Rankings")
struct RankingTests {
    /// Two replicas whose outcomes span three eras, so that the earliest ones fade.
    private let reports = [
        Report(outcome: .success, pattern: "a", reading: 19 * unit, stamp: stamp(1, by: 1)),
        Report(outcome: .failure, pattern: "a", reading: 21 * unit, stamp: stamp(2, by: 1)),
        Report(outcome: .success, pattern: "a", reading: 39 * unit, stamp: stamp(3, by: 1)),
        Report(outcome: .success, pattern: "b", reading: 1 * unit, stamp: stamp(1, by: 2)),
        Report(outcome: .success, pattern: "a", reading: 40 * unit, stamp: stamp(2, by: 2)),
    ]

    @Test("weigh an outcome by its distance from the clock, and drop those before the previous era")
    func weights() {
        let ranking = Ranking(reports)
        #expect(ranking.clock == 40 * unit && ranking.standings.map(\.pattern) == ["a"])
        #expect(abs(ranking.counts(of: "a").successes - 1.367_879_441_171_442_3) < 1e-14)
        #expect(abs(ranking.counts(of: "a").failures / 5.602_796_437_537_268e-9 - 1) < 1e-13)
        #expect(ranking.counts(of: "b") == OutcomeCounts())
    }

    @Test("are the same in every interleaving of the replicas' outcomes, also with repetitions")
    func orders() {
        let expected = Ranking(reports)
        everyOrder(of: Array(reports.indices)) { order in
            guard order.filter({ $0 < 3 }) == [0, 1, 2], order.filter({ $0 >= 3 }) == [3, 4] else { return }
            let ranking = Ranking((order + order).map { reports[$0] })
            #expect(ranking == expected && ranking.digest == expected.digest && ranking.byteCount == expected.byteCount)
        }
    }

    @Test("merge as a lattice, to the state that all outcomes give")
    func laws() {
        let states = (0...3).flatMap { first in (3...5).map { Ranking(Array(reports[..<first] + reports[3..<$0])) } }
        #expect(brokenLaw(states) == nil)
        var merged = Ranking(Array(reports[..<3]))
        merged.merge(Ranking(Array(reports[3...])))
        #expect(merged == Ranking(reports) && merged.digest != Ranking(Array(reports[3...])).digest)
    }

    @Test("remember about 60 outcomes for each pattern")
    func memory() {
        var ranking = Ranking()
        for number in 0..<5_000 { ranking.report(.success, of: "p\(number % 5)") }
        #expect(ranking.standings.count == 5 && ranking.standings.allSatisfy { abs($0.counts.successes - 60) < 1 })
    }

    @Test("forget concurrent outcomes too, and then learn again")
    func forgetting() {
        var here = Ranking()
        here.report(.success, of: "a")
        var there = here
        there.report(.success, of: "b", times: 10_000, by: 2)
        here.advance(to: here.forgettingReading)
        there.merge(here)
        #expect(there.standings.isEmpty && there.byteCount == 0)
        there.report(.failure, of: "a", by: 2)
        #expect(there.counts(of: "a") == OutcomeCounts(successes: 0, failures: 1))
    }

    @Test("survive encoding in pieces, and refuse damaged bytes without a trap")
    func encoding() throws {
        var ranking = Ranking(reports)
        for number in 0..<5 { ranking.report(.failure, of: "p\(number)", by: 3) }
        var (copy, next) = (Ranking(), 0)
        while next < ranking.counters.count {
            var bytes: [UInt8] = []
            next = ranking.encode(from: next, atMost: 1, into: &bytes)
            var cursor = ByteCursor(bytes.span.bytes)
            copy.merge(try Ranking(&cursor, bytes.span.bytes))
        }
        #expect(copy == ranking)

        var whole: [UInt8] = []
        ranking.encode(into: &whole)
        var generator = SeededGenerator(1)
        for at in whole.indices {
            var damaged = whole
            damaged[at] ^= 0xff
            var cursor = ByteCursor(damaged.span.bytes)
            guard let decoded = try? Ranking(&cursor, damaged.span.bytes) else { continue }
            for (_, counts) in decoded.standings {
                #expect(
                    (0...1).contains(counts.sample(using: &generator)) && counts.successRateInterval.upperBound <= 1)
            }
        }
    }

    @Test("choose each pattern with the probability that it is the best")
    func choices() {
        var (ranking, generator) = (Ranking(), SeededGenerator(2))
        ranking.report(.success, of: "tried")
        // Beta(2, 1) exceeds the uniform distribution with the probability 2/3.
        let wins = (0..<6_000).count { _ in ranking.choose(among: ["new", "tried"], using: &generator) == "tried" }
        #expect((3_850...4_150).contains(wins))
        #expect(ranking.choose(among: [], using: &generator) == nil)
    }

    @Test(
        "draw success rates with the mean and the variance of the beta distribution",
        arguments: [(0.0, 0.0), (0.5, 3), (90, 10)])
    func samples(successes: Double, failures: Double) {
        var generator = SeededGenerator(3)
        let counts = OutcomeCounts(successes: successes, failures: failures)
        let draws = (0..<10_000).map { _ in counts.sample(using: &generator) }
        let mean = draws.reduce(0, +) / 10_000
        let variance = draws.map { ($0 - mean) * ($0 - mean) }.reduce(0, +) / 10_000
        let expected = counts.successRate * (1 - counts.successRate) / (successes + failures + 3)
        #expect(abs(mean - counts.successRate) < 0.01 && abs(variance / expected - 1) < 0.06)
    }

    @Test("give Wilson's interval")
    func interval() {
        let interval = OutcomeCounts(successes: 81, failures: 182).successRateInterval
        // The example of Newcombe, "Two-sided confidence intervals for the single proportion" (1998).
        #expect(abs(interval.lowerBound - 0.2553) < 1e-4 && abs(interval.upperBound - 0.3662) < 1e-4)
        #expect(OutcomeCounts().successRateInterval == 0...1)
    }

    @Test(
        "use an accurate exponential function and logarithm",
        arguments: [(0, 1), (0.5, 0.606_530_659_712_633_4), (40, 4.248_354_255_291_589e-18)])
    func math(x: Double, power: Double) {
        #expect(abs(PortableMath.exp(minus: x) / power - 1) < 1e-14)
        #expect(abs(PortableMath.log(power) + x) <= x * 1e-14)
    }
}
