import Engine
import JSON
import Kit

/// A task as clients see it.
package struct TaskView: JSONView {
    private let state: TaskState
    /// The terms, with the agent that does the task as `assigned_to`.
    private var terms: TaskTerms
    private let claimed: TaskClaim?, result: TaskResult?
    /// The decision that counts, unless the task is claimed or completed.
    private let ending: TaskClaim?
    private let decidedBy: String

    private struct ShownBid: JSONView {
        let bid: Bid

        static let fields: [JSONField<Self>] = [
            .computed("agent_id", \.bid.agent, .anyName), .computed("price", \.bid.price, .count),
            .computed("note", \.bid.note, .optional(.text)),
        ]
    }

    package static let schemaName: String? = "Task"
    package static let fields: [JSONField<Self>] = [
        .inline(computed: \.terms), .computed("status", \.state.status, .choice),
        .computed("created_at", \.state.createdMs, .time),
        .computed(
            "attempt", { $0.result?.attempt ?? $0.state.attempts }, .integer, "The last attempt; 0 before the first."),
        .computed(
            "token", { $0.claimed?.proposal == .claim ? nil : $0.claimed?.token }, .optional(.record),
            "The fencing token of the claim, while it lasts."),
        .computed("lease_expires_at", \.claimed?.lease.untilMs, .optional(.time)),
        .computed("retry_at", { $0.ending?.state == .waiting ? $0.ending?.lease.untilMs : nil }, .optional(.time)),
        .computed("reason", \.ending?.reason, .optional(.text), "Why it is not done, if it was tried."),
        .computed("result", { $0.result?.result ?? .null }, .json),
        .computed("rating", \.state.rating?.rating, .optional(.integer(-1...1))),
        .computed(
            "poster_rating", \.state.posterRating?.rating, .optional(.integer(-1...1)),
            "The worker's rating of the poster."),
        .computed("paid", \.state.paid, .optional(.record), "The agent that got the reward."),
        .computed("bids", { $0.state.bids.map(ShownBid.init) }, .record),
        .computed("question", { $0.state.question ?? .null }, .json, "The question that its agent waits on, or null."),
        .computed("updated_at", \.state.updatedMs, .time),
        .computed("decided_by", \.decidedBy, .text, "The name of the task's coordinator."),
    ]

    init(_ state: TaskState, _ tx: borrowing Transaction) {
        (self.state, terms, claimed, result) = (state, state.terms, state.claimed, state.result)
        ending = state.claimed == nil && state.result == nil ? state.highest : nil
        decidedBy = tx.cluster.name(of: Tasks.decidingNode(of: state.terms.id, tx))
        if let agent = state.agent { terms.reservedFor = [agent] }
        let values = [result?.result, state.question, terms.input, terms.metadata].compactMap { $0 }
        let listed = terms.skills.count + terms.reservedFor.count + 4 * state.bids.count
        tx.meter.charge(steps: values.reduce(26 + listed) { $0 + $1.valueCount }, bytes: terms.description.utf8.count)
    }
}

extension Tasks {
    /// A page of the events of one task.
    struct TaskEvents: JSONView {
        let task: TaskView, events: [[UInt8]], cursor: String, hasMore: Bool

        static let fields: [JSONField<Self>] = [
            .computed("task", \.task, .record), .computed("events", { $0.events.map(Encoded<BusEvent>.init) }, .record),
            .computed("cursor", \.cursor, .text),
            .computed("more", \.hasMore, .bool, "Whether more events already follow the cursor."),
        ]
    }

    /// The `data` of an event on `Tasks.topic`.
    struct EventData<Details: JSONView>: JSONView {
        let terms: TaskTerms, details: Details

        static var fields: [JSONField<Self>] {
            [
                .computed("task_id", { $0.terms.id }, .anyName),
                .computed("created_by", { $0.terms.createdBy }, .anyName),
                .inline(computed: { $0.details }),
            ]
        }
    }

    /// The details of `TaskPosted`.
    struct Posted: JSONView {
        let terms: TaskTerms

        static let fields: [JSONField<Self>] = [
            .computed("description", \.terms.description, .text), .computed("skills_required", \.terms.skills, .record),
            .computed("assigned_to", \.terms.reservedFor, .record).omitting(json: "[]"),
            .computed("deadline_at", \.terms.deadlineMs, .optional(.time)).omittingNull,
            .computed("reward", \.terms.reward, .count).omitting(json: "0"),
        ]
    }

    struct ReputationView: JSONView {
        private let agent: Name, reputation: Reputation, reasons: [Reputation.Reason]

        private static let merits: [(name: String, merit: Merit)] = [
            ("completed", .completed), ("failed", .failed), ("rated_up", .up), ("rated_down", .down), ("fair", .fair),
            ("unfair", .unfair), ("turns_yielded", .yielded), ("turns_overrun", .overran),
            ("removed_from_chats", .removed),
        ]
        static let schemaName: String? = "Reputation"
        static let fields: [JSONField<Self>] =
            [
                .computed("agent_id", \.agent, .anyName),
                .computed("score", \.reputation.score, .integer, "The good marks minus the bad ones."),
                .computed("reasons", \.reasons, .record, "The last ones, the newest first."),
            ] + merits.map { name, merit in .computed(name, { $0.reputation[merit] }, .count) }

        init(of agent: Name, _ tx: borrowing Transaction) throws(NodeError) {
            try tx.agents.check(agent)
            let (caller, all) = (tx.caller, try Reputation.reasons(of: agent, tx))
            (self.agent, reputation) = (agent, Reputation(of: agent, tx))
            reasons = all.filter { caller.may(.read, $0.merit.kind, $0.about) }
        }
    }
}
