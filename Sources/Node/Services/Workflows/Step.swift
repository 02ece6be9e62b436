import JSON

/// One step of a workflow.
struct Step: Sendable {
    /// Who or what does it.
    enum Work: Sendable {
        /// An agent by its name, which may follow from earlier steps.
        case agent(Template)
        /// Any agent that has this capability.
        case capability(String)
        /// An agent that takes events of this type from the topic `action-requests`: by its name, or any.
        case request(type: String, agent: Template?)
        /// Another workflow, by its name.
        case workflow(String)
        /// Somebody is asked. Only these may answer, if any are named.
        case approval(question: Template, by: [String], withinMs: UInt64?, otherwise: Bool)
        /// Time has to pass.
        case pause(ms: UInt64)
        /// An event has to come on a topic.
        case event(topic: Template, correlation: Template?, withinMs: UInt64?)

        /// The agent or the topic that it names.
        var target: Template? {
            switch self {
            case .agent(let name), .event(let name, _, _): name
            case .request(_, let agent): agent
            case .capability, .workflow, .approval, .pause: nil
            }
        }
    }

    /// What follows when all attempts have failed.
    enum OnFailure: Equatable, Sendable {
        /// The execution fails.
        case fail
        /// The steps behind it are done all the same.
        case goOn
        /// This step is done, and none of the others that depend on it.
        case step(String)
    }

    struct Retry: Equatable, Sendable {
        var attempts = 4
        /// The pauses between attempts in milliseconds; the last one counts for all later ones.
        var delaysMs: [UInt64] = [2_000, 4_000, 8_000]

        func delayMs(after attempt: Int) -> UInt64 { delaysMs.isEmpty ? 0 : delaysMs[min(attempt, delaysMs.count) - 1] }
    }

    let id: String
    let work: Work
    let input: Template
    let when: Expression?
    /// The step is done once for each element of this list.
    let forEach: Expression?
    let maximumParallel: Int
    let retry: Retry
    /// How long an agent may take.
    let timeoutMs: UInt64
    let onFailure: OnFailure
    /// What makes it undone when the execution fails or is cancelled.
    let undo: (work: Work, input: Template)?
    /// Given only to agents that more than half of the cluster can vouch for.
    let isStrict: Bool
    /// The names of the steps that have to be over before.
    let needs: [String]

    /// The agent that does it, if that is known before.
    var agentName: String? {
        switch work {
        case .agent(.constant(.string(let name))), .request(_, .constant(.string(let name))): name
        default: nil
        }
    }

    var isApproval: Bool { if case .approval = work { true } else { false } }

    /// The indices of the steps that have to be over before, and of those whose failure it mends.
    var dependsOn: Set<Int> = []
    var rescues: Set<Int> = []

    private static let workFields = ["agent", "capability", "event", "workflow", "approve", "wait"]
    private static let retryFields = ["attempts", "delays_ms", "first_ms", "factor", "most_ms"]
    private static let members =
        ["id"] + workFields + [
            "input", "dependsOn", "when", "forEach", "max_parallel", "retry", "timeout_ms", "onFail", "undo", "strict",
            "name", "description",
        ]
    private static let longestMs = 366 * 86_400_000

    init(_ value: JSONValue) throws(NodeError) {
        guard case .object(let members) = value else { throw .invalid("expected an object, found \(value.phrase)") }
        let body = try RequestBody(members: members)
        try body.checkFields(Self.members)
        id = try body.requiredText("id", limit: 64)
        // Expressions use it.
        guard id.utf8.allSatisfy({ (0x61...0x7a).contains($0 | 0x20) || (0x30...0x39).contains($0) || $0 == 0x5f }),
            !(0x30...0x39).contains(id.utf8.first ?? 0)
        else { throw .invalid(field: "id", "expected letters, digits and _, as in write_report") }
        work = try Self.work(body)
        input = try Template(body["input"] ?? .string("{{input}}"))
        func expression(_ name: StaticString) throws(NodeError) -> Expression? {
            guard var text = try body.text(name, limit: 4_096) else { return nil }
            if text.hasPrefix("{{"), text.hasSuffix("}}") { text = String(text.dropFirst(2).dropLast(2)) }
            do throws(NodeError) { return try Expression(text) } catch { throw error.located(at: "\(name)") }
        }
        (when, forEach) = (try expression("when"), try expression("forEach"))
        maximumParallel = try body.number("max_parallel", 1...10_000) ?? 10_000
        timeoutMs = UInt64(try body.number("timeout_ms", 1...Self.longestMs) ?? 300_000)
        isStrict = try body.bool("strict") ?? false
        if let one = body["dependsOn"]?.string { needs = [one] } else { needs = try body.texts("dependsOn") ?? [] }
        switch try body.text("onFail") {
        case nil, "fail": onFailure = .fail
        case "continue": onFailure = .goOn
        case let step?: onFailure = .step(step)
        }
        retry = try body.object("retry", fields: Self.retryFields, Self.retry) ?? Retry()
        undo = try body.object("undo", fields: Self.workFields + ["input"]) { (undo) throws(NodeError) in
            (try Self.work(undo), try Template(undo["input"] ?? .null))
        }
    }

    private static func work(_ body: RequestBody) throws(NodeError) -> Work {
        var found: [Work] = []
        if let type = try body.text("event") {
            let agent = try body.text("agent").map { (name) throws(NodeError) in try Template(.string(name)) }
            found.append(.request(type: type, agent: agent))
        } else if let agent = try body.text("agent") {
            found.append(.agent(try Template(.string(agent))))
        }
        if let capability = try body.text("capability") { found.append(.capability(capability)) }
        if let workflow = try body.text("workflow") { found.append(.workflow(workflow)) }
        if let work = try body.object("approve", fields: ["question", "by", "within_ms", "else"], approval) {
            found.append(work)
        }
        if let work = try body.object("wait", fields: ["for_ms", "topic", "correlation_id", "within_ms"], wait) {
            found.append(work)
        }
        guard found.count == 1 else {
            throw .invalid(
                found.isEmpty
                    ? "expected one of agent, capability, event, workflow, approve and wait"
                    : "expected only one of agent, capability, workflow, approve and wait")
        }
        return found[0]
    }

    private static func approval(_ body: RequestBody) throws(NodeError) -> Work {
        let approvers = try body.texts("by")
        guard approvers != [] else {
            throw .invalid(field: "by", "expected at least one name; without `by`, the workflow's definer approves")
        }
        let within = try body.number("within_ms", 1...longestMs).map { UInt64($0) }
        let otherwise = try body.text("else")
        guard [nil, "reject", "approve"].contains(otherwise) else {
            throw .invalid(field: "else", "expected reject or approve")
        }
        guard otherwise != "approve" || within != nil else {
            throw .invalid(field: "else", "applies when within_ms has passed; set within_ms")
        }
        return .approval(
            question: try Template(body["question"] ?? .string("Go on?")), by: approvers ?? [], withinMs: within,
            otherwise: otherwise == "approve")
    }

    private static func wait(_ body: RequestBody) throws(NodeError) -> Work {
        if let ms = try body.number("for_ms", 1...longestMs) {
            guard body["topic"] == nil, body["correlation_id"] == nil, body["within_ms"] == nil else {
                throw .invalid(field: "for_ms", "excludes the other fields; limit a wait for an event with within_ms")
            }
            return .pause(ms: UInt64(ms))
        }
        return .event(
            topic: try Template(.string(try body.requiredText("topic"))),
            correlation: try body["correlation_id"].map { (value) throws(NodeError) in try Template(value) },
            withinMs: try body.number("within_ms", 1...longestMs).map { UInt64($0) })
    }

    private static func retry(_ body: RequestBody) throws(NodeError) -> Retry {
        var retry = Retry()
        if let attempts = try body.number("attempts", 1...1_000) { retry.attempts = attempts }
        for name in ["factor", "most_ms"] as [StaticString] where body[name] != nil && body["first_ms"] == nil {
            throw .invalid(field: name, "applies to first_ms; set first_ms")
        }
        if let delays = body["delays_ms"] {
            guard body["first_ms"] == nil else { throw .invalid(field: "delays_ms", "excludes first_ms") }
            retry.delaysMs = delays.elements?.compactMap(\.whole) ?? []
            guard retry.delaysMs.count == delays.elements?.count, let longest = retry.delaysMs.max(),
                longest <= longestMs
            else { throw .invalid(field: "delays_ms", "expected an array of milliseconds, each up to a year") }
        } else if let first = try body.number("first_ms", 0...longestMs) {
            let (factor, most) = (
                try body.double("factor", 1...100) ?? 2, try body.number("most_ms", 0...longestMs) ?? longestMs
            )
            retry.delaysMs = (0..<16).map { turn in
                UInt64(
                    min(Double(first) * (0..<turn).reduce(1.0) { power, _ in min(power * factor, 1e12) }, Double(most)))
            }
        }
        return retry
    }

    /// The names that its expressions use.
    var names: Set<String> {
        var names = input.names.union(when?.names ?? []).union(forEach?.names ?? [])
        switch work {
        case .agent(let template), .request(_, let template?): names.formUnion(template.names)
        case .approval(let question, _, _, _): names.formUnion(question.names)
        case .event(let topic, let correlation, _): names.formUnion(topic.names.union(correlation?.names ?? []))
        case .capability, .workflow, .pause, .request: break
        }
        return names
    }
}
