import JSON

/// A workflow as clients write it: as steps, as a row of agents, or as a plan of tasks.
struct WorkflowDefinition: JSONRecord {
    enum Mode: String, CaseIterable, Sendable { case sequential, parallel, adaptive }

    var name: Name?
    var steps: [JSONValue]?, tasks: [JSONValue]?
    var agents: [String]?
    var mode: Mode?
    var entryPoint: String?, decide: String?
    /// A comment, which is not stored.
    var description: JSONValue?

    static let schemaName: String? = "Workflow"
    static let fields: [JSONField<Self>] = [
        .ifSet("name", \.name, .name, "The workflow's name."),
        .ifSet("steps", \.steps, .list(of: .object), "See docs/guides/workflows.md."),
        .ifSet("entryPoint", \.entryPoint, .shortText, "The first step, if steps name the `next` ones."),
        .ifSet(
            "agents", \.agents, .list(of: .text, count: 1...Workflow.maximumSteps),
            "A short form: one step for each agent."),
        .ifSet("mode", \.mode, .choice, "How the `agents` follow each other; `sequential` by default."),
        .ifSet("decide", \.decide, .shortText, "The first agent in the mode `adaptive`."),
        .ifSet("tasks", \.tasks, .list(of: .object), "A plan: one step for each task, requested by an event."),
        .ifSet("description", \.description, .json, "A comment.").inputOnly,
    ]

    mutating func validate() throws(NodeError) {
        for (field, count) in [("steps", steps?.count ?? 0), ("tasks", tasks?.count ?? 0)]
        where count > Workflow.maximumSteps {
            throw .invalid("\(field): there are \(count), and may be \(Workflow.maximumSteps)")
        }
        guard [steps != nil, tasks != nil, agents != nil].count(where: { $0 }) <= 1 else {
            throw .invalid("expected only one of steps, agents and tasks")
        }
        guard mode == nil || agents != nil else { throw .invalid(field: "mode", "applies to agents; set agents") }
        guard decide == nil || mode == .adaptive else {
            throw .invalid(field: "decide", "applies to the mode adaptive")
        }
        guard entryPoint == nil || steps != nil else {
            throw .invalid(field: "entryPoint", "applies to steps; set steps")
        }
    }

    /// The steps in the form of `StepDefinition`.
    func normalSteps() throws(NodeError) -> [JSONValue] {
        if let agents { return row(agents) }
        if let tasks {
            do throws(NodeError) {
                return try [PlannedTask](json: .array(tasks), .ignoringUnknownFields).map(\.step)
            } catch {
                throw error.located(at: "tasks")
            }
        }
        guard let steps else { return [] }
        let isLinked = steps.contains { $0["next"] != nil || $0["condition"] != nil } || entryPoint != nil
        return isLinked ? Self.linked(steps, from: entryPoint) : steps
    }

    /// A task of a plan. Its agent gets an event of the task's name, with the task's data and the results that it needs.
    /// Plans come from other products, which add fields of their own.
    private struct PlannedTask: JSONRecord {
        var name = ""
        var dependsOn: [String] = []
        var data: [(key: Name, value: JSONValue)] = []
        var agent: String?
        var seconds: Double?

        static let fields: [JSONField<Self>] = [
            .required("name", \.name, .shortText),
            .field("depends_on", \.dependsOn, .distinct(.shortText, count: 0...1_000)),
            .field("data", \.data, .entries(of: .json)), .ifSet("assigned_to", \.agent, .shortText),
            .ifSet("timeout", \.seconds, .number(0...1e9)),
        ]

        var step: JSONValue {
            func id(_ name: String) -> String {
                String(
                    decoding: name.utf8.map { byte in
                        (0x61...0x7a).contains(byte | 0x20) || (0x30...0x39).contains(byte) ? byte : UInt8(ascii: "_")
                    }, as: UTF8.self)
            }
            let input: [(key: String, value: JSONValue)] =
                data.map { ($0.key.text, $0.value) } + dependsOn.map { ($0, JSONValue.string("{{\(id($0)).output}}")) }
            var step: [(key: String, value: JSONValue)] = [
                ("id", .string(id(name))), ("event", .string(name)), ("dependsOn", .texts(dependsOn.map(id))),
                ("input", .object(input)),
            ]
            if let agent { step.append(("agent", .string(agent))) }
            if let seconds { step.append(("timeout_ms", .number(max(1, Int(seconds * 1_000))))) }
            return .object(step)
        }
    }

    /// How many agents an adaptive run may ask, one after the other.
    private static let maximumHops = 25

    private func row(_ agents: [String]) -> [JSONValue] {
        func step(_ id: String, _ agent: String, _ input: String, _ more: [(key: String, value: JSONValue)] = [])
            -> JSONValue
        {
            .object(
                [
                    ("id", .string(id)), ("agent", .string(agent)), ("input", .string(input)),
                    ("onFail", .string("continue")),
                ]
                    + more)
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
            let choice = JSONValue.texts(agents).encoded()
            let list = String(decoding: choice, as: UTF8.self)
            let first = step(name(0), decide ?? agents.first ?? "", "{{input}}")
            return [first]
                + (1..<Self.maximumHops).map { number in
                    let before = name(number - 1)
                    return step(
                        name(number), "{{\(before).output.next}}", "{{\(before).output}}",
                        [("when", .string("\(before).output.next in \(list)"))])
                }
        }
    }

    /// Steps that name those that come next, with the condition under which one of them is done.
    private static func linked(_ steps: [JSONValue], from entry: String?) -> [JSONValue] {
        func next(_ step: JSONValue) -> [String] {
            step["next"]?.string.map { [$0] } ?? step["next"]?.elements?.compactMap(\.string) ?? []
        }
        var (successors, predecessors): ([String: [String]], [String: [String]]) = ([:], [:])
        for step in steps {
            guard let id = step["id"]?.string, successors[id] == nil else { continue }
            successors[id] = next(step)
            for other in next(step) where predecessors[other]?.last != id {
                predecessors[other, default: []].append(id)
            }
        }
        var reached: Set<String> = []
        var open = [entry ?? steps.first?["id"]?.string ?? ""]
        while let id = open.popLast() { if reached.insert(id).inserted { open += successors[id] ?? [] } }
        return steps.map { step in
            guard case .object(let members) = step, let id = step["id"]?.string else { return step }
            let before = predecessors[id] ?? []
            var kept = members.filter { !["next", "condition", "parallel"].contains($0.key) }
            if !before.isEmpty { kept.append(("dependsOn", .texts(before))) }
            if entry != nil, !reached.contains(id) {
                kept.append(("when", .string("false")))
            } else if let condition = step["condition"], condition != .null {
                kept.append(("when", condition))
            }
            return .object(kept)
        }
    }
}
