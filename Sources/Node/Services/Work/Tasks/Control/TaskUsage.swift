import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

/// Records the usage of models in the tasks that have caused it.
package enum TaskUsage {
    /// An agent's attempt at a task: the one with `token` as its fencing token, or without one its latest. Nil if there is none.
    package static func worker(
        _ agent: Name, of task: Name, token: Int?, _ registry: inout TaskRegistry, _ tx: borrowing Transaction
    ) throws(NodeError) -> TaskWorker? {
        guard let state = try registry.find(task, tx) else { return nil }
        let payer = state.agent(representedBy: agent, token: token)
        guard let found = state.record.attempts.last(where: { $0.agent == payer && $0.includes(token) }),
            let denials = payer == agent ? [] : state.modelDenials
        else { return nil }
        return TaskWorker(
            task: task, incarnation: state.incarnation, agent: payer, token: found.token,
            execution: state.holdingExecution,
            modelDenials: denials,
            starters: try payingStarters(of: found, at: state, &registry, tx),
            address: state.address, workflow: state.listedWorkflow)
    }

    /// Counts a model call that this node has relayed, and publishes it.
    package static func count(
        _ usage: Usage, by agent: Name, payers: Payers, for worker: TaskWorker?, isEstimated: Bool,
        _ registry: inout TaskRegistry, _ tx: inout Transaction
    ) throws(NodeError) {
        let call = CountedCall(agent: agent, task: worker?.task, usage: usage, isEstimated: isEstimated, payers: payers)
        try Spending.count(usage, for: payers, &tx)
        try count(call, id: nil, for: worker, &registry, &tx)
    }

    static func count(
        _ call: CountedCall, id: UUID?, for worker: TaskWorker?, _ registry: inout TaskRegistry, _ tx: inout Transaction
    )
        throws(NodeError)
    {
        try tx.publish(
            topic: Spending.topic, "ModelCalled", source: call.agent ?? "gateway", correlation: call.task, id: id,
            readers: EventReaders(call.payers.names + [call.agent ?? ""]), call)
        var (isFirst, workflow) = (false, Name?.none)
        if let worker, try MovedDetails(of: worker.address.document, tx) != nil {
            workflow = worker.workflow
            try UsageRecord.add([call.usage], at: worker.address, worker.token, &tx)
        } else if let task = call.task, let state = try registry.find(task, tx),
            worker == nil || worker?.incarnation == state.incarnation
        {
            (isFirst, workflow) = (state.beginsUsage, state.listedWorkflow)
            let token = worker?.token ?? state.result?.token ?? state.highest?.firstToken ?? .lowest
            try UsageRecord.add([call.usage], at: state.address, token, &tx)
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
            try UsageRecord.add(usage, at: state.address, claim.firstToken, isDirect: true, &tx)
            let isFirst = state.beginsUsage
            try Spending.count(usage, by: claim.agent, in: state.listedWorkflow, isFirst: isFirst, &tx)
        } catch {
            tx.report(error, while: "counting the model calls of task \(state.id.shown)")
        }
    }

    /// The starters who pay for a model call that an attempt makes now.
    static func payingStarters(
        of attempt: TaskAttempt, at state: TaskState, _ registry: inout TaskRegistry, _ tx: borrowing Transaction
    )
        throws(NodeError) -> Payers
    {
        guard Starters.pay(for: attempt, in: state.record, atMs: tx.nowMs) else { return Payers() }
        var payers = state.starters.direct
        for delegation in state.starters.delegations.reversed() {
            guard delegation.covers(attempt.agent, try registry.find(delegation.task, tx), atMs: tx.nowMs) else {
                break
            }
            payers = delegation.payers + payers
        }
        return payers
    }
}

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

/// The `data` of an event on `Spending.topic`.
struct CountedCall: JSONView {
    let agent: Name?, task: Name?, usage: Usage
    var isEstimated = false
    var payers = Payers()

    static let fields: [JSONField<Self>] = [
        .computed("agent_id", \.agent, .optional(.name)), .computed("task_id", \.task, .optional(.name)),
        .inline(computed: \.usage), .computed("estimated", \.isEstimated, .bool).omitting(json: "false"),
        .computed("payers", \.payers, .record).omitting(json: "[]"),
    ]
}

struct CallReport: JSONRecord {
    var id: UUID?, agent: Name?, task: Name?
    var call = ReportedCall()

    static let fields: [JSONField<Self>] = [
        .field("id", \.id, .optional(.uuid)), .field("agent_id", \.agent, .optional(.name)),
        .field("task_id", \.task, .optional(.name)), .inline(\.call),
    ]
}
