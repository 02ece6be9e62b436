import Access
import CRDT
import Engine
import JSON
import Kit
import Spending

/// An execution as clients see it.
package struct ExecutionView: JSONView {
    fileprivate let execution: Execution
    /// Lists leave out the input, the steps and the usage.
    fileprivate var isFull = false
    fileprivate var waiting: [Waiting]?

    package static let schemaName: String? = "Execution"
    package static let fields: [JSONField<Self>] = [
        .computed("id", \.execution.id, .anyName),
        .computed("workflow", \.execution.terms.workflow, .anyName),
        .computed("description", \.execution.workflow.definition.description, .optional(.text)).omittingNull,
        .computed("status", \.execution.status, .choice), .computed("started_at", \.execution.createdMs, .time),
        .computed("completed_at", { $0.execution.end?.atMs }, .optional(.time)),
        .computed("duration_ms", \.durationMs, .optional(.count)),
        .computed("output", \.output, .json, "The output of the last step; if there are several, of each by its id."),
        .computed("author", \.execution.terms.author.name, .anyName, "The caller with whose grants its steps run."),
        .computed("error", \.error, .optional(.record)),
        .computed("agent_id", \.agent, .optional(.anyName), "The agent, if there is only one step.").omittingNull,
        .computed("fork_of", \.execution.terms.forkOf, .optional(.anyName)).omittingNull,
        .computed("token_usage", \.usage, .optional(.record)).omittingNull,
        .computed("input", \.input, .optional(.json)),
        .computed("step_results", \.results, .optional(.entries(of: .json))).omittingNull,
        .computed("steps", \.steps, .optional(.list(of: .record))).omittingNull,
        .computed("waiting", \.waiting, .optional(.list(of: .record)), "What it waits for, in words.").omittingNull,
    ]

    private var durationMs: UInt64? { execution.end.map { $0.atMs - min($0.atMs, execution.createdMs) } }
    private var output: JSONValue { execution.end == nil ? .null : execution.output }
    private var error: Failure? { execution.end?.error.map { Failure(message: $0) } }
    private var input: JSONValue? { isFull ? execution.terms.input : nil }
    private var steps: [StepView]? {
        isFull ? execution.steps.indices.map { StepView(execution: execution, at: $0) } : nil
    }

    private var agent: Name? {
        execution.workflow.steps.count == 1 ? execution.workflow.steps[0].agentName : nil
    }

    private var usage: TokenCounts? {
        guard isFull else { return nil }
        let usages = Set(execution.results.keys).union(execution.usages.keys).flatMap(execution.usage)
        return usages.isEmpty ? nil : TokenCounts(usages)
    }

    private var results: [(key: Name, value: JSONValue)]? {
        guard isFull else { return nil }
        return zip(execution.workflow.steps, execution.steps).filter { $1.status == .completed }.map {
            (Name($0.id), $1.output)
        }
    }

    private struct Failure: JSONView {
        let message: String

        static let fields: [JSONField<Self>] = [.computed("message", \.message, .text)]
    }

    private struct StepView: JSONView {
        let execution: Execution
        let at: Int

        static let schemaName: String? = "ExecutionStep"
        static let fields: [JSONField<Self>] = [
            .computed("id", \.id, .text), .computed("status", \.state.status, .choice),
            .computed("error", \.state.error, .optional(.text)),
            .computed("agent_id", { $0.result?.agent ?? $0.claim?.agent }, .optional(.anyName)),
            .computed("attempt", { $0.claim?.attempt ?? 0 }, JSONType<Int>.count),
            .computed("started_at", { $0.claim?.atMs }, .optional(.time)),
            .computed("completed_at", { $0.result?.atMs }, .optional(.time)),
            .computed("depends_on", \.dependencies, .list(of: .text)),
        ]

        var id: String { execution.workflow.steps[at].id }
        var state: Execution.StepView { execution.steps[at] }
        var claim: PartClaim? { execution.claim(id) }
        var result: PartResult? { execution.result(id) }
        var dependencies: [String] {
            execution.workflow.steps[at].dependsOn.sorted().map { execution.workflow.steps[$0].id }
        }
    }

    fileprivate struct Waiting: JSONView {
        let step: String, why: String

        static let fields: [JSONField<Self>] = [.computed("step", \.step, .text), .computed("why", \.why, .text)]
    }
}

extension Workflows {
    package mutating func view(of id: Name, for reader: Caller, _ tx: borrowing Transaction) throws(NodeError)
        -> ExecutionView
    {
        view(of: try execution(id, for: reader, tx), tx)
    }

    /// With `isShort`, as in lists.
    func view(of execution: Execution, _ tx: borrowing Transaction, isShort: Bool = false) -> ExecutionView {
        tx.meter.charge(steps: isShort ? 50 : 50 + execution.weight)
        return ExecutionView(execution: execution, isFull: !isShort, waiting: isShort ? nil : waiting(execution, tx))
    }

    /// For what an execution waits, in words.
    private func waiting(_ execution: Execution, _ tx: borrowing Transaction) -> [ExecutionView.Waiting] {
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
                    ? (execution.terms.definers.last ?? execution.terms.author).name.text
                    : by.map(\.text).joined(separator: " or ")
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
            return ExecutionView.Waiting(step: part.name, why: why)
        }
    }
}
