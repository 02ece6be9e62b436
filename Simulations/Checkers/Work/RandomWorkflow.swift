import Gossip

/// A random workflow, and a reference interpreter that follows docs/reference/workflows.md.
///
/// The outcome of each step is fixed in advance, so the interpreter knows which parts may run, their inputs, and how the
/// execution ends. Only the order is left to the cluster.
struct RandomWorkflow {
    enum Kind: Equatable {
        case task(fails: Bool)
        /// A `for_each` over `elements`.
        case list(failing: Int?, maximumParallel: Int)
        /// An execution of `childDefinition`.
        case child(fails: Bool)
        case approval(isApproved: Bool)
        /// An approval that nobody answers. Without `within_ms`, only the deadline of the execution ends it.
        case silence(hasLimit: Bool)
        /// A wait for an event: the start of an execution of `signalName`.
        case event(comes: Bool)
    }

    /// The expressions of `when`.
    enum Condition: String, CaseIterable {
        case yes = "input.amount > 100", no = "input.amount < 100"
        case wrongType = "input.text > 100", misspelt = "input.amuont > 100"
    }

    struct Step {
        let kind: Kind
        let dependsOn: [Int]
        let condition: Condition?
        let continues: Bool, hasUndo: Bool
    }

    /// The interpreter's result for a step. `status` is nil if the step never ends.
    struct Outcome {
        var status: String?
        var runs = false
        var output = JSON.null
        /// Whether it stops all steps that depend on it.
        var blocks = false
    }

    static let agent = "saga-agent", name = "saga", childName = "saga-child", signalName = "saga-signal"
    static let elements = 4
    private static let agentFields = #""agent_id":"\#(agent)""#
    private static let retryFields =
        #""timeout_ms":15000,"heartbeat_ms":8000,"retry":{"attempts":1000,"delays_ms":[100]}"#

    /// `book` can be undone, and `pay` may fail.
    static let childDefinition = """
        {"steps":[{"id":"book",\(agentFields),\(retryFields),"input":{"run":"{{input.run}}","part":"{{input.part}}/book"},\
        "undo":{\(agentFields),"input":{"run":"{{input.run}}","undo":"{{book.output}}"}}},\
        {"id":"pay","depends_on":"book",\(agentFields),\(retryFields),"input":{"run":"{{input.run}}","part":"{{input.part}}/pay"}}]}
        """

    let steps: [Step]
    private(set) var outcomes: [Outcome] = []

    init(_ random: inout SeededRandom) {
        steps = (0..<2 + Int(random.below(4))).map { number in
            let fails = random.oneIn(4)
            let kind: Kind =
                switch random.below(12) {
                case 0...3: .task(fails: fails)
                case 4...6:
                    .list(
                        failing: fails ? Int(random.below(UInt64(Self.elements))) : nil,
                        maximumParallel: 1 + Int(random.below(4)))
                case 7, 8: .child(fails: fails)
                case 9: .approval(isApproved: random.oneIn(2))
                case 10: .silence(hasLimit: random.oneIn(2))
                default: .event(comes: !fails)
                }
            let hasUndo =
                switch kind {
                case .task, .list, .child: !random.oneIn(3)
                case .approval, .silence, .event: false
                }
            return Step(
                kind: kind, dependsOn: (0..<number).filter { _ in random.oneIn(2) },
                condition: random.oneIn(4) ? random.pick(Condition.allCases) : nil, continues: random.oneIn(3),
                hasUndo: hasUndo)
        }
        for number in steps.indices { outcomes.append(interpret(number)) }
    }

    private init(steps: [Step]) {
        self.steps = steps
        for number in steps.indices { outcomes.append(interpret(number)) }
    }

    /// This workflow with each combination of failing child steps, including none. A child step fails if its definition
    /// is missing when it begins.
    var variantsWithFailingChildren: [RandomWorkflow] {
        var variants = [steps]
        for (number, step) in steps.enumerated() where step.kind == .child(fails: false) {
            for var variant in variants {
                variant[number] = Step(
                    kind: .child(fails: true), dependsOn: step.dependsOn, condition: step.condition,
                    continues: step.continues, hasUndo: step.hasUndo)
                variants.append(variant)
            }
        }
        return variants.map { RandomWorkflow(steps: $0) }
    }

    // MARK: - The interpreter

    private func interpret(_ number: Int) -> Outcome {
        let (step, id) = (steps[number], "s\(number)")
        let before = step.dependsOn.map { outcomes[$0] }
        func ended(failing fails: Bool, runs: Bool = true, _ output: JSON = .null) -> Outcome {
            Outcome(
                status: fails ? "failed" : "completed", runs: runs, output: output, blocks: fails && !step.continues)
        }
        guard before.allSatisfy({ $0.status != nil }) else { return Outcome() }
        if before.contains(where: \.blocks) { return Outcome(status: "skipped", blocks: true) }
        if !before.isEmpty && before.allSatisfy({ $0.status == "skipped" }) || step.condition == .no {
            return Outcome(status: "skipped")
        }
        if step.condition == .wrongType || step.condition == .misspelt { return ended(failing: true, runs: false) }
        switch step.kind {
        case .task(let fails): return ended(failing: fails, fails ? .null : .string(id))
        case .child(let fails): return ended(failing: fails, fails ? .null : .string("\(id)/pay"))
        case .list(let failing, _):
            return ended(
                failing: failing != nil,
                .array((0..<Self.elements).map { $0 == failing ? .null : .string("\(id).\($0)") }))
        case .approval(let isYes), .event(let isYes): return ended(failing: !isYes)
        case .silence(let hasLimit): return hasLimit ? ended(failing: true) : Outcome(runs: true)
        }
    }

    /// The status with which an execution ends unless it is cancelled.
    var status: String { outcomes.contains { $0.blocks || $0.status == nil } ? "failed" : "completed" }

    /// The number of the step to which a part such as `s2`, `s2.0` or `s2/book` belongs.
    func step(of part: String) -> Int? {
        Int(part.dropFirst().prefix(while: \.isNumber)).flatMap { steps.indices.contains($0) ? $0 : nil }
    }

    /// Whether the agent has to fail a part for good.
    func fails(_ part: String) -> Bool {
        switch step(of: part).map({ steps[$0].kind }) {
        case .task(let fails): fails
        case .list(let failing, _): failing.map { part.hasSuffix(".\($0)") } ?? false
        case .child(let fails): fails && part.hasSuffix("/pay")
        default: false
        }
    }

    /// The field `from` in the input of a step: the status of each dependency, and the output of those that agents do.
    func expectedInput(of number: Int) -> JSON {
        .array(
            steps[number].dependsOn.flatMap {
                [.string(outcomes[$0].status ?? "")] + (hasOutput($0) ? [outcomes[$0].output] : [])
            })
    }

    private func hasOutput(_ number: Int) -> Bool {
        switch steps[number].kind {
        case .task, .list, .child: true
        case .approval, .silence, .event: false
        }
    }

    // MARK: - The definition

    /// The body of the request that starts an execution.
    func request(id: String) -> String {
        let list = steps.indices.map { "{\(fields(of: $0).joined(separator: ","))}" }.joined(separator: ",")
        let deadline = outcomes.contains { $0.status == nil } ? #""timeout_ms":8000,"# : ""
        let input = #"{"amount":500,"text":"5000","list":\#(Array(0..<Self.elements))}"#
        return #"{"id":"\#(id)","name":"\#(Self.name)",\#(deadline)"input":\#(input),"steps":[\#(list)]}"#
    }

    private func fields(of number: Int) -> [String] {
        let (step, id) = (steps[number], "s\(number)")
        let from = step.dependsOn.flatMap {
            [#""{{s\#($0).status}}""#] + (hasOutput($0) ? [#""{{s\#($0).output}}""#] : [])
        }
        func input(_ part: String) -> String {
            #""input":{"run":"{{execution.id}}","part":"\#(part)","from":[\#(from.joined(separator: ","))]}"#
        }
        var fields = [#""id":"\#(id)""#, #""depends_on":\#(step.dependsOn.map { "s\($0)" })"#]
        switch step.kind {
        case .task: fields += [Self.agentFields, Self.retryFields, input(id)]
        case .list(_, let most):
            fields += [
                Self.agentFields, Self.retryFields, input(id + ".{{item}}"),
                #""for_each":"input.list","max_parallel":\#(most)"#,
            ]
        case .child:
            fields += [#""workflow":"\#(Self.childName)""#, input(id)]
            if step.hasUndo { fields.append(#""retry":{"attempts":1000,"delays_ms":[100]},"lease_ms":15000"#) }
        case .approval, .silence(hasLimit: false): fields.append(#""approve":{}"#)
        case .silence: fields.append(#""approve":{"within_ms":2000}"#)
        case .event(let comes):
            let limit = comes ? "" : #","within_ms":2000"#
            fields.append(
                #""wait":{"topic":"hypha.executions.\#(Self.signalName).*","correlation_id":"{{execution.id}}-\#(id)"\#(limit)}"#
            )
        }
        if let condition = step.condition { fields.append(#""when":"\#(condition.rawValue)""#) }
        if step.continues { fields.append(#""on_fail":"continue""#) }
        if step.hasUndo {
            fields.append(
                #""undo":{\#(Self.agentFields),"input":{"run":"{{execution.id}}","undo":"{{\#(id).output}}","is_root":true}}"#
            )
        }
        return fields
    }
}
