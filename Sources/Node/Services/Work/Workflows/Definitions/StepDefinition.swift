import JSON

/// A step as clients write it (docs/reference/workflows.md, "Steps").
struct StepDefinition: JSONRecord {
    private static let longestMs = AttemptSettings.longestMs

    var id = ""
    var action = Action()
    var dependsOn = Either<String, [String]>.second([])
    var when: String?, forEach: String?
    var maximumParallel: Int?
    var retry: Retry?
    var settings = AttemptSettings()
    var parts: JSONValue?, conversation: String?, metadata: JSONValue?
    var onFail = "fail"
    var undo: Action?

    /// For readers of the definition.
    var name: String?, description: String?

    static let requestSchemaName: String? = "Step"
    static let fields: [JSONField<Self>] = [
        .required("id", \.id, .text(bytes: 1...64)), .inline(\.action),
        .field("depends_on", \.dependsOn, .either(.text, .list(of: .shortText, count: 0...1_000))),
        .ifSet("when", \.when, .text(bytes: 1...4_096)), .ifSet("for_each", \.forEach, .text(bytes: 1...4_096)),
        .ifSet("max_parallel", \.maximumParallel, .integer(1...10_000)), .ifSet("retry", \.retry, .record),
        .inline(\.settings), .ifSet("parts", \.parts, .json), .ifSet("conversation_id", \.conversation, .shortText),
        .ifSet("metadata", \.metadata, .json), .field("on_fail", \.onFail, .shortText),
        .ifSet("undo", \.undo, .record), .ifSet("name", \.name, .text),
        .ifSet("description", \.description, .text),
    ]

    /// The templates for the fields of `TaskInput` besides `input`.
    var context: [(key: String, value: JSONValue)] {
        [("parts", parts), ("conversation_id", conversation.map { .string($0) }), ("metadata", metadata)]
            .compactMap { key, value in value.map { (key, $0) } }
    }

    /// Refuses settings that would have no effect on this kind of step.
    mutating func validate() throws(NodeError) {
        guard maximumParallel == nil || forEach != nil else {
            throw .invalid(field: "max_parallel", "applies to for_each; set for_each")
        }
        guard (try? action.work()) != nil else { return }
        if let field = context.first?.key, !action.isForAgent || action.event != nil {
            throw .invalid(field: "\(field)", "applies only to steps with agent_id or capability; pass it in input")
        }
        if action.input != nil, action.approve != nil || action.wait != nil {
            throw .invalid(
                field: "input", "applies only to agents and workflows; put the details of an approval into its question"
            )
        }
        guard !action.isForAgent, undo?.isForAgent != true else { return }
        // The timeout of a step that runs a workflow is the deadline of that execution, whose steps inherit its priority.
        var unused = settings
        if action.workflow != nil { (unused.timeoutMs, unused.priority) = (nil, 0) }
        guard case .object(let fields) = unused.json else { return }
        if let field = retry != nil ? "retry" : fields.first(where: { AttemptSettings().json[$0.key] != $0.value })?.key
        {
            throw .invalid(field: "\(field)", "applies only to agent steps; limit a wait with within_ms")
        }
    }

    /// The work of a step or of its `undo`.
    struct Action: JSONRecord {
        var agent: String?, event: String?
        var capability: Name?, workflow: Name?
        var approve: Approval?, wait: Wait?
        var input: JSONValue?

        static let fields: [JSONField<Self>] = [
            .ifSet("agent_id", \.agent, .shortText), .ifSet("capability", \.capability, .name),
            .ifSet("event", \.event, .shortText), .ifSet("workflow", \.workflow, .name),
            .ifSet("approve", \.approve, .record), .ifSet("wait", \.wait, .record), .ifSet("input", \.input, .json),
        ]

        var isForAgent: Bool { agent != nil || capability != nil || event != nil }

        func work() throws(NodeError) -> Step.Work {
            let agent = try agent.map { (name) throws(NodeError) in try Template(.string(name)) }
            let kinds: [Step.Work?] = [
                event.map { .request(type: $0, agent: agent) } ?? agent.map { .agent($0) },
                capability.map { .capability($0) }, workflow.map { .workflow($0) }, approve?.work, wait?.work,
            ]
            let found = kinds.compactMap { $0 }
            guard found.count == 1 else {
                throw .invalid(
                    found.isEmpty
                        ? "expected one of agent_id, capability, event, workflow, approve and wait"
                        : "expected only one of agent_id, capability, workflow, approve and wait")
            }
            return found[0]
        }
    }

    struct Approval: JSONRecord {
        var question: JSONValue?
        var by: [Name]?
        var withinMs: UInt64?
        var otherwise = "reject"
        /// Set by `validate`.
        var work: Step.Work?

        static let fields: [JSONField<Self>] = [
            .ifSet("question", \.question, .json), .ifSet("by", \.by, .distinct(.name, count: 0...1_000)),
            .ifSet("within_ms", \.withinMs, .integer(1...longestMs)),
            .field("else", \.otherwise, .oneOf(["reject", "approve"])),
        ]

        mutating func validate() throws(NodeError) {
            guard by != [] else {
                throw .invalid(field: "by", "expected at least one name; without `by`, the workflow's definer approves")
            }
            guard otherwise != "approve" || withinMs != nil else {
                throw .invalid(field: "else", "applies when within_ms has passed; set within_ms")
            }
            work = .approval(
                question: try Template(question ?? "Go on?"), by: by ?? [], withinMs: withinMs,
                otherwise: otherwise == "approve")
        }
    }

    struct Wait: JSONRecord {
        var forMs: UInt64?, withinMs: UInt64?
        var topic: String?
        var correlation: JSONValue?
        /// Set by `validate`.
        var work: Step.Work?

        static let fields: [JSONField<Self>] = [
            .ifSet("for_ms", \.forMs, .integer(1...longestMs)), .ifSet("topic", \.topic, .shortText),
            .ifSet("correlation_id", \.correlation, .json), .ifSet("within_ms", \.withinMs, .integer(1...longestMs)),
        ]

        mutating func validate() throws(NodeError) {
            if let forMs {
                guard topic == nil, correlation == nil, withinMs == nil else {
                    throw .invalid(
                        field: "for_ms",
                        "cannot be combined with the other fields; limit a wait for an event with within_ms")
                }
                return work = .pause(ms: forMs)
            }
            guard let topic else { throw .invalid(field: "topic", "required, a non-empty string") }
            let template = try Template(.string(topic))
            guard template.constant == nil || AddressPattern(Name(topic).canonical) != nil else {
                throw .invalid(
                    field: "topic", "expected dot-separated segments, with > only as the last, such as payments.*")
            }
            work = .event(
                topic: template,
                correlation: try correlation.map { (value) throws(NodeError) in try Template(value) },
                withinMs: withinMs)
        }
    }

    struct Retry: JSONRecord {
        var policy = Step.Retry()
        var delaysMs: [UInt64]?
        var firstMs: Int?, mostMs: Int?
        var factor: Double?

        static let fields: [JSONField<Self>] = [
            .field("attempts", \.policy.attempts, .integer(1...1_000)),
            .ifSet("delays_ms", \.delaysMs, .list(of: .integer(0...longestMs), count: 1...Int.max)),
            .ifSet("first_ms", \.firstMs, .integer(0...longestMs)), .ifSet("factor", \.factor, .number(1...100)),
            .ifSet("most_ms", \.mostMs, .integer(0...longestMs)),
        ]

        mutating func validate() throws(NodeError) {
            guard let firstMs else {
                guard factor == nil, mostMs == nil else {
                    throw .invalid(
                        field: "\(factor == nil ? "most_ms" : "factor")", "applies to first_ms; set first_ms")
                }
                return policy.delaysMs = delaysMs ?? policy.delaysMs
            }
            guard delaysMs == nil else { throw .invalid(field: "delays_ms", "excludes first_ms") }
            let (factor, most) = (factor ?? 2, Double(mostMs ?? StepDefinition.longestMs))
            policy.delaysMs = (0..<16).map { turn in
                let power = (0..<turn).reduce(1.0) { power, _ in min(power * factor, 1e12) }
                return UInt64(min(Double(firstMs) * power, most))
            }
        }
    }
}
