import Foundation
import Soak
import Testing

@testable import Simulate

@Suite("The HTML page of a run")
struct PageTests {
    @Test("Recording a run does not change it", .enabled(if: Soak.isOn), arguments: ["two-peers", "graceful-leave"])
    func observing(name: String) throws {
        let scenario = try #require(Scenarios.named(name))
        let recorder = Recorder()
        let watched = Outcome.of(scenario, seed: 2, recorder: recorder)
        #expect(watched.hash == Outcome.of(scenario, seed: 2).hash)
        #expect(recorder.samples.count > 10)
    }

    @Test("The page is one self-contained file, with the run's events as JSON")
    func page() throws {
        let recorder = Recorder()
        let plan = try Plan(
            text: "peers=3,profile=fast,ms=9000/partition@500:0/heal@5000/step@5100:1:9000/crash@5500:1:700/"
                + "pause@7000:2:300/burst@8000:0.1:0:500:400")
        var outcome = Outcome.of(RandomRun.self, seed: 3, keep: plan, recorder: recorder)
        #expect(outcome.hash == Outcome.of(RandomRun.self, seed: 3, keep: plan).hash, "it is the same run")
        outcome.violation = Violation("nobody writes </script> here", "a \"quote\", a \\ and a \u{1}")
        let html = Page.html(outcome, recorder)
        for word in ["http:", "https:", "src=", "<link", "@import", "fetch(", "import("] {
            #expect(!html.contains(word), "\(word) loads something")
        }
        #expect(html.replacing("url(#", with: "").contains("url(") == false)
        #expect(html.split(separator: "</script>").count == 3, "no text ends a script")

        let data = Data(Page.data(outcome, recorder).utf8)
        let run = try #require(try JSONSerialization.jsonObject(with: data) as? [String: Any])
        let broken = try #require(run["broken"] as? [String: String])
        #expect(broken["detail"] == "a \"quote\", a \\ and a \u{1}")
        let notes = try #require(run["notes"] as? [[String: Any]])
        let kinds = notes.compactMap { $0["kind"] as? String }
        #expect(kinds.count { $0 == "start" } == 4)
        for kind in ["kill", "stop", "cut", "fault"] { #expect(kinds.contains(kind), "\(kind) is missing") }
        let cut = try #require(notes.first { $0["kind"] as? String == "cut" })
        #expect(cut["deaf"] as? [[Int]] == [[1, 2], [0], [0]])
        let samples = try #require(run["samples"] as? [String: [Any]])
        #expect(Set(samples.values.map(\.count)) == [recorder.samples.count])
        #expect((run["plan"] as? [String]) == plan.summary)
    }

    @Test("Membership views are recorded as they change: alive, suspect, dead across a cut, and alive again")
    func observedStates() throws {
        let recorder = Recorder()
        let plan = try Plan(text: "peers=2,profile=fast,agents=1,ms=9000/partition@500:0/heal@5000")
        let outcome = Outcome.of(RandomRun.self, seed: 3, keep: plan, recorder: recorder)
        #expect(outcome.violation == nil)
        let changes = recorder.changes.filter { $0.observer == 0 && $0.about == 1 }.map(\.observedState)
        #expect(changes == [.alive, .suspect, .dead, .alive])
        #expect(recorder.samples.contains { ($0.missing[0] ?? 0) > 0 }, "the sides diverge")
        #expect(recorder.samples.last?.missing == [0, 0], "and are equal in the end")
    }

    @Test("A long run has no more samples than a page can show, evenly spread")
    func bounds() {
        let cluster = Simulate.Cluster(seed: 1, options: Options())
        let recorder = Recorder()
        while recorder.nextSample < 3_600_000_000 { recorder.sample(cluster, at: recorder.nextSample) }
        #expect((800...1_600).contains(recorder.samples.count))
        let gaps = Set(zip(recorder.samples, recorder.samples.dropFirst()).map { $1.at - $0.at })
        #expect(gaps.count == 1)
    }
}

@Suite("A sweep must cover all kinds of faults")
struct MinimumsTests {
    @Test("A sweep of 1,000 seeds reports insufficient coverage, and a smaller one does not")
    func lacking() {
        var statistics = Statistics()
        let demanded = Minimums.per1000Seeds
        #expect(Minimums.lacking(statistics, seeds: 1_000).count == demanded.count)
        #expect(Minimums.lacking(statistics, seeds: 999).isEmpty)
        for row in demanded { statistics.add(row.statistic, row.least) }
        #expect(Minimums.lacking(statistics, seeds: 1_000).isEmpty)
        #expect(Minimums.lacking(statistics, seeds: 2_000).count == demanded.count)
        statistics = Statistics()
        for row in demanded.dropFirst() { statistics.add(row.statistic, row.least) }
        let least = demanded[0].least
        #expect(
            Minimums.lacking(statistics, seeds: 1_000)
                == ["insufficient coverage: 0 \(demanded[0].statistic.rawValue), at least \(least) are needed"])
    }

    @Test("A sweep of random-journal reports that all commits were exempt from having a single line")
    func journals() {
        var statistics = Statistics()
        statistics.add(.journalCommits, 90_000)
        let sweep = Sweep(scenario: RandomJournal.self, count: 1_000, from: 1, jobs: 1)
        #expect(sweep.missingCoverage(statistics).count == 1)
        statistics.add(.singleLineCommits, 5_000)
        #expect(sweep.missingCoverage(statistics).isEmpty)
    }

    @Test("Each statistic has at most one minimum and one metric, and the main kinds of fault have a minimum")
    func table() {
        let rows = Minimums.per1000Seeds.map(\.statistic)
        #expect(Set(rows).count == rows.count)
        #expect(Set(Statistic.metrics.map(\.statistic)).count == Statistic.metrics.count)
        #expect(Statistic.metrics.allSatisfy { $0.metric.hasPrefix("hypha_") && $0.metric.hasSuffix("_total") })
        let faults: [Statistic] = [
            .partitions, .oneWayCuts, .bridges, .crashes, .pauses, .leaves, .joins, .clockSteps, .driftChanges, .bursts,
            .slowLinks, .clones,
        ]
        #expect(Set(rows).isSuperset(of: faults))
    }
}
