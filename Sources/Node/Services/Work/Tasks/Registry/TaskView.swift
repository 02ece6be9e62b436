import CRDT
import Engine
import JSON
import ServiceKit
import Spending

/// A task as clients see it.
struct TaskView: JSONView {
    private let state: TaskState
    /// The terms, with the agent that does the task as `assigned_to`.
    private var terms: TaskTerms
    private let attempt: Int, output: TaskOutput
    private let token: FencingToken?, leaseMs: UInt64?, retryMs: UInt64?
    private let reason: String?, failure: WorkFailure?, cleanup: Cleanup?
    private let decidedBy: String
    private let question: (step: Name, input: JSONValue?, digest: String)?
    var waitingFor: String?
    private var keyHolder: Name?
    private let attempts: [Attempt], bids: [ShownBid]
    private var status: TaskState.Status
    private var detailsError: String?
    private var totals = WorkTotals()

    private struct Attempt: JSONView {
        let attempt: TaskAttempt, cost: Double?

        static let schemaName: String? = "TaskAttempt"
        static let fields: [JSONField<Self>] = [
            .computed(
                "attempt", \.attempt.number, .integer,
                "An attempt whose agent was lost is repeated with the same number."),
            .computed("agent_id", \.attempt.agent, .anyName), .computed("started_at", \.attempt.startedMs, .time),
            .computed("ended_at", \.attempt.endedMs, .optional(.time)),
            .computed("error", \.attempt.error, .optional(.text)),
            .computed(
                "token_usage", { $0.attempt.usage.isEmpty ? nil : TokenCounts($0.attempt.usage) }, .optional(.record)
            )
            .omittingNull,
            .computed("cost", \.cost, .optional(.number), "In dollars, for the models that have a price.").omittingNull,
            .computed("model_calls", \.attempt.usage, .list(of: .record)).omitting(json: "[]"),
        ]
    }

    private struct ShownBid: JSONView {
        let bid: Bid

        static let fields: [JSONField<Self>] = [
            .computed("agent_id", \.bid.agent, .anyName), .computed("price", \.bid.price, .count),
            .computed("note", \.bid.note, .optional(.text)),
        ]
    }

    static let schemaName: String? = "Task"
    static let fields: [JSONField<Self>] = [
        .inline(computed: \.terms), .computed("status", \.status, .choice),
        .computed("created_at", \.state.createdMs, .time), .incarnation { $0.state.incarnation },
        .computed("execution_id", \.state.shownExecution, .optional(.anyName), "For a step.").omittingNull,
        .computed("workflow", \.state.shownWorkflow, .optional(.anyName)).omittingNull,
        .computed("step", \.state.shownStep, .optional(.text)).omittingNull,
        .computed("attempts", \.attempts, .list(of: .record)), .inline(computed: \.totals),
        .computed("retries", \.state.record.round, .count, "How often it was retried on request.").omitting(json: "0"),
        .computed(
            "attempt", \.attempt, .integer, "The last attempt; 0 before the first."),
        .computed(
            "token", \.token, .optional(.record),
            "The fencing token of the claim, while it lasts."),
        .computed("lease_expires_at", \.leaseMs, .optional(.time)),
        .computed("retry_at", \.retryMs, .optional(.time)),
        .computed("reason", \.reason, .optional(.text), "The reason why the last attempt did not complete the task."),
        .computed("failure", \.failure, .optional(.record), "Why it has ended, is paused or will be retried.")
            .omittingNull,
        .computed(
            "waiting_for", \.waitingFor, .optional(.text),
            "Set if it is suspended, needs a gateway, or a concurrency key or a limit delays it."
        ).omittingNull,
        .computed("key_holder_id", \.keyHolder, .optional(.anyName), "The work that holds the key for which it waits.")
            .omittingNull,
        .computed("cleanup", \.cleanup, .optional(.record), "The cleanup after a cancellation or the deadline.")
            .omittingNull,
        .computed("result", \.output.value, .json),
        .computed("result_parts", \.output.parts, TaskPart.list).omitting(json: "[]"),
        .computed("result_metadata", \.output.metadata, .optional(.object)).omittingNull,
        .computed("checkpoint", \.state.record.checkpoint, .json).omittingNull,
        .computed("rating", \.state.record.rating?.rating, .optional(.integer(-1...1))),
        .computed(
            "poster_rating", \.state.record.posterRating?.rating, .optional(.integer(-1...1)),
            "The worker's rating of the poster."),
        .computed("paid", \.state.record.paid, .optional(.record), "The agent that got the reward."),
        .computed("bids", \.bids, .record),
        .computed("question", { $0.question?.input ?? .null }, .json, "The oldest pending question, or null."),
        .computed("question_step", { $0.question?.step }, .optional(.anyName), "The name of that question.")
            .omittingNull,
        .computed("question_digest", { $0.question?.digest }, .optional(.text), "Send it with the answer.")
            .omittingNull,
        .computed("updated_at", { max($0.state.record.updatedMs, $0.state.createdMs) }, .time),
        .computed("decided_by", \.decidedBy, .text, "The name of the task's coordinator."),
        .computed(
            "details_error", \.detailsError, .optional(.text),
            "In a list: why the details of a finished task cannot be read. Its input, attempts and result are missing."
        ).omittingNull,
    ]

    /// Shows the summary of a task whose details cannot be read.
    init(_ task: Name, _ entry: TaskIndex.Entry, withoutDetails error: NodeError, _ tx: borrowing Transaction) {
        let summary = entry.summary
        var terms = TaskTerms()
        (terms.id, terms.createdBy, terms.description) = (task, summary.createdBy, "(details unavailable)")
        (terms.skills, terms.input.conversation) = (summary.skills, summary.conversation)
        terms.reservedFor = summary.agent.isEmpty ? summary.reservedFor : [summary.agent]
        self.init(TaskState(terms, created: entry.created, atMs: tx.wallMs(of: entry.created)), tx)
        (status, waitingFor, detailsError) = (summary.status, nil, error.message)
    }

    /// Only reads have totals, because a worker's reports would get slower with each of its calls.
    func withTotals(_ executions: ExecutionIndex, _ tx: borrowing Transaction) -> TaskView {
        var view = self
        view.totals = WorkTotals(usage: state.record.modelCalls.total, warnings: state.warnings)
        view.totals.add(executions.totals(of: executions.family(ofCallsOf: state.id), tx.meter))
        return view
    }

    init(_ state: TaskState, input: TaskInput? = nil, _ tx: borrowing Transaction) {
        (self.state, terms, status) = (state, state.terms, state.status)
        let (claimed, result) = (state.active, state.result)
        (attempt, output) = (result?.attempt ?? state.attempts, result?.output ?? TaskOutput())
        (token, leaseMs) = (claimed?.proposal == .claim ? nil : claimed?.token, claimed?.lease.untilMs)
        let ending = state.isActive || state.record.isCompleted ? nil : state.highest
        retryMs = ending?.state == .waiting ? ending?.lease.untilMs : nil
        reason = status == .cancelled && !state.record.hasFailed ? "its execution no longer needs it" : ending?.reason
        (failure, cleanup) = (state.failure, state.cleanup)
        question = state.pendingQuestions(at: tx.nowMs).first.map {
            ($0.entry.name, $0.entry.input, AskedQuestion($0).digest)
        }
        decidedBy = tx.cluster.name(of: tx.coordinator(of: state.address.document))
        waitingFor =
            status == .open && state.isSuspended
            ? state.record.waitsDescription : Permits.reason(toWaitForPermit: state, tx)
        if status == .open, state.hasOwnDocument ? RestorePause(tx).holds(state.created.time) : state.isPausedByRestore
        {
            waitingFor = RestorePause.reason
        }
        keyHolder = status == .open ? Permits.holder(ofKeyAwaitedBy: state.keyedWork, tx) : nil
        if let agent = state.agent { terms.reservedFor = [agent] }
        if let input { terms.input = input }

        bids = state.bids.map { ShownBid(bid: $0) }
        attempts = state.record.attempts.map { attempt in
            var attempt = attempt
            if attempt.endedMs == nil, !state.isClaimed {
                (attempt.endedMs, attempt.error) = (state.record.updatedMs, "its execution no longer needs it")
            }
            let costs = attempt.usage.compactMap(\.cost)
            return Attempt(attempt: attempt, cost: costs.isEmpty ? nil : costs.reduce(0, +))
        }
        let values = [
            result?.output.value, question?.input, terms.input.value, terms.input.metadata, state.record.checkpoint,
        ]
        let parts = terms.input.parts + output.parts
        let listed =
            terms.skills.count + terms.reservedFor.count + 4 * state.bids.count
            + attempts.reduce(0) { $0 + 8 + 8 * $1.attempt.usage.count }
        tx.meter.charge(
            steps: values.reduce(26 + listed) { $0 + ($1?.valueCount ?? 0) } + parts.reduce(0) { $0 + $1.valueCount },
            bytes: terms.description.utf8.count)
    }
}

/// The first fields in the `data` of an event on `TaskEvent.topic`.
struct EventSubject: JSONView {
    let task: Name, incarnation: WorkIncarnation?, createdBy: Name

    static let fields: [JSONField<Self>] = [
        .computed("task_id", \.task, .anyName), .incarnation { $0.incarnation },
        .computed("created_by", \.createdBy, .anyName),
    ]

    init(_ state: TaskState) { (task, incarnation, createdBy) = (state.id, state.incarnation, state.poster) }
}
