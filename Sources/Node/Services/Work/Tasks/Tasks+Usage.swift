import CRDT
import Engine
import JSON
import ServiceKit
import Spending

/// The claim under which an agent makes model calls for a task.
package struct TaskWorker: Sendable {
    package let task: Name, incarnation: WorkIncarnation?
    /// The agent that pays. For a gateway, it is the agent whose prompt the gateway runs.
    package let agent: Name
    /// The attempt's first token.
    package let token: FencingToken
    /// The execution that the task is a step of.
    package let execution: Name?
    /// For a prompt, the `not use model` grants of the callers who started the work. The gateway calls the model
    /// with its own token, so the node has to apply them.
    package let modelDenials: [Grant]
    /// The `Starters` who also pay.
    package let starters: Payers
    /// A call may end after the task's details have moved to the disk, and is then recorded without reading them.
    let address: TaskAddress, workflow: Name?
}

/// The model calls that are recorded with the attempts that made them.
extension Tasks {
    static let usageRoute: Route<Self> =
        Route(
            .post, "/api/costs", "Count a model call that did not pass through the cluster",
            about: "It counts toward costs, and not toward budgets. A request with an `id` can be repeated.",
            tag: Spending.tag, needs: [.write(.cluster, "gateway")],
            statuses: [201: "The call is counted.", 200: "A call with this id was already counted."],
            audit: .exempt(.work)
        ) { (tasks, report: CallReport, tx) -> Response<MessageView> in
            if let id = report.id, tx.events.position(of: EventKey(id, .bus, Name(Spending.topic))) != nil {
                return .ok(MessageView(message: "The call was already counted"))
            }
            // The call is recorded in its task.
            if let task = report.task, try tasks.find(task, tx) != nil { _ = try tasks.check([.write], task, tx) }
            let call = CountedCall(agent: report.agent, task: report.task, usage: try report.call.priced(tx))
            try tasks.count(call, id: report.id, for: nil, &tx)
            return .created(MessageView(message: "Counted"))
        }.idempotent(.byID).with { $0.body?.isRequired = true }

    /// An agent's attempt at a task: the one with `token` as its fencing token, or without one its latest. Nil if there is none.
    package mutating func worker(
        _ agent: Name, of task: Name, token: Int?, _ tx: borrowing Transaction
    ) throws(NodeError) -> TaskWorker? {
        guard let state = try find(task, tx) else { return nil }
        let payer = state.agent(representedBy: agent, token: token)
        guard let found = state.record.attempts.last(where: { $0.agent == payer && $0.includes(token) }),
            let denials = payer == agent ? [] : state.modelDenials
        else { return nil }
        return TaskWorker(
            task: task, incarnation: state.incarnation, agent: payer, token: found.token,
            execution: state.offer?.owner,
            modelDenials: denials,
            starters: try payingStarters(of: found, at: state, tx),
            address: state.address, workflow: state.offer?.listedWorkflow)
    }

    /// Counts a model call that this node has relayed, and publishes it.
    package mutating func count(
        _ usage: Usage, by agent: Name, payers: Payers, for worker: TaskWorker?, isEstimated: Bool,
        _ tx: inout Transaction
    ) throws(NodeError) {
        let call = CountedCall(agent: agent, task: worker?.task, usage: usage, isEstimated: isEstimated, payers: payers)
        try Spending.count(usage, for: payers, &tx)
        try count(call, id: nil, for: worker, &tx)
    }

    private mutating func count(_ call: CountedCall, id: UUID?, for worker: TaskWorker?, _ tx: inout Transaction)
        throws(NodeError)
    {
        try tx.publish(
            topic: Spending.topic, "ModelCalled", source: call.agent ?? "gateway", correlation: call.task, id: id,
            readers: EventReaders(call.payers.names + [call.agent ?? ""]), call)
        var (isFirst, workflow) = (false, Name?.none)
        if let worker, try MovedDetails(of: worker.address.document, tx) != nil {
            workflow = worker.workflow
            try Self.record([call.usage], at: worker.address, worker.token, &tx)
        } else if let task = call.task, let state = try find(task, tx),
            worker == nil || worker?.incarnation == state.incarnation
        {
            (isFirst, workflow) = (state.offer?.isWithoutUsage ?? false, state.offer?.listedWorkflow)
            let token = worker?.token ?? state.result?.token ?? state.highest?.firstToken ?? .lowest
            try Self.record([call.usage], at: state.address, token, &tx)
        }
        try Spending.count([call.usage], by: call.agent ?? "", in: workflow, isFirst: isFirst, &tx)
    }

    /// Counts the calls of a commit's steps that have bypassed the gateway, so that a crash of the worker loses none.
    /// `state` is from before the commit, which stands even if they cannot be counted.
    static func countDirectCalls(
        in entries: [JournalEntry], of state: TaskState, under claim: TaskClaim, _ tx: inout Transaction
    ) {
        let calls = entries.compactMap { entry -> ReportedCall? in
            guard let span = entry.span, span["direct"] == .bool(true), entry.status == .completed || entry.isFailedTry,
                state.record.line.operations[entry.name]?.entry.status ?? .open == .open
            else { return nil }
            return ReportedCall(within: span)
        }
        guard !calls.isEmpty else { return }
        do throws(NodeError) {
            let usage = try calls.map { (call) throws(NodeError) in try call.priced(tx) }
            try record(usage, at: state.address, claim.firstToken, isDirect: true, &tx)
            let isFirst = state.offer?.isWithoutUsage ?? false
            try Spending.count(usage, by: claim.agent, in: state.offer?.listedWorkflow, isFirst: isFirst, &tx)
        } catch {
            tx.report(error, while: "counting the model calls of task \(state.id.shown)")
        }
    }

    /// Adds calls to this node's list for an attempt. After a move it begins a new list, which would otherwise replace
    /// the one on the disk.
    static func record(
        _ added: [Usage], at address: TaskAddress, _ token: FencingToken, replacing source: String? = nil,
        isDirect: Bool = false, _ tx: inout Transaction
    ) throws(NodeError) {
        var suffix = try MovedDetails(of: address.document, tx).map { "/\($0.lastWrite)" } ?? ""
        if isDirect { suffix += TaskField.directSuffix }
        let field = Stored(address.kind, address.prefix + usageField(token, tx).name + suffix, [Usage].jsonType)
        var calls = try field.value(of: address.key, tx) ?? []
        let room = max(0, ReportedCall.maximumCount - calls.count)
        calls += added.prefix(room)
        // Beyond the limit, a call is added to an earlier one, so that the totals stay right.
        for usage in added.dropFirst(room) {
            let at = calls.lastIndex { $0.model == usage.model } ?? calls.count - 1
            calls[at] = calls[at] + usage
        }
        var changes = [field.set(calls)]
        if let source { changes.append(.unset(field: source)) }
        try tx.put(address.document, changes, for: Owner(tx.documents.owner(of: address.document)))
    }

    /// This node's field for the model calls of the attempt with a first token.
    static func usageField(_ token: FencingToken, _ tx: borrowing Transaction) -> Stored<[Usage]> {
        TaskField.usage["\(token.rawValue)/\(tx.cluster.myLog)"]
    }
}

/// The `data` of an event on `Spending.topic`.
private struct CountedCall: JSONView {
    let agent: Name?, task: Name?, usage: Usage
    var isEstimated = false
    var payers = Payers()

    static let fields: [JSONField<Self>] = [
        .computed("agent_id", \.agent, .optional(.name)), .computed("task_id", \.task, .optional(.name)),
        .inline(computed: \.usage), .computed("estimated", \.isEstimated, .bool).omitting(json: "false"),
        .computed("payers", \.payers, .record).omitting(json: "[]"),
    ]
}

private struct CallReport: JSONRecord {
    var id: UUID?, agent: Name?, task: Name?
    var call = ReportedCall()

    static let fields: [JSONField<Self>] = [
        .field("id", \.id, .optional(.uuid)), .field("agent_id", \.agent, .optional(.name)),
        .field("task_id", \.task, .optional(.name)), .inline(\.call),
    ]
}
