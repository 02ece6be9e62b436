import Gossip
import Soak
import Testing

@testable import Simulate

/// Shrinks `plan` against an artificial invariant. `breaks` decides whether a plan violates it.
private func shrunk(_ plan: Plan, budget: Int = 10_000, _ breaks: @escaping (Plan) -> Bool) -> Shrinker {
    var shrinker = Shrinker(plan, Violation("p"), budget: budget) { breaks($0) ? Violation("p", $0.text) : nil }
    shrinker.shrink()
    return shrinker
}

private func count(_ plan: Plan, _ name: String) -> Int { plan.faults.count { $0.fault.words[0] == name } }

/// The first generated plan with packet loss and at least two crashes, one pause, five peers and three agents.
private var faultyPlan: Plan {
    (1...).lazy.map { Plan(seed: $0) }.first {
        count($0, "crash") >= 2 && count($0, "pause") >= 1 && $0.options.size >= 5 && $0.options.lossRate > 0
            && $0.options.agents >= 3
    }!
}

@Suite("Shrinking a failing run")
struct ShrinkerTests {
    @Test("Only the necessary faults are kept, however far apart they are")
    func faults() {
        let shrinker = shrunk(faultyPlan) { count($0, "crash") >= 2 && count($0, "pause") >= 1 }
        #expect(count(shrinker.plan, "crash") == 2 && count(shrinker.plan, "pause") == 1)
        #expect(shrinker.plan.faults.count == 3)
        #expect(shrinker.plan.options.size <= 3 && shrinker.plan.options.agents == 0)
        #expect(shrinker.plan.options.lossRate == 0 && shrinker.plan.options.duplicateIDRate == 0)
        #expect(shrinker.plan.quietMs < 200 && shrinker.plan.settleMs < 200)
        #expect(shrinker.plan.durationMs < faultyPlan.durationMs)
        #expect(shrinker.violation == Violation("p", shrinker.plan.text), "the violation is that of the smallest run")
    }

    @Test("The necessary options are kept")
    func world() {
        let size = faultyPlan.options.size
        let shrinker = shrunk(faultyPlan) {
            $0.options.size >= size - 1 && $0.options.lossRate > 0 && $0.options.agents >= 2 && $0.durationMs >= 3_000
        }
        #expect(shrinker.plan.options.size == size - 1 && shrinker.plan.options.agents == 2)
        #expect(shrinker.plan.faults.isEmpty && shrinker.plan.options.lossRate > 0)
        #expect(3_000..<6_000 ~= shrinker.plan.durationMs)
    }

    @Test("A smaller run that violates another invariant is rejected")
    func otherPromise() {
        var shrinker = Shrinker(faultyPlan, Violation("p")) { Violation(count($0, "crash") > 1 ? "p" : "q") }
        shrinker.shrink()
        #expect(count(shrinker.plan, "crash") == 2 && shrinker.violation.invariant == "p")
    }

    @Test("The work is limited and deterministic")
    func budget() {
        var played = 0
        var shrinker = Shrinker(faultyPlan, Violation("p"), budget: 17) { _ in
            played += 1
            return played % 3 == 0 ? Violation("p") : nil
        }
        shrinker.shrink()
        #expect(played == 17 && shrinker.replays == 17)
        let breaks: (Plan) -> Bool = { count($0, "crash") >= 1 && $0.options.agents > 0 }
        #expect(shrunk(faultyPlan, budget: 60, breaks).plan == shrunk(faultyPlan, budget: 60, breaks).plan)
    }

    @Test(
        "A violation on the virtual network shrinks to one fault and at most two peers, and its text reproduces it",
        .enabled(if: Soak.isOn))
    func played() throws {
        let plan = try Plan(
            text: "peers=4,profile=fast,agents=4,loss=0.01,ms=6000/pause@100:1:300/oneway@400:0:1/crash@900:3:400/"
                + "heal@1500/drift@2000:2:50/crash@3500:1:700")
        let play: (Plan) -> Violation? = {
            let outcome = Outcome.of(RandomRun.self, seed: 5, keep: $0)
            return outcome.violation ?? (outcome.statistics[.crashes] > 0 ? Violation("no node is ever killed") : nil)
        }
        var shrinker = Shrinker(plan, try #require(play(plan)), budget: 120, play: play)
        shrinker.shrink()
        #expect(shrinker.plan.faults.count == 1 && count(shrinker.plan, "crash") == 1)
        // One durable node is enough. An in-memory node is killed only if a second one is running.
        #expect(shrinker.plan.options.size <= 2 && shrinker.plan.options.agents == 0)
        #expect(play(try Plan(text: shrinker.plan.text)) == shrinker.violation)
    }

    @Test("A failure is printed as its smallest run, with both commands")
    func report() throws {
        var original = Outcome.of(RandomRun.self, seed: 12)
        original.violation = Violation("no event is lost", "one was")
        let plan = try Plan(text: "peers=2,ms=500/crash@30:1:100")
        var smallest = Outcome.of(RandomRun.self, seed: 12, keep: plan, detail: .lastLines)
        smallest.violation = original.violation
        let report = Report.failure(Explanation(original: original, smallest: smallest, replays: 31))
        for part in [
            "FAILED: random, seed 12", "violated invariant: no event is lost",
            "minimized in 31 replays: 2 peers, 6 agents",
            "1.030 s  n1 is killed, and starts again after 0.1 s", "options: size 2",
            "again: swift run -c release simulate run random --seed 12 --plan \(plan.text)\n",
            "again, with the original plan: swift run -c release simulate run random --seed 12\n",
        ] {
            #expect(report.contains(part), "\(part) is missing in \(report)")
        }
    }

    @Test("A failure that does not recur is reported unchanged, and scenarios are not shrunk", .enabled(if: Soak.isOn))
    func explanation() {
        var scenario = Outcome.of(TwoPeers.self, seed: 5)
        scenario.violation = Violation("p")
        let reported = Explanation(scenario, shrinks: true)
        #expect(reported.replays == 0 && reported.isTwin && reported.smallest.again == scenario.again)
        var schedule = Outcome.of(RandomRun.self, seed: 6, keep: Plan(), detail: .none)
        schedule.violation = Violation("an invariant that holds")
        let drawn = Explanation(schedule, shrinks: true, budget: 3)
        #expect(drawn.replays == 3 && drawn.smallest.plan == schedule.plan && drawn.isTwin)
        #expect(drawn.smallest.again == schedule.again)
    }
}
