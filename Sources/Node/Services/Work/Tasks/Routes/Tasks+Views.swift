import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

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

    /// The `data` of `TaskPosted`.
    struct Posted: JSONView {
        private let subject: EventSubject, terms: TaskTerms

        static let fields: [JSONField<Self>] = [
            .inline(computed: \.subject),
            .computed("description", \.terms.description, .text), .computed("skills_required", \.terms.skills, .record),
            .computed("assigned_to", \.terms.reservedFor, .record).omitting(json: "[]"),
            .computed("deadline_at", \.terms.deadlineMs, .optional(.time)).omittingNull,
            .computed("reward", \.terms.reward, .count).omitting(json: "0"),
        ]

        init(_ state: TaskState) { (subject, terms) = (EventSubject(state), state.terms) }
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
                .computed(
                    "score", \.reputation.score, .integer, "The number of good ratings minus the number of bad ones."),
                .computed("reasons", \.reasons, .record, "The latest ratings, newest first."),
            ] + merits.map { name, merit in .computed(name, { $0.reputation[merit] }, .count) }

        init(of agent: Name, _ tx: borrowing Transaction) throws(NodeError) {
            try tx.agents.check(agent)
            let (caller, all) = (tx.caller, try Reputation.reasons(of: agent, tx))
            (self.agent, reputation) = (agent, Reputation(of: agent, tx))
            reasons = all.filter { caller.may($0.merit.kind == .task ? .use : .read, $0.merit.kind, $0.about) }
        }
    }
}
