import JSON

/// A workflow as clients write it: as steps, or as a row of agents.
package struct WorkflowDefinition: JSONRecord {
    enum Mode: String, CaseIterable, Sendable { case sequential, parallel, adaptive }

    package var description: String?
    package var steps: [JSONValue]?
    var agents: [String]?
    var mode: Mode?
    var decide: String?

    package static let fields: [JSONField<Self>] = [
        .ifSet(
            "description", \.description, .text(bytes: 0...65_536), "For readers of the workflow and its executions."),
        .ifSet(
            "steps", \.steps, .list(of: StepDefinition.jsonType.verbatim, count: 0...Workflow.maximumSteps),
            "See docs/guides/workflows.md."),
        .ifSet(
            "agents", \.agents, .list(of: .text, count: 1...Workflow.maximumSteps),
            "A short form: one step for each agent."),
        .ifSet("mode", \.mode, .choice, "How the `agents` follow each other; `sequential` by default."),
        .ifSet("decide", \.decide, .shortText, "The first agent in the mode `adaptive`."),
    ]

    package init() {}

    package init(description: String? = nil, steps: [JSONValue]) {
        (self.description, self.steps) = (description, steps)
    }

    package mutating func validate() throws(NodeError) {
        guard steps == nil || agents == nil else { throw .invalid("expected only one of steps and agents") }
        guard mode == nil || agents != nil else { throw .invalid(field: "mode", "applies to agents; set agents") }
        guard decide == nil || mode == .adaptive else {
            throw .invalid(field: "decide", "applies to the mode adaptive")
        }
    }

    /// The steps in the form of `StepDefinition`.
    var normalSteps: [JSONValue] { agents.map(row) ?? steps ?? [] }

    /// How many agents an adaptive run may ask, one after the other.
    private static let maximumHops = 25

    private func row(_ agents: [String]) -> [JSONValue] {
        func step(_ id: String, _ agent: String, _ input: String) -> JSONValue {
            ["id": .string(id), "agent_id": .string(agent), "input": .string(input), "on_fail": "continue"]
        }
        func name(_ number: Int) -> String { "agent\(number + 1)" }
        switch mode ?? .sequential {
        case .sequential:
            // Each is given what the one before it has said.
            return agents.enumerated().map { number, agent in
                step(name(number), agent, number == 0 ? "{{input}}" : "{{\(name(number - 1)).output}}")
            }
        case .parallel: return agents.enumerated().map { step(name($0), $1, "{{input}}") }
        case .adaptive:
            let list = JSONValue.texts(agents).plain
            let first = step(name(0), decide ?? agents.first ?? "", "{{input}}")
            return [first]
                + (1..<Self.maximumHops).map { number in
                    let before = name(number - 1)
                    return step(name(number), "{{\(before).output.next}}", "{{\(before).output}}")
                        .merging(["when": .string("\(before).output.next in \(list)")])
                }
        }
    }
}
