import Accounts
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Runs a failed task again, in a new round.
enum TaskRetries {
    struct RetryRequest: JSONRecord {
        var target = TaskTarget(), accepts = false, isForced = false

        static let fields: [JSONField<Self>] = [
            .inline(\.target),
            .field("accept", \.accepts, .bool, "After a mismatch, keeps the recorded outcomes. Needs `manage task`."),
            .field("force", \.isForced, .bool, "Retries it although it has run cleanup. Needs `manage task`."),
        ]
    }

    static func retry(_ request: RetryRequest, _ registry: inout TaskRegistry, _ tx: inout Transaction)
        throws(NodeError) -> Spent<TaskView>
    {
        let (task, accepts) = (request.target.task, request.accepts)
        var decider = TaskRegistry.decider(of: try registry.state(of: task, tx), decides: true, &tx)
        let (state, terms) = (decider.state, decider.state.terms)
        if let execution = state.shownExecution {
            throw .conflict("task \(task.shown) is a step; retry its execution \(execution.shown) instead")
        }
        try Self.checkIsPoster(tx.caller.participant, of: terms, to: "retry")
        if request.isForced { try tx.check(.manage, .task, task) }
        // A repeated request.
        if state.record.round > 0, !state.record.hasFailed { return .done(.ok(registry.view(of: state, tx))) }
        let order = RetryOrder(for: .task(task), round: state.record.round + 1, isForced: request.isForced, &tx)
        try Self.checkIsRetryable(state, order, tx)
        if accepts { try Self.checkMayAcceptMismatch(of: state, tx) }
        // A request at a coordinator cannot wait for a child.
        if let child = try RetryCommand.checkDescendants(
            from: .init(posted: state), order, &registry.workflows.executions, tx)
        {
            throw RetryCommand.stopping(child)
        }
        try decider.checkMajority()
        let (document, owner) = (state.address.document, Owner(tx.documents.owner(of: state.address.document)))
        try tx.checkCapacity(forDetailsOf: owner)
        try tx.checkMemory()
        guard let reward = try Market.reserveReward(for: terms, &tx) else {
            return try Accounts.lacking(terms.reward, of: terms.createdBy, tx)
        }
        if !reward.isEmpty { try tx.put(document, reward, for: owner) }
        let input = order.forced.map { TaskDecider.Input.forceRetry($0) } ?? .retry
        let stamp = try beginRound(with: input, &decider, accepts: accepts, &registry, &tx)
        if request.isForced { tx.audit("retry.forced", ["task_id": .name(task)] as JSONValue) }
        if accepts { tx.audit("mismatch.accepted", ["task_id": .name(task)] as JSONValue) }
        if let key = terms.concurrencyKey {
            try Permits.request(key: key, for: .task(task), in: document, isStrict: terms.strict, &tx)
        }
        return .done(.ok(registry.view(of: decider.state, tx), stamp: stamp))
    }

    private static func checkIsRetryable(_ state: TaskState, _ order: RetryOrder, _ tx: borrowing Transaction)
        throws(NodeError)
    {
        let task = "task \(state.id.shown)"
        guard state.status == .failed || state.status == .expired else {
            throw .conflict("\(task) is \(state.status.rawValue); only a failed task can be retried")
        }
        guard state.status == .failed, state.terms.deadlineMs ?? .max > tx.nowMs else {
            throw .conflict("the deadline of \(task) has passed; post another task")
        }
        guard order.forced != nil || !state.record.hasCleanedUp else {
            throw order.refusal(afterCleanup: "\(task) has run its cleanup, which may have undone its recorded steps")
        }
        guard try !Market.holdsReward(state.id, tx) else {
            throw .unavailable("the reward of \(task) is not refunded yet; retry when all members are reachable")
        }
        // The workers act for the poster, whose rights may have changed.
        for agent in state.terms.reservedFor { try tx.checkIsNotDenied(.write, .agent, agent) }
    }

    /// Being the poster is not enough, because accepting could apply a recorded approval to other arguments.
    private static func checkMayAcceptMismatch(of state: TaskState, _ tx: borrowing Transaction) throws(NodeError) {
        try tx.check(.manage, .task, state.id)
        guard state.record.failure?.failure.code == .mismatch else {
            throw .conflict("task \(state.id.shown) has not failed with a mismatch; retry it without accept")
        }
    }

    /// Begins the new round of a step whose execution was retried. A strict claim first keeps its lease, because its
    /// agent may be cut off and still work.
    static func followRetry(_ decider: inout TaskDecider, _ registry: inout TaskRegistry, _ tx: inout Transaction)
        throws(NodeError)
    {
        guard decider.state.awaitsRetry else { return }
        if decider.state.terms.strict, decider.state.claimed?.holds(at: tx.nowMs) == true { return }
        try beginRound(&decider, &registry, &tx)
    }

    /// Reopens a task that has missed its cleanup. A posted one waits for its concurrency key again.
    static func reopenForCleanup(_ decider: inout TaskDecider, _ registry: inout TaskRegistry, _ tx: inout Transaction)
        throws(NodeError)
    {
        guard decider.state.missedCancellation != nil else { return }
        if decider.state.status == .failed {
            // The function meets the cancellation in place of its failure.
            try beginRound(with: .reopenForCleanup, &decider, &registry, &tx)
        } else {
            try registry.apply(.reopenForCleanup, to: &decider, &tx)
        }
        let (terms, document) = (decider.state.terms, decider.state.address.document)
        guard let key = terms.concurrencyKey else { return }
        try Permits.request(key: key, for: .task(terms.id), in: document, isStrict: terms.strict, &tx)
    }

    /// Reopens a task and resets its failed operations, at its coordinator.
    @discardableResult
    private static func beginRound(
        with input: TaskDecider.Input = .retry, _ decider: inout TaskDecider, accepts: Bool = false,
        _ registry: inout TaskRegistry, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp? {
        let failed = decider.state.record
        let resets = failed.operationsToRetry.map(\.entry.gap)
        let entries = accepts ? resets + [JournalEntry.acceptance] : resets
        return try tx.atomically { tx in
            let stamp = try registry.apply(input, to: &decider, &tx)
            let commits = failed.line.commits(
                adding: entries, token: decider.state.highest?.token ?? .lowest, isStrict: decider.state.terms.strict,
                atMs: tx.nowMs)
            for (commit, value) in commits {
                try TaskRegistry.write([.set(field: commit.field, value: value)], in: decider.state, &tx)
            }
            decider.state = try registry.state(of: decider.id, tx)
            return stamp
        }
    }

    /// `agent` is nil for an operator.
    static func checkIsPoster(_ agent: Name?, of terms: TaskTerms, to verb: String) throws(NodeError) {
        guard let agent, agent != terms.createdBy else { return }
        throw .forbidden(
            "\(agent.shown) may not \(verb) task \(terms.id.shown); only its poster, \(terms.createdBy.shown), may")
    }
}
