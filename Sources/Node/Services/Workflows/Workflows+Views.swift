import Access
import CRDT
import Engine
import JSON
import Kit
import Spending

/// What clients see of executions.
extension Workflows {
    /// With `isShort`, what lists show.
    func view(of execution: Execution, _ tx: borrowing Transaction, isShort: Bool = false) -> JSONValue {
        let (end, started) = (execution.end, execution.createdMs)
        var members: [(key: String, value: JSONValue)] = [
            ("executionId", .string(execution.id)), ("workflowName", .string(execution.terms.workflow)),
            ("status", .string(execution.status.rawValue)), ("startedAt", .time(started)),
            ("completedAt", end.map { .time($0.atMs) } ?? .null),
            ("duration", end.map { .number(Int($0.atMs - min($0.atMs, started))) } ?? .null),
            ("output", end == nil ? .null : execution.output), ("author", .string(execution.terms.author.name)),
            ("error", end?.error.map { .object([("message", .string($0))]) } ?? .null),
        ]
        if execution.workflow.steps.count == 1, let agent = execution.workflow.steps[0].agentName {
            members.append(("agentId", .string(Self.id(of: agent))))
        }
        if let other = execution.terms.forkOf { members.append(("forkOf", .string(other))) }
        tx.meter.charge(steps: isShort ? 50 : 50 + execution.weight)
        guard !isShort else { return .object(members) }
        let parts = Set(execution.results.keys).union(execution.usages.keys)
        let usages = parts.flatMap { Usage.all(in: execution.usage($0)) }
        if !usages.isEmpty { members.append(("tokenUsage", .object(usages.reduce(Usage.zero, +).json))) }
        let steps = execution.workflow.steps
        let done = steps.indices.filter { execution.steps[$0].status == .completed }
        members += [
            ("input", execution.terms.input),
            ("stepResults", .object(done.map { (steps[$0].id, execution.steps[$0].output) })),
            ("steps", .array(steps.indices.map { view(ofStep: $0, execution) })),
            ("waiting", .array(waiting(execution, tx))),
        ]
        return .object(members)
    }

    private func view(ofStep at: Int, _ execution: Execution) -> JSONValue {
        let (step, view) = (execution.workflow.steps[at], execution.steps[at])
        let claim = execution.claim(step.id)
        return .object([
            ("id", .string(step.id)), ("status", .string(view.status.rawValue)), ("error", .optional(view.error)),
            ("agent", .optional(execution.result(step.id)?.agent ?? claim?.agent)),
            ("attempt", .number(claim?.attempt ?? 0)), ("startedAt", claim.map { .time($0.atMs) } ?? .null),
            ("completedAt", execution.result(step.id).map { .time($0.atMs) } ?? .null),
            ("dependsOn", .texts(step.dependsOn.sorted().map { execution.workflow.steps[$0].id })),
        ])
    }

    /// For what an execution waits, in words.
    private func waiting(_ execution: Execution, _ tx: borrowing Transaction) -> [JSONValue] {
        let slice = tx.meter.slice()
        return execution.open.prefix(100).compactMap { part in
            let claim = execution.claim(part.name)
            let why: String
            switch (execution.work(part), claim?.state) {
            case (.agent, nil), (.capability, nil):
                let need = need(of: part, execution, tx)
                let nodes = tx.cluster.presentNodes.count
                if need.agents.isEmpty, case .agent = execution.work(part), !workers.isThere(need, tx) {
                    why = "its agent is a model and a prompt, and waits for a gateway: start one with hypha llm"
                    break
                }
                why =
                    workers.isThere(need, tx)
                    ? "no \(need.text) has room"
                    : "no \(need.text) takes work at any of \(nodes) node\(nodes == 1 ? "" : "s")"
            case (.agent, .running?), (.capability, .running?):
                why =
                    claim?.seat == nil
                    ? "\(claim?.agent ?? "") is gone, and may come back" : "\(claim?.agent ?? "") works on it"
            case (.agent, .waiting?), (.capability, .waiting?):
                why = "tried again at \(ISOTime.text(milliseconds: claim?.untilMs ?? 0)): \(claim?.reason ?? "")"
            case (.approval(let question, let by, _, _), _):
                let who =
                    by.isEmpty
                    ? (execution.terms.definers.last ?? execution.terms.author).name : by.joined(separator: " or ")
                // Every question is in its event `asked`, too.
                let hasTime = !tx.meter.isOver(slice)
                let text =
                    hasTime
                    ? try? execution.render(question, for: part, limit: Self.maximumQuestionBytes, tx.meter) : nil
                why = "\(who) is to answer\(text.map { ": \($0.plain)" } ?? "")"
            case (.pause, _): why = "goes on at \(ISOTime.text(milliseconds: claim?.untilMs ?? 0))"
            case (.event, _): why = "an event on \(part.target ?? "")"
            case (.request(let type, _), .running?): why = "an answer to the event \(type)"
            case (.request, .waiting?):
                why = "asked again at \(ISOTime.text(milliseconds: claim?.untilMs ?? 0)): \(claim?.reason ?? "")"
            case (.workflow(let name), _): why = "workflow \(name)"
            default: return nil
            }
            return .object([("step", .string(part.name)), ("why", .string(why))])
        }
    }
}
