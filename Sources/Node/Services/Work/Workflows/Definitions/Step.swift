import JSON

struct Step: Sendable {
    enum Work: Sendable {
        /// An agent by its name, which may depend on earlier steps.
        case agent(Template)
        case capability(Name)
        /// An agent that takes events of this type from the topic `action-requests`: by its name, or any.
        case request(type: String, agent: Template?)
        case workflow(Name)
        /// Only the agents in `by` may answer; if it is empty, the workflow's definer or an operator.
        case approval(question: Template, by: [Name], withinMs: UInt64?, otherwise: Bool)
        case pause(ms: UInt64)
        case event(topic: Template, correlation: Template?, withinMs: UInt64?)

        /// Whether an agent does it, as a task.
        var isTask: Bool {
            switch self {
            case .agent, .capability, .request: true
            case .workflow, .approval, .pause, .event: false
            }
        }

        var isApproval: Bool { if case .approval = self { true } else { false } }
        var isChild: Bool { if case .workflow = self { true } else { false } }

        var templates: [Template] {
            switch self {
            case .approval(let question, _, _, _): [question]
            case .event(let topic, let correlation, _): [topic] + (correlation.map { [$0] } ?? [])
            default: target.map { [$0] } ?? []
            }
        }

        /// The agent or the topic that it names.
        var target: Template? {
            switch self {
            case .agent(let name), .event(let name, _, _): name
            case .request(_, let agent): agent
            case .capability, .workflow, .approval, .pause: nil
            }
        }
    }

    /// The policy after the last attempt has failed.
    enum OnFailure: Equatable, Sendable {
        case fail
        /// Its dependents still run.
        case goOn
        /// The named step runs, and the other dependents are skipped.
        case step(String)
    }

    struct Retry: Equatable, Sendable {
        var attempts = 4
        /// The pauses between attempts in milliseconds; the last one is repeated.
        var delaysMs: [UInt64] = [2_000, 4_000, 8_000]

    }

    static let defaultTimeoutMs: UInt64 = 300_000

    let id: String
    let description: String?
    let work: Work
    let input: Template
    /// Whether its agent gets the execution's input and the results before it, because it has no input of its own.
    let continuesRun: Bool
    /// The other fields of its `TaskInput`; nil if it sets none.
    let context: Template?
    let when: Expression?
    /// The step is done once for each element of this list.
    let forEach: Expression?
    let maximumParallel: Int
    let retry: Retry?
    let settings: AttemptSettings
    let onFailure: OnFailure
    /// The compensation that runs if the execution fails or is cancelled.
    let undo: (work: Work, input: Template)?

    /// The step ids in `depends_on`.
    let needs: [String]

    /// Its agent, if the name is a constant.
    var agentName: Name? { if case .event = work { nil } else { work.target?.constant.map { Name($0) } } }

    var isApproval: Bool { work.isApproval }

    /// The indices of its dependencies, and of the steps whose failure it handles.
    var dependsOn: Set<Int> = []
    var rescues: Set<Int> = []

    /// A hash of its definition, without the settings that change neither the work nor its meaning.
    let digest: Basis
    /// A hash of the fields that determine how its results are undone.
    let undoDigest: Basis
    /// Set by `Workflow`: `digest` combined with the lineage of its dependencies, and `undoDigest` combined with the
    /// lineage of the other steps that its undo uses.
    var lineage = Basis.start
    var undoLineage = Basis.start

    /// A merge patch that removes the fields that `digest` ignores.
    private static let withoutTuning: JSONValue = .object([
        ("name", JSONValue.null), ("retry", JSONValue.null), ("timeout_ms", JSONValue.null),
        ("max_parallel", JSONValue.null),
    ])

    init(_ value: JSONValue) throws(NodeError) {
        let given = try StepDefinition(json: value)
        id = given.id
        digest = Basis(meaningOf: value.merging(Step.withoutTuning))
        let undoFields: [JSONValue] = [
            value["undo"] ?? JSONValue.null, JSONValue.optional(given.forEach),
            JSONValue.bool(given.action.approve != nil),
        ]
        undoDigest = Basis(meaningOf: JSONValue.array(undoFields))
        // The id must be a valid name in expressions.
        guard id.utf8.allSatisfy(\.isInStepID), id.utf8.first?.isInName == true, id.utf8.first?.isDigit != true else {
            throw .invalid(field: "id", "expected a letter or _, then letters, digits, _ and -, as in write_report")
        }
        guard !Self.ownNames.contains(id) else {
            throw .invalid(field: "id", "\(id) is a reserved word in expressions; choose another id")
        }
        work = try given.action.work()
        var defaultInput: JSONValue = ["initial": "{{input}}", "previous_steps": "{{previous_steps}}"]
        if given.forEach != nil { defaultInput = defaultInput.merging(["item": "{{item}}", "index": "{{index}}"]) }
        input = try Template(given.action.input ?? defaultInput)
        continuesRun = given.action.input == nil && given.forEach == nil
        func expression(_ text: String?, _ field: String) throws(NodeError) -> Expression? {
            guard var text else { return nil }
            if text.hasPrefix("{{"), text.hasSuffix("}}") { text = String(text.dropFirst(2).dropLast(2)) }
            do throws(NodeError) { return try Expression(text) } catch { throw error.located(at: field) }
        }
        (when, forEach) = (try expression(given.when, "when"), try expression(given.forEach, "for_each"))
        (maximumParallel, settings) = (given.maximumParallel ?? Workflow.maximumParts, given.settings)
        description = given.description.flatMap { (1...64 << 10).contains($0.utf8.count) ? $0 : nil }
        context = given.context.isEmpty ? nil : try Template(.object(given.context))
        for (key, value) in given.context where try Template(value).names.isEmpty {
            _ = try TaskInput(json: Template([key: value]).render(in: Scope(fuel: Fuel()) { _ in nil }))
        }
        needs = given.dependsOn.all
        onFailure = given.onFail == "fail" ? .fail : given.onFail == "continue" ? .goOn : .step(given.onFail)
        retry = given.retry?.policy
        do throws(NodeError) {
            undo = try given.undo.map { (undo) throws(NodeError) in (try undo.work(), try Template(undo.input ?? .null))
            }
        } catch { throw error.located(at: "undo") }
        let withoutElement = forEach == nil ? names.union(undoNames) : (when?.names ?? []).union(forEach?.names ?? [])
        if let name = withoutElement.intersection(["item", "index"]).min() {
            throw .invalid("\(name) is defined only for the elements of a for_each, and not in its when")
        }
    }

    /// The names in expressions that are not steps.
    static let ownNames: Set<String> = ["input", "item", "index", "execution", "previous_steps"]

    var undoNames: Set<String> { undo.map { ($0.work.templates + [$0.input]).reduce([]) { $0.union($1.names) } } ?? [] }

    /// The names that its expressions use, except those of its undo.
    var names: Set<String> {
        ([input, context ?? .constant(.null)] + work.templates).reduce((when?.names ?? []).union(forEach?.names ?? []))
        { $0.union($1.names) }
    }
}
