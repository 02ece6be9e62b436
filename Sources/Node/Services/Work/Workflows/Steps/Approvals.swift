import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

/// The inbox for people: the approvals of executions, and the questions of their steps and of posted tasks.
enum Approvals {
    /// The part of the inbox that belongs to one execution or posted task.
    struct Pending: JSONView {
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

    static func approvals(_ query: ExecutionQuery, _ executions: inout Executions, _ tx: inout Transaction)
        throws(NodeError) -> Response<[Pending]>
    {
        let meter = tx.meter
        return try query.page.response(of: askers(query, executions, tx), meter, position: { $0.created }) {
            found -> Pending? in
            let (slice, most) = (meter.slice(), PendingApproval.maximumCount)
            switch found.asker {
            case .task(let task):
                let questions = try executions.posted(task.id, tx)?.pendingQuestions(at: tx.nowMs) ?? []
                let pending = questions.prefix(most).map { PendingApproval($0, of: task, slice, meter) }
                return pending.isEmpty ? nil : Pending(execution: nil, name: nil, pending: pending)
            case .execution(let id, let steps):
                guard let execution = try? executions.execution(id, for: .node, tx) else { return nil }
                let (caller, isOwner) = (tx.caller, execution.terms.isReadable(by: tx.caller))
                var pending = Approvals.pendingApprovals(slice, meter, execution) {
                    isOwner || $0.contains(where: caller.stands)
                }
                for task in steps.sorted(by: { $0.id < $1.id }) where isOwner && pending.count < most {
                    let record = task.id.executionAndPart.flatMap { execution.task($0.part) }
                    let questions = (record?.pendingQuestions(at: tx.nowMs) ?? []).prefix(most - pending.count)
                    pending += questions.map { PendingApproval($0, of: task, slice, meter) }
                }
                guard !pending.isEmpty else { return nil }
                let name = (try? callerName(of: execution, &executions, tx)) ?? execution.title
                return Pending(execution: execution, name: name, pending: pending)
            }
        }
    }

    /// An approval in a function is a call without an agent, so it takes the name of the work that has made it.
    private static func callerName(of execution: Execution, _ executions: inout Executions, _ tx: borrowing Transaction)
        throws(NodeError) -> Name?
    {
        guard let link = execution.parent, link.call != nil, execution.workflow.soleAgent == nil else { return nil }
        if let parent = link.execution { return try executions.findUnlessMoved(parent, tx)?.title }
        guard tx.may(.use, .task, link.task) else { return nil }
        return try executions.posted(link.task, tx)?.record.decision?.agent
    }

    /// The executions and tasks of a page, the newest first.
    private static func askers(_ query: ExecutionQuery, _ executions: borrowing Executions, _ tx: borrowing Transaction)
        -> [(
            created: HybridTimestamp, asker: Asker
        )]
    {
        let tasks = Dictionary(grouping: tx.reading(TaskBoard.self) { $0.asking.values }, by: \.execution)
        var found: [(created: HybridTimestamp, asker: Asker)] = []
        for id in executions.index.asking.union(tasks.keys.compactMap { $0 }) {
            guard let entry = executions.index.all[id],
                tx.caller.mayRead(work: entry.workflow, ofAgents: entry.owners + entry.approvers)
            else { continue }
            var query = query
            // A call has no conversation of its own, but a turn waits for its approvals.
            if query.conversation != nil, let turn = executions.index.all[executions.index.root(of: id)],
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

    static func answer(_ answer: Answer, _ executions: inout Executions, _ tx: inout Transaction) throws(NodeError)
        -> Response<ExecutionView>
    {
        let (id, step) = (answer.id, answer.step)
        let known = try executions.execution(id, for: .node, tx)
        try tx.check([.use(.task, known.terms.workflow), .work(known.terms.workflow)])
        guard let part = known.part(step), case .approval(_, let approvers, _, _) = known.work(part) else {
            throw .notFound("execution \(id.shown) has no approval step \(step.shown)")
        }
        let agent = try tx.caller.agent(or: answer.agent, "agent_id") ?? tx.caller.name ?? ""
        // A caller counts as an approver only if it may act as that agent. A tenant chooses the names of its
        // principals, and could choose an approver's.
        guard Access.principal(of: tx.caller, tx) == nil else {
            throw NodeError(
                .forbidden, "a token of a tenant's identity service cannot approve; use one from an operator")
        }
        try Executions.check(
            tx.caller, as: tx.caller.may(.act, .agent, agent) ? agent : "", mayApprove: approvers, known.terms)
        let question = known.questions[part.name]
        if let given = answer.questionDigest, given != question?.text { throw .questionChanged("step \(step.shown)") }
        let value: JSONValue = ["approved": .bool(answer.isApproved), "by": .name(agent), "data": answer.data]
        if let said = known.result(part.name)?.value {
            guard said["approved"] == value["approved"] else {
                let by = said["by"]?.string.map { $0.isEmpty ? "an operator" : $0.shown } ?? "the timeout"
                throw .conflict("\(by) has already given a different answer")
            }
        } else {
            guard known.openParts[step] != nil else {
                throw .conflict("execution \(id.shown) is not waiting for an answer in step \(step.shown)")
            }
            // An earlier execution with this id may have asked something else.
            let isAmbiguous = known.incarnation != nil || known.hasAskedAnother(in: part.name)
            if answer.questionDigest == nil, question != nil, isAmbiguous {
                throw .questionUnnamed("step \(step.shown)")
            }
            let cluster = ClusterView(&tx, decides: false, isStrict: false)
            try cluster.checkDeadline(known.deadlineMs, of: "execution \(id.shown)")
            try cluster.checkDeadline(known.waitDeadlineMs(step), of: "step \(step.shown)")
            let token = known.decision(step)?.token ?? FencingToken.next(after: nil, by: tx.cluster.me)
            let result = PartResult(
                token: token, agent: agent, value: value, basis: known.basis(part), round: known.rounds.current,
                question: question
            ).stored
            try executions.reserve(result, ExecutionField.result.own(step, tx), of: known, tx)
            try ExecutionField.result.put(result, part: step, of: id, &tx)
            Executions.announce(step, by: agent, error: nil, known, &tx)
        }
        return .ok(try ExecutionViews.view(of: id, for: tx.caller, &executions, tx))
    }

    struct Answer: JSONRecord {
        var id: Name = ""
        var step = ""
        var isApproved = false
        var data = JSONValue.null
        var agent: Name?
        var questionDigest: String?

        static let fields: [JSONField<Self>] = [
            .execution(\.id), .required("step", \.step, .shortText, "The step that is waiting for an approval."),
            .required("approved", \.isApproved, .bool),
            .field("data", \.data, .json, "Becomes part of the step's output."),
            .agent(\.agent), .questionDigest(\.questionDigest),
        ]
    }

    /// `isShown` gets the approvers that a step names.
    static func pendingApprovals(
        _ slice: Meter.Slice, _ meter: Meter, _ execution: Execution, isShown: ([Name]) -> Bool
    )
        -> [PendingApproval]
    {
        let shown = execution.open.filter { execution.asks($0) && isShown(execution.work($0).approvers) }
        return shown.prefix(PendingApproval.maximumCount).compactMap { part -> PendingApproval? in
            guard case .approval(let question, let by, _, _) = execution.work(part),
                let decision = execution.decision(part.name)
            else {
                return nil
            }
            let text =
                meter.isOver(slice)
                ? nil : try? execution.render(question, for: part, limit: PendingApproval.maximumBytes, meter)
            return PendingApproval(
                task: nil, step: part.name, question: text ?? .null,
                approvers: by.isEmpty ? [execution.terms.definer.name] : by,
                askedMs: decision.atMs, deadlineMs: execution.waitDeadlineMs(part.name),
                digest: execution.questions[part.name]?.text)
        }
    }
}

/// An approval or an agent's question that waits for a person.
struct PendingApproval: JSONView {
    private enum Kind: String, CaseIterable { case approval, question }

    /// The most that are listed for one execution or task, and the size of a listed question.
    static let maximumCount = 100, maximumBytes = 64 << 10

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

extension ExecutionQuery {
    fileprivate func matches(posted task: AskingTask, _ tx: borrowing Transaction) -> Bool {
        guard workflow == nil, parent == nil, label == nil, status ?? .running == .running else { return false }
        if let concurrencyKey, Permits.key(of: .task(task.id), tx) != concurrencyKey { return false }
        if let conversation, conversation != task.conversation { return false }
        if let agent, agent != task.agent { return false }
        let createdMs = tx.wallMs(of: task.created)
        return createdMs >= sinceMs ?? 0 && createdMs <= untilMs ?? .max
    }
}
