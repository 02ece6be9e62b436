import JSON

/// A workflow as clients write it: as steps, or as a list of agents.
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
            "See docs/reference/workflows.md."),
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
    var normalSteps: [JSONValue] { agents.map(row) ?? steps?.map(Self.respelled) ?? [] }

    /// Other names for fields of a step (docs/compatibility/examples.md). Steps are stored with the usual ones.
    private static let aliases = ["agent": "agent_id", "dependsOn": "depends_on"]

    private static func respelled(_ step: JSONValue) -> JSONValue {
        guard case .object(let fields) = step else { return step }
        return .object(fields.map { key, value in (aliases[key].flatMap { step[$0] == nil ? $0 : nil } ?? key, value) })
    }

    /// The most steps of an adaptive run.
    private static let maximumHops = 25

    private func row(_ agents: [String]) -> [JSONValue] {
        func step(_ number: Int, _ agent: String) -> JSONValue {
            .members([
                "id": .string(name(number)), "agent_id": .string(agent), "on_fail": "continue",
                "depends_on": number == 0 || mode == .parallel ? nil : .string(name(number - 1)),
            ])
        }
        func name(_ number: Int) -> String { "agent\(number + 1)" }
        guard mode == .adaptive else { return agents.enumerated().map(step) }
        return [step(0, decide ?? agents.first ?? "")]
            + (1..<Self.maximumHops).map { number in
                let next = "\(name(number - 1)).output?.next_actions[0]"
                return step(number, "{{\(next)}}").merging([
                    "when": .string("\(next) in \(JSONValue.texts(agents).plain)")
                ])
            }
    }
}
