import Testing

@testable import Simulate

@Suite("Mutants: deliberate bugs in the node")
struct MutantTests {
    static let header = "breaks: Nothing counts.\nscenario: random\nfile: Sources/A.swift\n"
    static let sample = header + "--- find\na += 1\n--- replace\na += 0\n"

    @Test("An edit replaces its one place and nothing else")
    func edit() throws {
        let mutant = try Mutant(name: "m", text: Self.sample)
        #expect(mutant.breaks == "Nothing counts.")
        #expect(mutant.scenario == "random")
        #expect(mutant.file == "Sources/A.swift")
        #expect(try mutant.applied(to: "b\na += 1\nc") == "b\na += 0\nc")
    }

    @Test(
        "A missing or ambiguous place is refused with the mutant's name", arguments: ["", "a += 1; a += 1"])
    func misfit(source: String) throws {
        let mutant = try Mutant(name: "lost", text: Self.sample)
        let problem = #expect(throws: Mutant.Problem.self) { try mutant.applied(to: source) }
        #expect(problem?.text.contains("lost.txt") == true)
    }

    @Test(
        "An invalid mutant is refused",
        arguments: [
            "", "\(header)", "\(header)--- find\n--- replace\nz\n", "\(header)--- replace\na\n--- find\nb\n",
            "\(header)--- find\na\n--- replace\na\n",
            "file: y\nscenario: random\nbreaks: x\n--- find\na\n--- replace\nb\n",
            "breaks: x\nscenario: unknown\nfile: y\n--- find\na\n--- replace\nb\n",
        ])
    func malformed(text: String) { #expect(throws: Mutant.Problem.self) { try Mutant(name: "m", text: text) } }

    @Test("The slices together contain each mutant once", arguments: [1, 3, 12])
    func slices(count: Int) throws {
        let all = Array(0..<10)
        let parts = try (1...count).map { try MutantSlice("\($0)/\(count)").items(of: all) }
        #expect(parts.joined().sorted() == all)
    }

    @Test("An invalid slice is refused", arguments: ["", "2", "0/3", "4/3", "1/0", "a/3", "1/2/3"])
    func invalidSlice(text: String) { #expect(throws: UsageError.self) { try MutantSlice(text) } }

    @Test("A run replaces the rows of its mutants, keeps the others, and drops those of deleted mutants")
    func page() throws {
        let mutants = try ["kept", "tested", "untested"].map { try Mutant(name: $0, text: Self.sample) }
        var page = ResultsPage(text: "# Results\n\n| deleted | old |\n| kept | old |\n| tested | old |\n")
        page.record(.caught(seed: 7, invariant: "all is well"), of: mutants[1], commit: "abc")
        let text = page.text(for: mutants)
        #expect(text.hasSuffix("---|\n| kept | old |\n| tested | Nothing counts. | random 7 | all is well | abc |\n"))
        #expect(ResultsPage(text: text).text(for: mutants) == text)
    }

    @Test(
        "The machine-readable output of a sweep can be parsed",
        arguments: [
            Sweep.Line.passed(12),
            .broken(run: 3, scenario: "random", seed: 9, invariant: "all is well", detail: "it is not"),
        ])
    func line(line: Sweep.Line) { #expect(Sweep.Line(line.text) == line) }

    @Test("Other lines are not results", arguments: ["", "passed", "passed\tx", "broken\t1", "Fatal error: no"])
    func noLine(text: String) { #expect(Sweep.Line(text) == nil) }
}

@Suite("Checkers for bugs that repair would hide")
struct ConsistencyCheckerTests {
    @Test("A repair or a duplicate without any fault is reported as waste")
    func waste() {
        let calm = ["hypha_repairs_total": 2, "hypha_replicated_duplicates_total": 0]
        #expect(RedundantTraffic.waste(calm, calm, at: 0) == nil)
        for name in RedundantTraffic.counters {
            var after = calm
            after[name]! += 1
            #expect(
                RedundantTraffic.waste(calm, after, at: 0)?.invariant
                    == "\(name) does not rise in the absence of faults")
        }
    }

    @Test("A list by scope with extra, missing or reordered events is noticed")
    func parts() {
        func event(_ id: String, _ scope: String) -> JSON {
            .object(["id": .string(id), "scope": .string(scope)])
        }
        let events = [event("4", "a"), event("3", "b"), event("2", "a"), event("1", "a")]
        func holds(_ list: [JSON], most: Int = 9) -> Bool {
            (try? ReadConsistency.part(list, of: events, where: "scope", is: "a", most: most)) != nil
        }
        #expect(holds([events[0], events[2], events[3]]))
        #expect(holds([events[0], events[2]], most: 2))
        #expect(!holds([events[0], events[2]]))
        #expect(!holds([events[2], events[0], events[3]]))
        #expect(!holds(events))
    }

    @Test("A wrong metric is named")
    func metrics() {
        var finalState = FinalState(node: 0, life: 1)
        finalState.metrics = [
            "hypha_events": 5, "hypha_documents": 2, "hypha_events_accepted_total": 3, "hypha_sessions": 1,
            "hypha_replicated_total": 4,
        ]
        func broken(accepted: Int?) -> String? {
            do throws(Violation) {
                try ReadConsistency.counted(
                    finalState, events: 5, nodes: 2, sessions: 1,
                    history: accepted.map { (accepted: $0, readOfOthers: 4) })
                return nil
            } catch { return error.detail }
        }
        #expect(broken(accepted: 3) == nil)
        #expect(broken(accepted: 4)?.contains("hypha_events_accepted_total is 3") == true)
        #expect(broken(accepted: nil) == nil, "the counters are not checked if the history is unknown")
        finalState.metrics["hypha_documents"] = 1
        #expect(broken(accepted: nil)?.contains("hypha_documents is 1") == true)
    }

    @Test("A response must match the posted event, apart from the fields that the node adds")
    func responses() {
        func says(_ response: String, _ posted: String) -> Bool {
            ReadConsistency.responses(Array(response.utf8), to: Array(posted.utf8))
        }
        #expect(says(#"{"id":"1","x":[1],"seq":4}"#, #"{"x":[1.0],"id":"1"}"#))
        #expect(!says(#"{"id":"1","x":[2],"seq":4}"#, #"{"x":[1],"id":"1"}"#))
        #expect(!says(#"{"id":"1"}"#, #"{"x":[1],"id":"1"}"#))
    }

    @Test("The CRDTs obey their laws")
    func laws() throws {
        var laws = CRDTLaws(seed: 11)
        try laws.check(histories: 50)
    }
}
