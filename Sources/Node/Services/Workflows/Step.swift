import JSON

/// One step of a workflow.
struct Step: Sendable {
    /// Who or what does it.
    enum Work: Sendable {
        /// An agent by its name, which may follow from earlier steps.
        case agent(Template)
        /// Any agent that has this capability.
        case capability(Name)
        /// An agent that takes events of this type from the topic `action-requests`: by its name, or any.
        case request(type: String, agent: Template?)
        /// Another workflow, by its name.
        case workflow(Name)
        /// Somebody is asked. Only these may answer, if any are named.
        case approval(question: Template, by: [Name], withinMs: UInt64?, otherwise: Bool)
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
    var agentName: Name? {
        switch work {
        case .agent(.constant(.string(let name))), .request(_, .constant(.string(let name))): Name(name)
        default: nil
        }
    }

    var isApproval: Bool { if case .approval = work { true } else { false } }

    /// The indices of the steps that have to be over before, and of those whose failure it mends.
    var dependsOn: Set<Int> = []
    var rescues: Set<Int> = []

    init(_ value: JSONValue) throws(NodeError) {
        let given = try StepDefinition(json: value)
        id = given.id
        // Expressions use it.
        guard id.utf8.allSatisfy({ (0x61...0x7a).contains($0 | 0x20) || (0x30...0x39).contains($0) || $0 == 0x5f }),
            !(0x30...0x39).contains(id.utf8.first ?? 0)
        else { throw .invalid(field: "id", "expected letters, digits and _, as in write_report") }
        work = try given.action.work()
        input = try Template(given.action.input ?? "{{input}}")
        func expression(_ text: String?, _ field: String) throws(NodeError) -> Expression? {
            guard var text else { return nil }
            if text.hasPrefix("{{"), text.hasSuffix("}}") { text = String(text.dropFirst(2).dropLast(2)) }
            do throws(NodeError) { return try Expression(text) } catch { throw error.located(at: field) }
        }
        (when, forEach) = (try expression(given.when, "when"), try expression(given.forEach, "for_each"))
        (maximumParallel, timeoutMs, isStrict) = (given.maximumParallel, given.timeoutMs, given.isStrict)
        needs = given.dependsOn.all
        onFailure = given.onFail == "fail" ? .fail : given.onFail == "continue" ? .goOn : .step(given.onFail)
        retry = given.retry.policy
        do throws(NodeError) {
            undo = try given.undo.map { (undo) throws(NodeError) in (try undo.work(), try Template(undo.input ?? .null))
            }
        } catch { throw error.located(at: "undo") }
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
