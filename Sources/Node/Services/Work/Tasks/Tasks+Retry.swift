import Accounts
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Continues failed tasks (`TaskRetry`).
extension Tasks {
    private struct RetryRequest: JSONRecord {
        var target = Target(), accepts = false, isForced = false

        static let fields: [JSONField<Self>] = [
            .inline(\.target),
            .field("accept", \.accepts, .bool, "After a mismatch, keeps the recorded outcomes. Needs `manage task`."),
            .field("force", \.isForced, .bool, "Retries it although it has run cleanup. Needs `manage task`."),
        ]
    }

    static let retryRoute = Route<Self>(
        .post, "/api/tasks/{id}/retry", "Retry a failed task",
        about:
            "It keeps its id and its recorded operations, and gets a new set of attempts. Only its poster may retry it.",
        tag: tag, needs: [.start(), .use(.task)],
        statuses: [
            200: "The task.", 404: "Unknown task.",
            409: "The task has not failed, is past its deadline or is a step, or it or a child has run cleanup.",
        ], audit: .byHandler(["mismatch.accepted", "retry.forced"]),
        // As in `Coordination.once`, the request is sent again while the coordinator fetches credits for the reward.
        coordinated: Coordination { (tasks: inout Self, request: RetryRequest, tx) in
            try tasks.boundCoordinator(
                of: request.target.task, needing: [.start, .use], attaching: [Coordinator.requestAge(tx)], tx)
        } confirm: { _, _, _, _ in
            .restart
        }
    ) { (tasks: inout Self, request: RetryRequest, tx) -> Response<TaskView> in
        try .spending(&tasks, &tx) { try $0.retry(request, &$1) }
    }

    private mutating func retry(_ request: RetryRequest, _ tx: inout Transaction) throws(NodeError) -> Spent<TaskView> {
        let (task, accepts) = (request.target.task, request.accepts)
        var decider = Self.decider(of: try state(of: task, tx), decides: true, &tx)
        let (state, terms) = (decider.state, decider.state.terms)
        if let offer = state.offer {
            throw .conflict("task \(task.shown) is a step; retry its execution \(offer.execution.shown) instead")
        }
        try Self.checkIsPoster(tx.caller.participant, of: terms, to: "retry")
        if request.isForced { try tx.check(.manage, .task, task) }
        // A repeated request.
        if state.record.round > 0, !state.record.hasFailed { return .done(.ok(view(of: state, tx))) }
        let order = RetryOrder(for: .task(task), round: state.record.round + 1, isForced: request.isForced, &tx)
        try Self.checkIsRetryable(state, order, tx)
        if accepts { try Self.checkMayAcceptMismatch(of: state, tx) }
        // A request at a coordinator cannot wait for a child.
        if let child = try workflows.checkDescendants(from: .init(posted: state), order, tx) {
            throw Workflows.stopping(child)
        }
        try decider.checkMajority()
        let (document, owner) = (state.address.document, Owner(tx.documents.owner(of: state.address.document)))
        try tx.checkCapacity(forDetailsOf: owner)
        try tx.checkMemory()
        guard let reward = try Self.reserveReward(for: terms, &tx) else {
            return try Accounts.lacking(terms.reward, of: terms.createdBy, tx)
        }
        if !reward.isEmpty { try tx.put(document, reward, for: owner) }
        let input = order.forced.map { TaskDecider.Input.forceRetry($0) } ?? .retry
        let stamp = try beginRound(with: input, &decider, accepts: accepts, &tx)
        if request.isForced { tx.audit("retry.forced", ["task_id": .name(task)] as JSONValue) }
        if accepts { tx.audit("mismatch.accepted", ["task_id": .name(task)] as JSONValue) }
        if let key = terms.concurrencyKey {
            try Permits.request(key: key, for: .task(task), in: document, isStrict: terms.strict, &tx)
        }
        return .done(.ok(view(of: decider.state, tx), stamp: stamp))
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
        guard try !holdsReward(state.id, tx) else {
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
    mutating func followRetry(_ decider: inout TaskDecider, _ tx: inout Transaction) throws(NodeError) {
        guard decider.state.awaitsRetry else { return }
        if decider.state.terms.strict, decider.state.claimed?.holds(at: tx.nowMs) == true { return }
        try beginRound(&decider, &tx)
    }

    /// Reopens a task that has missed its cleanup. A posted one waits for its concurrency key again.
    mutating func reopenForCleanup(_ decider: inout TaskDecider, _ tx: inout Transaction) throws(NodeError) {
        guard decider.state.missedCancellation != nil else { return }
        if decider.state.status == .failed {
            // The function meets the cancellation in place of its failure.
            try beginRound(with: .reopenForCleanup, &decider, &tx)
        } else {
            try apply(.reopenForCleanup, to: &decider, &tx)
        }
        let (terms, document) = (decider.state.terms, decider.state.address.document)
        guard let key = terms.concurrencyKey else { return }
        try Permits.request(key: key, for: .task(terms.id), in: document, isStrict: terms.strict, &tx)
    }

    /// Reopens a task and resets its failed operations, at its coordinator.
    @discardableResult
    private mutating func beginRound(
        with input: TaskDecider.Input = .retry, _ decider: inout TaskDecider, accepts: Bool = false,
        _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp? {
        let failed = decider.state.record
        let resets = failed.operationsToRetry.map(\.entry.gap)
        let entries = accepts ? resets + [JournalEntry.acceptance] : resets
        return try tx.atomically { tx in
            let stamp = try apply(input, to: &decider, &tx)
            let commits = failed.line.commits(
                adding: entries, token: decider.state.highest?.token ?? .lowest, isStrict: decider.state.terms.strict,
                atMs: tx.nowMs)
            for (commit, value) in commits {
                try Self.write([.set(field: commit.field, value: value)], in: decider.state, &tx)
            }
            decider.state = try state(of: decider.id, tx)
            return stamp
        }
    }
}
