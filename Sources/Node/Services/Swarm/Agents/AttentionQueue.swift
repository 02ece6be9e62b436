import CRDT
import Engine
import JSON
import ServiceKit

extension DocumentKind {
    /// An agent's attention queue, by agent id.
    static let attention = DocumentKind(rawValue: "attention")
}

/// The parsed document `attention/<agent>`. Its field `focus` is the id of a dialogue, and each `dialogue/<id>` is a
/// `Dialogue`.
struct AttentionQueue: Sendable {
    static let maximum = 1_000

    struct Dialogue: JSONRecord, Equatable {
        var id: Name = ""
        /// The importance that the agent assigned, from 0 to 10.
        var importance = 5.0
        /// The deadline, in milliseconds since the Unix epoch.
        var deadlineMs: UInt64?
        /// How close the agent's relationship with the other participants is, from 0 to 1.
        var relation = 0.5
        /// The time of the last interaction, in milliseconds since the Unix epoch.
        var lastMs: UInt64 = 0
        /// Opaque state that the agent needs to resume the dialogue.
        var state = JSONValue.null

        static let fields: [JSONField<Self>] = [
            .field("importance", \.importance, .number(0...10)), .field("relation", \.relation, .number(0...1)),
            .field("last_interaction", \.lastMs, .count),
            .field("deadline", \.deadlineMs, .optional(.count)).omittingNull,
            .field("state", \.state, .json).omittingNull,
        ]

        init() {}

        init(_ id: Name, lastMs: UInt64 = 0) { (self.id, self.lastMs) = (id, lastMs) }

        var change: DocumentMap.Change { AttentionQueue.table[id].set(self) }

        /// The dialogue's priority, 0 to 10: up to 4 points for importance, 3 for a deadline within the next day, 2 for
        /// the relation, and 1 for having waited an hour.
        func priority(at nowMs: UInt64) -> Double {
            let urgency: Double = deadlineMs.map { max(0, 1 - Double($0 - min($0, nowMs)) / Self.horizonMs) } ?? 0
            let age = nowMs > lastMs ? min(1, Double(nowMs - lastMs) / Self.timeoutMs) : 0
            return 10 * (0.4 * importance / 10 + 0.3 * urgency + 0.2 * relation + 0.1 * age)
        }

        /// A deadline starts to raise the priority one day ahead.
        private static let horizonMs: Double = 86_400_000
        /// Waiting raises the priority for at most one hour.
        private static let timeoutMs: Double = 3_600_000
    }

    /// Sorted bytewise by id.
    private(set) var dialogues: [Dialogue] = []
    /// The dialogue that the agent is currently working on.
    private(set) var focus: Dialogue?
    /// The time of the last write, in milliseconds since the Unix epoch; nil if there was none.
    private(set) var updatedMs: UInt64?

    static let focusField = Stored(.attention, "focus", .name)
    static let table = Table<Dialogue>(.attention, "dialogue", .record)

    init(of agent: Name, _ tx: borrowing Transaction) throws(NodeError) {
        let fields = tx.documents.fields(of: DocumentKind.attention.name(agent))
        updatedMs = fields.map(\.wallMs).max()
        for entry in try Self.table.entries(in: fields) {
            dialogues.append(entry.value)
            dialogues[dialogues.count - 1].id = entry.key
        }
        focus = try Self.focusField.value(in: fields).flatMap { self[$0] }
    }

    /// Returns the id of the dialogue that an agent is currently working on, without parsing the whole queue.
    static func focus(of agent: Name, _ tx: borrowing Transaction) -> Name? {
        do throws(NodeError) {
            // Ignore a focus on a dialogue that no longer exists. One side of a partition may have removed the dialogue
            // while the other side moved the focus to it.
            return try focusField.value(of: agent, tx).flatMap { has($0, agent, tx) ? $0 : nil }
        } catch {
            tx.report(error, while: "reading the focus of \(agent.shown)")
            return nil
        }
    }

    static func has(_ dialogue: Name, _ agent: Name, _ tx: borrowing Transaction) -> Bool {
        tx.documents.value(of: table[dialogue].name, in: DocumentKind.attention.name(agent)) != nil
    }

    subscript(id: Name) -> Dialogue? { dialogues.first { $0.id == id } }

    /// The dialogues, most urgent first. Ties are broken by longest wait, then by id.
    func ordered(at nowMs: UInt64) -> [Dialogue] {
        func rank(_ dialogue: Dialogue) -> (Double, UInt64) { (-dialogue.priority(at: nowMs), dialogue.lastMs) }
        // The sort is stable, and `dialogues` is sorted by id.
        return dialogues.sorted { rank($0) < rank($1) }
    }
}
