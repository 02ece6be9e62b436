import CRDT
import JSON

/// What somebody wants done, in steps (docs/guides/workflows.md). It is data: what runs is never code of ours, so agents may change at any
/// time.
struct Workflow: Sendable {
    static let maximumSteps = 1_000
    /// The most bytes of all expressions together. Parsing one byte takes up to ten steps of the `Meter`.
    private static let maximumExpressionBytes = 128 << 10

    /// In the order in which they were written.
    let steps: [Step]
    /// The indices of the steps, each behind all that it depends on.
    let order: [Int]
    /// The index of each step by its id.
    let numbers: [String: Int]
    /// The definition in the form of section "Steps" of the guide, whichever form it came in.
    let definition: JSONValue

    /// The number of steps and of their `undo` that start other workflows.
    let childSteps: Int

    /// Names the definition by what it says.
    var version: String {
        let bytes = definition.encoded()
        return UUID(computed: XXH64.hash(bytes.span.bytes), XXH64.hash(bytes.span.bytes, seed: 1)).text
    }

    /// Reads a definition. Throws what is wrong with it, and in which step.
    init(_ value: JSONValue) throws(NodeError) {
        for field in ["steps", "tasks"] {
            guard let count = value[field]?.elements?.count, count > Self.maximumSteps else { continue }
            throw .invalid("\(field): there are \(count), and may be \(Self.maximumSteps)")
        }
        definition = try Self.normal(value)
        guard let list = definition["steps"]?.elements, !list.isEmpty else {
            throw .invalid(field: "steps", "required, an array of steps; or agents, an array of names")
        }
        let expressionBytes = list.reduce(0) { sum, step in
            sum + Self.expressionBytes(in: step)
                + ["when", "forEach"].reduce(0) { $0 + (step[$1]?.string?.utf8.count ?? 0) }
        }
        guard expressionBytes <= Self.maximumExpressionBytes else {
            throw NodeError(
                status: 413,
                message: "steps: the expressions have \(expressionBytes) bytes together, and may have "
                    + "\(Self.maximumExpressionBytes); split the workflow")
        }
        var steps: [Step] = []
        for (number, value) in list.enumerated() {
            do throws(NodeError) {
                steps.append(try Step(value))
            } catch {
                throw error.located(at: "steps[\(number)]")
            }
        }
        var numbers: [String: Int] = [:]
        for (number, step) in steps.enumerated() {
            guard numbers.updateValue(number, forKey: step.id) == nil else {
                throw .invalid("steps[\(number)].id: there is another step \(step.id)")
            }
        }
        func number(_ id: String, _ place: String) throws(NodeError) -> Int {
            guard let number = numbers[id] else { throw .invalid("\(place): there is no step \(id.shown)") }
            return number
        }
        for at in steps.indices {
            for id in steps[at].needs {
                steps[at].dependsOn.insert(try number(id, "steps[\(at)].dependsOn"))
            }
            // What a step talks about has to be over.
            for name in steps[at].names.sorted() where !Self.ownNames.contains(name) {
                let other = try number(name, "steps[\(at)]: an expression")
                guard other != at else { throw .invalid("steps[\(at)]: it uses its own result") }
                steps[at].dependsOn.insert(other)
            }
            if case .step(let id) = steps[at].onFailure {
                let rescue = try number(id, "steps[\(at)].onFail")
                steps[rescue].dependsOn.insert(at)
                steps[rescue].rescues.insert(at)
            }
        }
        order = try Self.sorted(steps)
        (self.steps, self.numbers) = (steps, numbers)
        childSteps = (steps.map(\.work) + steps.compactMap(\.undo?.work)).count {
            if case .workflow = $0 { true } else { false }
        }
    }

    /// The bytes from each `{{` to its `}}` in the texts of a value.
    private static func expressionBytes(in value: JSONValue) -> Int {
        switch value {
        case .null, .bool, .number: return 0
        case .array(let elements): return elements.reduce(0) { $0 + expressionBytes(in: $1) }
        case .object(let fields): return fields.reduce(0) { $0 + expressionBytes(in: $1.value) }
        case .string(let text):
            var (count, isInside, previous) = (0, false, UInt8(0))
            for byte in text.utf8 {
                if byte == previous, byte == UInt8(ascii: isInside ? "}" : "{") {
                    (count, isInside, previous) = (count + 2, !isInside, 0)
                } else {
                    (count, previous) = (count + (isInside ? 1 : 0), byte)
                }
            }
            return count
        }
    }

    private static let ownNames: Set<String> = ["input", "item", "index", "execution"]

    private static func sorted(_ steps: [Step]) throws(NodeError) -> [Int] {
        var (order, isPlaced) = ([Int](), [Bool](repeating: false, count: steps.count))
        var unplaced = steps.map(\.dependsOn.count)
        var dependents = [[Int]](repeating: [], count: steps.count)
        for (at, step) in steps.enumerated() { for other in step.dependsOn { dependents[other].append(at) } }
        while order.count < steps.count {
            let before = order.count
            for at in steps.indices where !isPlaced[at] && unplaced[at] == 0 {
                isPlaced[at] = true
                for other in dependents[at] { unplaced[other] -= 1 }
                order.append(at)
            }
            guard order.count > before else {
                let rest = steps.indices.filter { !isPlaced[$0] }.map { steps[$0].id }
                throw .invalid("steps: \(rest.prefix(10).joined(separator: ", ")) wait for each other")
            }
        }
        return order
    }

    // MARK: - Other forms

    /// The definition in our own form. Others are agents in a row, side by side or by choice, steps that name the next one, and plans
    /// of Soorma's SDK.
    private static func normal(_ value: JSONValue) throws(NodeError) -> JSONValue {
        guard case .object(let members) = value else {
            throw .invalid("a workflow is an object, found \(value.phrase)")
        }
        let body = try RequestBody(members: members)
        if let list = body["agents"]?.elements {
            // One agent may come twice.
            let agents = list.compactMap(\.string)
            guard agents.count == list.count, (1...maximumSteps).contains(agents.count) else {
                throw .invalid(field: "agents", "expected 1 to \(maximumSteps) names")
            }
            return .object([("steps", .array(try row(agents, body)))])
        }
        if let tasks = body["tasks"]?.elements {
            var steps: [JSONValue] = []
            for (number, task) in tasks.enumerated() {
                do throws(NodeError) {
                    steps.append(try plan(task))
                } catch {
                    throw error.located(at: "tasks[\(number)]")
                }
            }
            return .object([("steps", .array(steps))])
        }
        guard let steps = body["steps"]?.elements else { return value }
        let isLinked = steps.contains { $0["next"] != nil || $0["condition"] != nil } || body["entryPoint"] != nil
        return .object([
            ("steps", isLinked ? .array(try linked(steps, from: try body.text("entryPoint"))) : .array(steps))
        ])
    }

    /// The step for a task of a `Plan` of Soorma's SDK. Its agent gets an event of the task's name, with the results of the tasks
    /// that it depends on beside the task's own data.
    private static func plan(_ task: JSONValue) throws(NodeError) -> JSONValue {
        guard case .object(let members) = task else { throw .invalid("expected an object, found \(task.phrase)") }
        let body = try RequestBody(members: members)
        func id(_ name: String) -> String {
            String(
                decoding: name.utf8.map { byte in
                    (0x61...0x7a).contains(byte | 0x20) || (0x30...0x39).contains(byte) ? byte : UInt8(ascii: "_")
                }, as: UTF8.self)
        }
        let (name, before) = (try body.requiredText("name"), try body.texts("depends_on") ?? [])
        var step: [(key: String, value: JSONValue)] = [
            ("id", .string(id(name))), ("event", .string(name)), ("dependsOn", .texts(before.map(id))),
            (
                "input",
                .object(
                    (try body.object("data") ?? []) + before.map { ($0, .string("{{\(id($0)).output}}")) })
            ),
        ]
        if let agent = try body.text("assigned_to") { step.append(("agent", .string(agent))) }
        if let seconds = try body.double("timeout", 0...1e9) {
            step.append(("timeout_ms", .number(max(1, Int(seconds * 1_000)))))
        }
        return .object(step)
    }

    /// How many agents an adaptive run may ask, one after the other.
    private static let maximumHops = 25

    private static func row(_ agents: [String], _ body: RequestBody) throws(NodeError) -> [JSONValue] {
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
        let mode = try body.text("mode") ?? "sequential"
        switch mode {
        case "sequential":
            // Each is given what the one before it has said.
            return agents.enumerated().map { number, agent in
                step(name(number), agent, number == 0 ? "{{input}}" : "{{\(name(number - 1)).output}}")
            }
        case "parallel": return agents.enumerated().map { step(name($0), $1, "{{input}}") }
        case "adaptive":
            let choice = JSONValue.texts(agents).encoded()
            let list = String(decoding: choice, as: UTF8.self)
            let first = step(name(0), try body.text("decide") ?? agents.first ?? "", "{{input}}")
            return [first]
                + (1..<maximumHops).map { number in
                    let before = name(number - 1)
                    return step(
                        name(number), "{{\(before).output.next}}", "{{\(before).output}}",
                        [("when", .string("\(before).output.next in \(list)"))])
                }
        default: throw .invalid(field: "mode", "expected sequential, parallel or adaptive, found \(mode.shown)")
        }
    }

    /// Steps that name those that come next, with the condition under which one of them is done.
    private static func linked(_ steps: [JSONValue], from entry: String?) throws(NodeError) -> [JSONValue] {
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
