import Testing

@testable import Simulate

@Suite("The checker of journals")
struct JournalInvariantsTests {
    private let function = DurableFunction(operations: [.step, .receive, .receive])

    private func line(_ outcomes: String...) -> [Simulate.JSON] {
        outcomes.indices.map { at in
            let before = DurableFunction.Position(outcomes: Array(outcomes[..<at]))
            return .object([
                "name": .string(before.name), "arguments": .string(before.arguments), "value": .string(outcomes[at]),
            ])
        }
    }

    @Test("A replay notices an outcome of another line, a gap, and a message that was received twice")
    func replay() throws {
        let (ours, theirs) = (line("a", "message-0", "message-1"), line("b", "message-0"))
        #expect(try function.replay(ours).next == .complete)
        for wrong in [[ours[0], theirs[1]], [ours[0], ours[2]], line("a", "message-0", "message-0")] {
            #expect(throws: Violation.self) { try function.replay(wrong) }
        }
    }

    @Test(
        "A commit must not replace, change or forget an acknowledged one",
        arguments: [("1.y", ["a"]), ("2.y", ["b"]), ("2.y", [])])
    func branch(head: String, outcomes: [String]) throws {
        let run = FunctionRun(id: "r", host: .execution, isStrict: true, function: function, at: 0)
        try run.noteCommit("1.x", outcomes: ["a"], floor: 0, mayBranch: false)
        #expect(throws: Violation.self) { try run.noteCommit(head, outcomes: outcomes, floor: 1, mayBranch: false) }
    }
}
