import CRDT
import JSON

/// A validated graph of steps (docs/guides/workflows.md). It is data and contains no agent code, so agents may change
/// at any time.
struct Workflow: Sendable {
    static let maximumSteps = 1_000
    /// The most bytes of all expressions together. Parsing one byte takes up to ten steps of the `Meter`.
    private static let maximumExpressionBytes = 128 << 10

    /// In the order in which they were written, followed by those of an execution's lost starts.
    private(set) var steps: [Step]
    /// The number of steps in its own definition.
    let ownStepCount: Int
    /// The indices of the steps in topological order.
    private(set) var order: [Int]
    /// The index of each step by its id.
    private(set) var numbers: [String: Int]
    /// The definition, with the short form `agents` expanded to `steps`.
    let definition: WorkflowDefinition

    /// The number of steps and of their `undo` that start other workflows.
    let childSteps: Int
    /// The agents that its steps name without an expression.
    let agents: Set<Name>

    var hasApprovals: Bool { steps.contains { $0.isApproval || $0.undo?.work.isApproval == true } }

    /// A hash of the definition.
    var version: String {
        let bytes = definition.encoded()
        return UUID(computed: XXH64.hash(bytes.span.bytes), XXH64.hash(bytes.span.bytes, seed: 1)).text
    }

    /// Parses and validates a definition. An error names the invalid step.
    init(_ value: JSONValue) throws(NodeError) { try self.init(WorkflowDefinition(json: value)) }

    init(_ given: WorkflowDefinition) throws(NodeError) {
        let list = given.normalSteps
        guard !list.isEmpty else {
            throw .invalid(field: "steps", "required, an array of steps; or agents, an array of names")
        }
        definition = WorkflowDefinition(description: given.description, steps: list)
        let expressionBytes = list.reduce(0) { sum, step in
            sum + Self.expressionBytes(in: step)
                + ["when", "for_each"].reduce(0) { $0 + (step[$1]?.string?.utf8.count ?? 0) }
        }
        guard expressionBytes <= Self.maximumExpressionBytes else {
            throw NodeError(
                .tooLarge,
                "steps: the expressions have \(expressionBytes) bytes in total, and the limit is "
                    + "\(Self.maximumExpressionBytes); split the workflow"
            )
        }
        var steps = try list.indices.map { (at) throws(NodeError) in
            do throws(NodeError) { return try Step(list[at]) } catch { throw error.located(at: "steps[\(at)]") }
        }
        var numbers: [String: Int] = [:]
        for (number, step) in steps.enumerated() {
            guard numbers.updateValue(number, forKey: step.id) == nil else {
                throw .invalid(field: "steps[\(number)].id", "another step already has the id \(step.id)")
            }
        }
        func number(_ id: String, _ place: String) throws(NodeError) -> Int {
            guard let number = numbers[id] else { throw .invalid(field: place, "there is no step \(id.shown)") }
            return number
        }
        for at in steps.indices {
            for id in steps[at].needs {
                steps[at].dependsOn.insert(try number(id, "steps[\(at)].depends_on"))
            }
            // A step depends on every step that its expressions use.
            for name in steps[at].names.sorted() where !Step.ownNames.contains(name) {
                let other = try number(name, "steps[\(at)]: an expression")
                guard other != at else { throw .invalid(field: "steps[\(at)]", "it uses its own result") }
                steps[at].dependsOn.insert(other)
            }
            for name in steps[at].undoNames.subtracting(Step.ownNames).sorted() {
                _ = try number(name, "steps[\(at)].undo: an expression")
            }
            if case .step(let id) = steps[at].onFailure {
                let rescue = try number(id, "steps[\(at)].on_fail")
                steps[rescue].dependsOn.insert(at)
                steps[rescue].rescues.insert(at)
            }
        }
        let sortedSteps = try Self.sorted(steps)
        for at in sortedSteps {
            var lineage = steps[at].digest
            for other in steps[at].dependsOn { lineage = lineage.including(steps[other].lineage) }
            steps[at].lineage = lineage
        }
        Self.setUndoLineages(&steps, numbers)
        order = sortedSteps
        (self.steps, self.numbers) = (steps, numbers)
        ownStepCount = steps.count
        agents = Set(steps.compactMap(\.agentName))
        childSteps = (steps.map(\.work) + steps.compactMap(\.undo?.work)).count {
            if case .workflow = $0 { true } else { false }
        }
    }

    /// Whether a step belongs to a lost `ExecutionStart`. Such a step never begins, but can be undone.
    func isLost(_ step: Int) -> Bool { step >= ownStepCount }

    /// Adds the steps that only another version has, if one of them has an undo, which may use the outputs of the
    /// others. Returns whether it added any.
    mutating func addUndoableSteps(of other: Workflow) -> Bool {
        let missing = other.order.map { other.steps[$0] }.filter { numbers[$0.id] == nil }
        guard missing.contains(where: { $0.undo != nil }) else { return false }
        for var step in missing {
            step.dependsOn = []
            step.rescues = []
            numbers[step.id] = steps.count
            order.append(steps.count)
            steps.append(step)
        }
        // If an added undo uses a step that this version defines differently, its lineage changes, and it never runs.
        let allNumbers = numbers
        Self.setUndoLineages(&steps, allNumbers)
        return true
    }

    private static func setUndoLineages(_ steps: inout [Step], _ numbers: [String: Int]) {
        for at in steps.indices {
            let names = steps[at].undoNames
            var used: Set<Int> = names.contains("previous_steps") ? steps[at].dependsOn : []
            for name in names { if let other = numbers[name], other != at { used.insert(other) } }
            var lineage = steps[at].undoDigest
            for other in used { lineage = lineage.including(steps[other].lineage) }
            steps[at].undoLineage = lineage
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

    /// The steps on which a step depends, directly or not, in the order of the definition.
    func ancestors(of step: Int) -> [Int] {
        var (found, open) = (Set<Int>(), [step])
        while let at = open.popLast() { open += steps[at].dependsOn.filter { found.insert($0).inserted } }
        return found.sorted()
    }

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
                throw .invalid(field: "steps", "\(rest.prefix(10).joined(separator: ", ")) wait for each other")
            }
        }
        return order
    }

    static let maximumParts = 10_000
}

extension Workflow {
    /// The agent of its only step.
    var soleAgent: Name? { steps.count == 1 ? steps[0].agentName : nil }
}
