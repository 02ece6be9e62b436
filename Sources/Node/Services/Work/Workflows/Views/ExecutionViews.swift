import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Renders executions for clients, with the reasons why their steps wait.
package enum ExecutionViews {
    package static func view(
        of id: Name, for reader: Caller, _ executions: inout Executions, _ tx: borrowing Transaction
    ) throws(NodeError)
        -> ExecutionView
    {
        let (execution, share) = try executions.execution(id, involving: reader, tx)
        return view(of: execution, only: share, executions, tx)
    }

    /// `share` is nil for a reader who may see all of it.
    static func view(
        of execution: Execution, only share: ExecutionShare?, _ executions: borrowing Executions,
        _ tx: borrowing Transaction
    ) -> ExecutionView {
        guard let share else { return view(of: execution, executions, tx) }
        var view = ExecutionView(execution, only: share)
        view.waiting = waiting(for: execution.open.filter { share.own.contains($0.step) }, execution, executions, tx)
        return view
    }

    /// With `isShort`, as in lists.
    static func view(
        of execution: Execution, _ executions: borrowing Executions, _ tx: borrowing Transaction, isShort: Bool = false
    ) -> ExecutionView {
        tx.meter.charge(steps: isShort ? 50 : 50 + execution.weight)
        var view = ExecutionView(execution: execution)
        view.totals = executions.index.totals(of: execution, tx.meter)
        guard !isShort else { return view }
        (view.isFull, view.waiting) = (true, waiting(for: execution.open, execution, executions, tx))
        view.keyHolder = Permits.holder(ofKeyAwaitedBy: .execution(execution.id), tx)
        return view
    }

    /// Human-readable reasons why an execution is still running.
    private static func waiting(
        for parts: some Sequence<Execution.Part>, _ execution: Execution, _ executions: borrowing Executions,
        _ tx: borrowing Transaction
    )
        -> [ExecutionView.Waiting]
    {
        let slice = tx.meter.slice()
        return parts.prefix(100).map {
            ExecutionView.Waiting(step: $0.name, why: reason(toWaitFor: $0, execution, slice, executions, tx))
        }
    }

    private static func reason(
        toWaitFor part: Execution.Part, _ execution: Execution, _ slice: Meter.Slice,
        _ executions: borrowing Executions, _ tx: borrowing Transaction
    ) -> WaitReason {
        if let text = Permits.reason(toWaitForKey: .execution(execution.id), tx) { return WaitReason(text: text) }
        let decision = execution.decision(part.name)
        if part.isDraining, execution.work(part).isChild {
            return "the end of its child, which may have to undo its steps"
        }
        if execution.cancellation(of: part) != nil {
            let advice = execution.bugPause(of: part.name) == nil ? "" : ", which a forced cancellation skips"
            return reason(toWaitForTask: part, execution, executions, tx).labelled("its cleanup\(advice)")
        }
        if part.isDraining { return "its running attempt, whose result would have to be undone" }
        if execution.work(part).isTask { return reason(toWaitForTask: part, execution, executions, tx) }
        if decision == nil, execution.isPausedOnRequest { return "the execution is paused" }
        switch (execution.work(part), decision) {
        case (.approval(let question, let by, _, _), _):
            let who = (by.isEmpty ? [execution.terms.definer.name] : by).map(\.text).joined(separator: " or ")
            // Every question is in its event `asked`, too.
            guard !tx.meter.isOver(slice),
                let text = try? execution.render(question, for: part, limit: Executions.maximumQuestionBytes, tx.meter)
            else { return "waiting for \(who) to answer" }
            return "waiting for \(who) to answer: \(text.plain)"
        case (.pause, _?): return "resumes at \(ISOTime.text(milliseconds: decision?.untilMs ?? 0))"
        case (.event, _?): return "an event on \(part.target ?? "")"
        case (.workflow(let name), nil) where executions.awaitsCapacity(part, execution, tx):
            return
                "workflow \(name), which starts when there is room under the limits on running executions and finished ones"
        case (.workflow(let name), _):
            let child = Executions.child(for: part, execution)
            let isPaused = executions.index.all[child]?.status == .paused
            return isPaused ? "workflow \(name), whose execution \(child) is paused" : "workflow \(name)"
        default: return "the coordinating node is about to start it"
        }
    }

    private static func reason(
        toWaitFor operation: JournalLine.Operation, _ executions: borrowing Executions, _ tx: borrowing Transaction
    ) -> WaitReason {
        let entry = operation.entry
        switch entry.kind {
        case .sleep: return "\(entry.name): resumes at \(ISOTime.text(milliseconds: operation.dueMs ?? 0))"
        case .receive: return WaitReason(text: "\(entry.name): a message" + (entry.topic.map { " on \($0)" } ?? ""))
        case .question: return "\(entry.name): the answer to a question"
        case .call, .step, .marker, .attempt, .restart, .accept:
            let call = "\(entry.name) (\(entry.child ?? ""))"
            guard let child = entry.child.flatMap({ executions.cache[$0] }), let part = child.open.first else {
                return WaitReason(text: call)
            }
            return reason(toWaitFor: part, child, tx.meter.slice(), executions, tx).labelled(call)
        }
    }

    private static func reason(
        toWaitForTask part: Execution.Part, _ execution: Execution, _ executions: borrowing Executions,
        _ tx: borrowing Transaction
    )
        -> WaitReason
    {
        let (record, work) = (execution.task(part.name), execution.work(part))
        if let claim = record?.claimed {
            if case .request(let type, _) = work { return "a reply to the event \(type)" }
            let isGone = tx.reading(TaskBoard.self) { $0.workers.hasDisconnected(claim) }
            return isGone ? "\(claim.agent) has disconnected, and may reconnect" : "\(claim.agent) is working on it"
        }
        if let pause = execution.bugPause(of: part.name) {
            return "paused until another version is deployed, or it is resumed: \(pause.failure.message.prefix(500))"
        }
        if let claim = record?.decision, claim.state == .waiting {
            return "will be retried at \(claim.lease.text): \(claim.reason ?? "")"
        }
        if execution.isPausedOnRequest { return "the execution is paused" }
        if execution.isSuspended(part.name), let waits = record?.line.openWaits,
            waits.allSatisfy({ wait in
                wait.entry.child.map { executions.endedChildren(among: [$0], tx).isEmpty }
                    ?? (wait.dueMs ?? .max > tx.nowMs)
            })
        {
            let reasons = waits.prefix(3).map { reason(toWaitFor: $0, executions, tx) }
            let text = reasons.map(\.text).joined(separator: "; ") + (waits.count > 3 ? "; and other operations" : "")
            return WaitReason(text: text, needsAgent: reasons.contains(where: \.needsAgent))
        }
        if case .request = work { return "the coordinating node is about to start it" }
        let skills: [Name] = if case .capability(let skill) = work { [skill] } else { [] }
        let shortage = tx.reading(TaskBoard.self) {
            $0.workers.shortage(
                of: Workers.Need(step: part.target, skills: skills, tx), in: execution.terms.workflow, tx)
        }
        return WaitReason(text: shortage, needsAgent: true)
    }
}

/// An execution as clients see it.
package struct ExecutionView: JSONView {
    /// The fields that are known even without the execution's details.
    private struct Head {
        let id: Name, workflow: Name, author: Name, status: Execution.Status
        let createdMs: UInt64, endMs: UInt64?
        let labels: [String: String], conversation: Name?, parent: ExecutionIndex.ParentLink?
    }

    private let head: Head
    /// Nil if the reader may not see its details, and in a list if no reachable node has them.
    private let execution: Execution?
    private var detailsError: String?
    /// Lists leave out the input and the steps.
    fileprivate var isFull = false
    fileprivate var waiting: [Waiting]?, keyHolder: Name?
    fileprivate var totals = WorkTotals()
    /// For a reader who may see only a share of it.
    private var shared: (steps: [StepView], input: JSONValue?, results: [(key: Name, value: JSONValue)]?)?

    fileprivate init(execution: Execution) {
        self.execution = execution
        head = Head(
            id: execution.id, workflow: execution.terms.workflow, author: execution.terms.author.name,
            status: execution.status, createdMs: execution.createdMs, endMs: execution.end?.atMs,
            labels: execution.terms.labels, conversation: execution.terms.conversation, parent: execution.parent)
    }

    /// The view of a worker or approver.
    fileprivate init(_ whole: Execution, only share: ExecutionShare) {
        let terms = whole.terms
        execution = nil
        detailsError =
            "the rest belongs to \(terms.starter.shown), and needs the grant `read task \(terms.workflow.shown)`"
        shared = (
            steps: share.own.union(share.earlier ?? []).sorted().map { StepView(execution: whole, at: $0) },
            input: share.earlier == nil ? nil : terms.input,
            results: share.earlier.map { Self.results(of: $0.sorted(), in: whole) }
        )
        head = Head(
            id: whole.id, workflow: terms.workflow, author: terms.author.name, status: whole.status,
            createdMs: whole.createdMs, endMs: whole.end?.atMs, labels: [:], conversation: nil, parent: whole.parent)
    }

    init(_ id: Name, _ entry: ExecutionIndex.Entry, withoutDetails error: NodeError) {
        (execution, detailsError) = (nil, error.message)
        head = Head(
            id: id, workflow: entry.workflow, author: entry.author, status: entry.status, createdMs: entry.createdMs,
            endMs: entry.status.isFinal ? entry.endMs : nil, labels: entry.labels, conversation: entry.conversation,
            parent: entry.parent)
    }

    package static let schemaName: String? = "Execution"
    package static let fields: [JSONField<Self>] = [
        .computed("id", \.head.id, .anyName),
        .computed("workflow", \.head.workflow, .anyName),
        .computed(
            "name", { $0.execution?.title ?? $0.head.workflow }, .anyName,
            "For a run or a call of one agent, that agent. Otherwise the workflow."),
        .computed("description", \.description, .optional(.text), "For a call, its name in the journal.").omittingNull,
        .computed("status", \.head.status, .choice), .computed("started_at", \.head.createdMs, .time),
        .computed("completed_at", \.head.endMs, .optional(.time)),
        .computed("duration_ms", \.durationMs, .optional(.count)),
        .computed(
            "output", \.output, .json,
            "The output of the last step; if there are several, an object with each output by step id."),
        .computed("author", \.head.author, .anyName, "The caller with whose grants its steps run."),
        .computed("error", \.error, .optional(.record)),
        .computed(
            "failure", \.failure, .optional(.record),
            "Why it has failed, was cancelled, or has paused on a bug. Lists omit `traceback` and `fields`."
        ).omittingNull,
        .computed(
            "agent_id", \.execution?.workflow.soleAgent, .optional(.anyName), "The agent, if there is only one step."
        )
        .omittingNull,
        .computed("conversation_id", \.head.conversation, .optional(.anyName)).omittingNull,
        .computed("labels", \.head.labels, .labels).omitting(json: "{}"),
        .computed(
            "deadline_at", \.execution?.expiresMs,
            .optional(.time)
        ).omittingNull,
        .computed("concurrency_key", \.execution?.terms.concurrencyKey, .optional(.anyName)).omittingNull,
        .computed("key_holder_id", \.keyHolder, .optional(.anyName), "The work that holds the key for which it waits.")
            .omittingNull,
        .computed(
            "cleanup", { $0.isFull ? $0.execution?.cleanup : nil }, .optional(.record),
            "The cleanup of its cancelled steps."
        ).omittingNull,
        .computed("retries", { $0.execution?.rounds.current ?? 0 }, .count, "How often it was retried.").omitting(
            json: "0"),
        .computed("fork_of", \.execution?.terms.forkOf, .optional(.anyName)).omittingNull,
        .computed("parent_id", \.head.parent?.execution, .optional(.anyName)).omittingNull,
        .computed(
            "parent_task_id", \.head.parent?.call?.postedTask, .optional(.anyName), "The posted task that called it."
        ).omittingNull,
        .computed(
            "parent_step", { $0.head.parent?.execution == nil ? nil : $0.head.parent?.part }, .optional(.text),
            "The step of the parent that started it."
        )
        .omittingNull,
        .inline(computed: \.totals),
        .computed("input", \.input, .optional(.json)),
        .computed("step_results", \.results, .optional(.entries(of: .json))).omittingNull,
        .computed("steps", \.steps, .optional(.list(of: .record))).omittingNull,
        .computed("waiting", \.waiting, .optional(.list(of: .record)), "The reason why it is waiting, as text.")
            .omittingNull,
        .computed(
            "details_error", \.detailsError, .optional(.text),
            "Why its input, `output` and `error` are missing: the caller only takes part in it, or in a list, no node has them."
        ).omittingNull,
    ]

    private var description: String? { head.parent?.call?.name.text ?? execution?.workflow.definition.description }
    private var durationMs: UInt64? { head.endMs.map { $0 - min($0, head.createdMs) } }
    private var output: JSONValue { head.endMs == nil ? .null : execution?.output ?? .null }
    private var error: MessageView? { execution?.error.map { MessageView(message: $0) } }
    private var input: JSONValue? { isFull ? execution?.terms.input : shared?.input }
    private var steps: [StepView]? {
        guard isFull, let execution else { return shared?.steps }
        return execution.steps.indices.map { StepView(execution: execution, at: $0) }
    }

    private var failure: WorkFailure? {
        guard var failure = execution?.failure else { return nil }
        if !isFull { (failure.traceback, failure.details) = (nil, nil) }
        return failure
    }

    private var results: [(key: Name, value: JSONValue)]? {
        guard isFull, let execution else { return shared?.results }
        return Self.results(of: execution.steps.indices, in: execution)
    }

    private static func results(of steps: some Sequence<Int>, in execution: Execution) -> [(
        key: Name, value: JSONValue
    )] {
        steps.filter { execution.steps[$0].hasOutput }.map {
            (Name(execution.workflow.steps[$0].id), execution.steps[$0].output)
        }
    }

    private struct StepView: JSONView {
        enum Kind: String, CaseIterable { case task, workflow, approval, wait }

        let execution: Execution
        let at: Int

        static let schemaName: String? = "ExecutionStep"
        static let fields: [JSONField<Self>] = [
            .computed("id", \.id, .text), .computed("status", { $0.execution.status(ofStep: $0.at) }, .choice),
            .computed("kind", \.kind, .choice), .computed("error", \.state.error, .optional(.text)),
            .computed("agent_id", { $0.execution.agent($0.id) }, .optional(.anyName)),
            .computed("attempt", \.attempt, .count),
            .computed("failure", { $0.execution.failure(ofStep: $0.at) }, .optional(.record)).omittingNull,
            .computed(
                "task_id", \.task, .optional(.anyName), "For `/api/tasks/{id}`. The task of an element adds `.INDEX`."
            ).omittingNull,
            .computed("result_metadata", { $0.execution.result($0.id)?.metadata }, .optional(.object)).omittingNull,
            .computed("elements", \.state.items?.count, .optional(.count), "The length of the list of a `for_each`.")
                .omittingNull,
            .computed("failed_elements", \.failedElements, .optional(.list(of: .count)), "The first 100 indexes.")
                .omittingNull,
            .computed("started_at", { $0.parts.lazy.compactMap($0.execution.startMs).min() }, .optional(.time)),
            .computed("completed_at", \.endMs, .optional(.time)),
            .computed("depends_on", \.dependencies, .list(of: .text)),
            .computed(
                "undo_status", { $0.execution.undo(ofStep: $0.at)?.status }, .optional(.choice),
                "Set if the step has work to undo."
            ).omittingNull,
            .computed("undo_error", { $0.execution.undo(ofStep: $0.at)?.error }, .optional(.text)).omittingNull,
        ]

        var id: String { execution.workflow.steps[at].id }
        var state: Execution.StepState { execution.steps[at] }
        var attempt: Int { execution.task(id)?.decision?.attempt ?? (execution.decision(id) == nil ? 0 : 1) }
        var task: Name? { state.hasBegun && execution.workflow.steps[at].work.isTask ? "\(execution.id):\(id)" : nil }
        /// The step itself, or the elements of its list.
        var parts: [String] { state.items?.indices.map { "\(id).\($0)" } ?? [id] }
        var failedElements: [Int]? {
            state.items.map { Array($0.indices.lazy.filter { execution.failure("\(id).\($0)") != nil }.prefix(100)) }
        }
        var endMs: UInt64? {
            state.isOver ? parts.compactMap { execution.result($0)?.atMs ?? execution.failure($0)?.atMs }.max() : nil
        }
        var kind: Kind {
            switch execution.workflow.steps[at].work {
            case .agent, .capability, .request: .task
            case .workflow: .workflow
            case .approval: .approval
            case .pause, .event: .wait
            }
        }
        var dependencies: [String] {
            execution.workflow.steps[at].dependsOn.sorted().map { execution.workflow.steps[$0].id }
        }
    }

    struct Waiting: JSONView {
        let step: String, why: WaitReason

        static let fields: [JSONField<Self>] = [
            .computed("step", \.step, .text), .computed("why", \.why.text, .text),
            .computed("needs_agent", \.why.needsAgent, .bool, "No agent is free for the step, or for a call in `why`.")
                .omitting(json: "false"),
        ]
    }
}

/// Why a step waits: a sentence for people, and the part of it on which clients act.
struct WaitReason: ExpressibleByStringInterpolation {
    let text: String, needsAgent: Bool

    init(text: String, needsAgent: Bool = false) { (self.text, self.needsAgent) = (text, needsAgent) }
    init(stringLiteral text: String) { self.init(text: text) }

    func labelled(_ label: String) -> Self { Self(text: "\(label): \(text.prefix(500))", needsAgent: needsAgent) }
}
