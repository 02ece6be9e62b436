import CRDT
import Engine
import JSON
import Kit

extension DocumentKind {
    /// What an agent attends to, by agent id.
    static let attention = DocumentKind(rawValue: "attention")
}

/// What one agent attends to: the document `attention/<agent>`, read. Its field `focus` is the id of a dialogue as JSON
/// text, each `dialogue/<id>` a JSON object.
struct AttentionQueue {
    /// The most dialogues of one agent.
    static let maximum = 1_000

    struct Dialogue: Equatable {
        let id: String
        /// 0 to 10.
        var importance = 5.0
        /// Milliseconds since the Unix epoch.
        var deadlineMs: UInt64?
        /// How close its partners are to the agent, 0 to 1.
        var relation = 0.5
        /// When the agent last attended to it, in milliseconds since the Unix epoch.
        var lastMs: UInt64 = 0
        /// Whatever the agent needs to go on with it.
        var state = JSONValue.null

        init(_ id: String) { self.id = id }

        /// Reads a field's value. Members that are missing or odd have their defaults.
        init(_ id: String, _ value: JSONValue) {
            self.id = id
            func number(_ name: String) -> Double? { value[name]?.double }
            importance = min(max(number("importance") ?? 5, 0), 10)
            deadlineMs = number("deadline").flatMap { UInt64(exactly: $0) }
            relation = min(max(number("relation") ?? 0.5, 0), 1)
            lastMs = number("last_interaction").flatMap { UInt64(exactly: $0) } ?? 0
            state = value["state"] ?? .null
        }

        /// The change that writes the dialogue.
        var change: DocumentMap.Change {
            var members: [(key: String, value: JSONValue)] = [
                ("importance", .number("\(importance)")), ("relation", .number("\(relation)")),
                ("last_interaction", .number(Int(lastMs))),
            ]
            if let deadlineMs { members.append(("deadline", .number(Int(deadlineMs)))) }
            if state != .null { members.append(("state", state)) }
            return .set(field: AttentionQueue.dialoguePrefix + id, value: JSONValue.object(members).encoded())
        }

        /// How urgent it is to attend to it, 0 to 10: 4 for importance, 3 for the deadline, which counts from a day
        /// before it on, 2 for the relation, 1 for waiting an hour.
        func priority(at nowMs: UInt64) -> Double {
            let urgency =
                deadlineMs.map { deadline -> Double in
                    guard deadline > nowMs else { return 1 }
                    return max(0, 1 - Double(deadline - nowMs) / Self.horizonMs)
                } ?? 0
            let age = nowMs > lastMs ? min(1, Double(nowMs - lastMs) / Self.patienceMs) : 0
            return 10 * (0.4 * importance / 10 + 0.3 * urgency + 0.2 * relation + 0.1 * age)
        }

        /// A deadline begins to count a day before.
        private static let horizonMs: Double = 86_400_000
        /// Waiting longer than an hour counts no more.
        private static let patienceMs: Double = 3_600_000
    }

    /// By the bytes of their ids.
    private(set) var dialogues: [Dialogue] = []
    /// The dialogue that the agent attends to now; nil if there is none.
    private(set) var focus: Dialogue?
    /// When something of it was last written, in milliseconds since the Unix epoch; nil if never.
    private(set) var updatedMs: UInt64?

    static let focusField = "focus"
    static let dialoguePrefix = "dialogue/"

    init(of agent: String, _ tx: borrowing Transaction) {
        for field in tx.documents.fields(of: DocumentKind.attention.name(agent)) {
            updatedMs = max(updatedMs ?? 0, field.wallMs)
            guard field.name.utf8.starts(with: Self.dialoguePrefix.utf8), let value = try? JSONValue(field.value) else {
                continue
            }
            dialogues.append(Dialogue(field.name.dropping(bytes: Self.dialoguePrefix.utf8.count), value))
        }
        focus = Self.focus(of: agent, tx).flatMap { self[$0] }
    }

    /// The id of the dialogue that an agent attends to; nil for none.
    static func focus(of agent: String, _ tx: borrowing Transaction) -> String? {
        let name = DocumentKind.attention.name(agent)
        // One side of a partition may have dropped the dialogue that the other side turned to.
        guard let focus = tx.documents.value(of: focusField, in: name).flatMap({ $0.span.bytes.jsonText }),
            case let id = String(decoding: focus, as: UTF8.self),
            tx.documents.value(of: dialoguePrefix + id, in: name) != nil
        else { return nil }
        return id
    }

    subscript(id: String) -> Dialogue? { dialogues.first { $0.id.isSame(as: id) } }

    /// The dialogues with their priorities, the most urgent first: of those that tie the one that waits longest, then
    /// by id.
    func ordered(at nowMs: UInt64) -> [(dialogue: Dialogue, priority: Double)] {
        dialogues.map { ($0, $0.priority(at: nowMs)) }.enumerated()
            .sorted {
                (-$0.element.1, $0.element.0.lastMs, $0.offset) < (-$1.element.1, $1.element.0.lastMs, $1.offset)
            }
            .map(\.element)
    }
}
