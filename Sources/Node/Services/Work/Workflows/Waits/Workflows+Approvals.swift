import Access
import CRDT
import Engine
import JSON
import ServiceKit

/// An approval or an agent's question that waits for a person.
struct PendingApproval: JSONView {
    private enum Kind: String, CaseIterable { case approval, question }

    /// The most that are listed for one execution or task, and the size of a listed question.
    fileprivate static let maximumCount = 100, maximumBytes = 64 << 10

    /// Nil for an approval.
    let task: Name?
    let step: String, question: JSONValue, approvers: [Name], askedMs: UInt64, deadlineMs: UInt64?
    let digest: String?

    private var kind: Kind { task == nil ? .approval : .question }

    static let schemaName: String? = "Approval"
    static let fields: [JSONField<Self>] = [
        .computed("kind", \.kind, .choice),
        .computed("task_id", \.task, .optional(.anyName), "For a question: answer it at `/api/tasks/{id}/input`.")
            .omittingNull,
        .computed("step", \.step, .text, "The step of an approval, or the name of a question."),
        .computed("question", \.question, .json, "Null if it is too large for the list."),
        .computed("question_digest", \.digest, .optional(.text), "Send it with the answer.").omittingNull,
        .computed("by", \.approvers, .list(of: .anyName), "The agents that may approve, or that are asked."),
        .computed("asked_at", \.askedMs, .time), .computed("deadline_at", \.deadlineMs, .optional(.time)),
    ]
}

extension Execution {
    /// Whether an approval has had another question than its current one, as after a merge.
    func hasAskedAnother(in part: String) -> Bool {
        ((decisions[part] ?? []) + (voidDecisions[part] ?? [])).contains {
            $0.isAskedAgain || $0.question != nil && $0.question != questions[part]
        }
    }
}

extension PendingApproval {
    fileprivate init(_ question: JournalLine.Operation, of task: AskingTask, _ slice: Meter.Slice, _ meter: Meter) {
        let text = meter.isOver(slice) ? .null : question.entry.input ?? .null
        let bytes = text.encoded().count
        meter.charge(steps: text.valueCount, bytes: bytes)
        self.init(
            task: task.id, step: question.entry.name.text, question: bytes > Self.maximumBytes ? .null : text,
            approvers: [task.createdBy], askedMs: question.begunMs, deadlineMs: question.dueMs,
            digest: AskedQuestion(question).digest)
    }
}

/// The inbox for people: the approvals of executions, and the questions of their steps and of posted tasks.
extension Workflows {
    /// The part of the inbox that belongs to one execution or posted task.
    struct Approvals: JSONView {
        let execution: Execution?, name: Name?, pending: [PendingApproval]

        static let schemaName: String? = "PendingApprovals"
        static let fields: [JSONField<Self>] = [
            .computed("execution_id", \.execution?.id, .optional(.anyName), "Null for a posted task."),
            .computed("parent_id", \.execution?.parent?.execution, .optional(.anyName)).omittingNull,
            .computed("workflow", \.execution?.terms.workflow, .optional(.anyName)),
            .computed("name", \.name, .optional(.anyName), "That of the execution, or of its caller.").omittingNull,
            .computed("approvals", \.pending, .list(of: .record), "The first 100."),
        ]
    }

    private enum Asker {
        case execution(Name, steps: [AskingTask])
        case task(AskingTask)
    }

    mutating func approvals(_ query: ExecutionQuery, _ tx: inout Transaction) throws(NodeError) -> Response<[Approvals]>
    {
        let meter = tx.meter
        return try query.page.response(of: askers(query, tx), meter, position: { $0.created }) { found -> Approvals? in
            let (slice, most) = (meter.slice(), PendingApproval.maximumCount)
            switch found.asker {
            case .task(let task):
                let questions = try posted(task.id, tx)?.pendingQuestions(at: tx.nowMs) ?? []
                let pending = questions.prefix(most).map { PendingApproval($0, of: task, slice, meter) }
                return pending.isEmpty ? nil : Approvals(execution: nil, name: nil, pending: pending)
            case .execution(let id, let steps):
                guard let execution = try? execution(id, for: .node, tx) else { return nil }
                let (caller, isOwner) = (tx.caller, execution.terms.isReadable(by: tx.caller))
                var pending = execution.pendingApprovals(slice, meter) { isOwner || $0.contains(where: caller.stands) }
                for task in steps.sorted(by: { $0.id < $1.id }) where isOwner && pending.count < most {
                    let record = task.id.executionAndPart.flatMap { execution.task($0.part) }
                    let questions = (record?.pendingQuestions(at: tx.nowMs) ?? []).prefix(most - pending.count)
                    pending += questions.map { PendingApproval($0, of: task, slice, meter) }
                }
                guard !pending.isEmpty else { return nil }
                let name = (try? callerName(of: execution, tx)) ?? execution.title
                return Approvals(execution: execution, name: name, pending: pending)
            }
        }
    }

    /// An approval in a function is a call without an agent, so it takes the name of the work that has made it.
    private mutating func callerName(of execution: Execution, _ tx: borrowing Transaction) throws(NodeError) -> Name? {
        guard let link = execution.parent, link.call != nil, execution.workflow.soleAgent == nil else { return nil }
        if let parent = link.execution { return try findUnlessMoved(parent, tx)?.title }
        guard tx.may(.use, .task, link.task) else { return nil }
        return try posted(link.task, tx)?.record.decision?.agent
    }

    /// The executions and tasks of a page, the newest first.
    private func askers(_ query: ExecutionQuery, _ tx: borrowing Transaction) -> [(
        created: HybridTimestamp, asker: Asker
    )] {
        let tasks = Dictionary(grouping: tx.reading(TaskBoard.self) { $0.asking.values }, by: \.execution)
        var found: [(created: HybridTimestamp, asker: Asker)] = []
        for id in index.asking.union(tasks.keys.compactMap { $0 }) {
            guard let entry = index.all[id],
                tx.caller.mayRead(work: entry.workflow, ofAgents: entry.owners + entry.approvers)
            else { continue }
            var query = query
            // A call has no conversation of its own, but a turn waits for its approvals.
            if query.conversation != nil, let turn = index.all[index.root(of: id)],
                turn.conversation == query.conversation, tx.may(.use, .task, turn.workflow)
            {
                query.conversation = nil
            }
            guard query.matches(id, entry, tx) else { continue }
            found.append((entry.created, .execution(id, steps: tasks[id] ?? [])))
        }
        for task in tasks[nil] ?? [] {
            if query.matches(posted: task, tx), tx.caller.mayRead(work: task.id, ofAgents: [task.createdBy]) {
                found.append((task.created, .task(task)))
            }
        }
        if let cursor = query.page.cursor { found.removeAll { $0.created >= cursor } }
        return Array(found.sorted { $0.created > $1.created }.prefix(query.page.lookahead))
    }
}

extension Workflows.ExecutionQuery {
    fileprivate func matches(posted task: AskingTask, _ tx: borrowing Transaction) -> Bool {
        guard workflow == nil, parent == nil, label == nil, status ?? .running == .running else { return false }
        if let concurrencyKey, Permits.key(of: .task(task.id), tx) != concurrencyKey { return false }
        if let conversation, conversation != task.conversation { return false }
        if let agent, agent != task.agent { return false }
        let createdMs = tx.wallMs(of: task.created)
        return createdMs >= sinceMs ?? 0 && createdMs <= untilMs ?? .max
    }
}

extension Execution {
    /// `isShown` gets the approvers that a step names.
    fileprivate func pendingApprovals(_ slice: Meter.Slice, _ meter: Meter, isShown: ([Name]) -> Bool)
        -> [PendingApproval]
    {
        let shown = open.filter { asks($0) && isShown(work($0).approvers) }
        return shown.prefix(PendingApproval.maximumCount).compactMap { part -> PendingApproval? in
            guard case .approval(let question, let by, _, _) = work(part), let decision = decision(part.name) else {
                return nil
            }
            let text =
                meter.isOver(slice) ? nil : try? render(question, for: part, limit: PendingApproval.maximumBytes, meter)
            return PendingApproval(
                task: nil, step: part.name, question: text ?? .null, approvers: by.isEmpty ? [terms.definer.name] : by,
                askedMs: decision.atMs, deadlineMs: waitDeadlineMs(part.name), digest: questions[part.name]?.text)
        }
    }
}
