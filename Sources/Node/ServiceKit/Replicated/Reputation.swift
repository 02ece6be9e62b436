import CRDT
import Engine
import Gossip
import JSON

extension DocumentKind {
    /// Each agent's `Reputation`, by agent id.
    package static let reputation = DocumentKind(rawValue: "reputation")
}

/// An event that affects an agent's reputation.
package enum Merit: String, CaseIterable, Sendable {
    /// The agent completed or failed a task.
    case completed, failed
    /// The task's poster rated the agent's work as good or bad.
    case up, down
    /// The worker on a task that this agent posted rated it as a good or bad employer.
    case fair, unfair
    /// In a chat, the agent yielded its turn in time, or held it until it was revoked.
    case yielded, overran
    /// The agent was removed from a chat.
    case removed

    /// The kind of resource, task or chat, in which this merit is earned.
    package var kind: Grant.Kind {
        switch self {
        case .completed, .failed, .up, .down, .fair, .unfair: .task
        case .yielded, .overran, .removed: .chat
        }
    }

    fileprivate var isGood: Bool {
        switch self {
        case .completed, .up, .fair, .yielded: true
        case .failed, .down, .unfair, .overran, .removed: false
        }
    }
}

/// An agent's reputation: grow-only counters with a slot for each log, and the latest reasons.
///
/// | field of `reputation/<agent>` | value |
/// |---|---|
/// | `<merit>/<node>/<log>` | the count, as decimal digits; `Subtotals` replace old ones |
/// | `reason/<node>/<number>` | a `Reason`: one of the last 20 that the node has counted |
///
/// A log writes only its own slots, and only higher numbers. So the last write to a slot is its highest, and the slots
/// are those of a `PNCounter`.
package struct Reputation: Equatable, Sendable {
    private static let reasons = Table(.reputation, "reason", Reason.jsonType)
    private static let maximumReasons = 20

    private var counts: [Merit: GCounter] = [:]
    private var total = PNCounter()

    init(_ fields: [DocumentMap.Field]) {
        for field in Subtotals.counted(fields) {
            let parts = field.name.split(separator: "/")
            guard parts.count >= 2, let node = ReplicaID(text: String(parts[1])),
                let merit = Merit(rawValue: String(parts[0])), let count = Self.count(field.value)
            else { continue }
            counts[merit, default: GCounter()].add(UInt64(count), by: node)
            total.add(merit.isGood ? count : -count, by: node)
        }
    }

    /// The number of positive merits minus the number of negative ones.
    package var score: Int64 { total.value }
    package subscript(merit: Merit) -> UInt64 { counts[merit]?.value ?? 0 }

    /// The smoothed share of positive merits in tasks, from 0 to 1. It is 0.5 for an agent without any. Merits in chats do
    /// not count, because an agent can earn any number of them in a chat of its own.
    package var qualityInTasks: Double {
        func sum(_ isGood: Bool) -> Double {
            Double(Merit.allCases.filter { $0.kind == .task && $0.isGood == isGood }.reduce(0) { $0 + self[$1] })
        }
        return (sum(true) + 1) / (sum(true) + sum(false) + 2)
    }

    /// Parses the value of a counter field, which is decimal digits; nil if it is malformed or out of range.
    private static func count(_ value: [UInt8]) -> Int64? {
        Int64(String(decoding: value, as: UTF8.self)).flatMap { (0..<Int64.max / 16 ~= $0) ? $0 : nil }
    }

    /// The changes that record one merit: they increment the counter field of this node's log, and store the reason in
    /// a ring of `maximumReasons` fields that belongs to this node.
    fileprivate static func changes(
        _ merit: Merit, _ reason: Reason, of document: String, _ tx: borrowing Transaction
    ) throws(NodeError) -> [DocumentMap.Change] {
        func sum(_ fields: [DocumentMap.Field]) -> Int64 { fields.reduce(0) { $0 &+ (count($1.value) ?? 0) } }
        let node = tx.cluster.me
        let slot = "\(merit.rawValue)/\(node)/\(tx.cluster.myLog)"
        let before = tx.documents.value(of: slot, in: document).flatMap { count($0) } ?? 0
        let own = Merit.allCases.flatMap { tx.documents.fields(of: document, prefix: "\($0.rawValue)/\(node)") }
        let number = sum(Subtotals.counted(own)) % Int64(maximumReasons)
        let subtotals = Subtotals(merit.rawValue, in: document, keptDays: 7, tx)
        let replacing = try subtotals.changes(keeping: slot) { Array("\(sum($0))".utf8) }
        return replacing + [
            .set(field: slot, value: Array("\(before + 1)".utf8)),
            reasons["\(node)/\(number)"].set(reason),
        ]
    }
}

extension Reputation {
    package init(of agent: Name, _ tx: borrowing Transaction) {
        self.init(tx.documents.fields(of: DocumentKind.reputation.name(agent)))
    }

    /// The latest events that affected an agent's reputation, newest first.
    package static func reasons(of agent: Name, _ tx: borrowing Transaction) throws(NodeError) -> [Reason] {
        try reasons.entries(of: agent, tx).map(\.value).sorted {
            $0.atMs == $1.atMs ? $1.encoded().lexicographicallyPrecedes($0.encoded()) : $0.atMs > $1.atMs
        }
    }

    /// Records a merit for an agent. `about` is the task or chat, and `by` the reporting agent.
    package static func count(
        _ merit: Merit, of agent: Name, about: Name, by: Name? = nil, note: String? = nil, _ tx: inout Transaction
    ) throws(NodeError) {
        let document = DocumentKind.reputation.name(agent)
        var reason = Reason()
        (reason.merit, reason.about, reason.by, reason.note, reason.atMs) = (merit, about, by, note, tx.nowMs)
        try tx.putOrCreate(document, changes(merit, reason, of: document, tx))
    }

    /// One event that affected a reputation.
    package struct Reason: JSONRecord, Equatable {
        package var merit = Merit.completed
        package var about: Name = ""
        var by: Name?
        var note: String?
        package var atMs: UInt64 = 0

        package static let schemaName: String? = "ReputationReason"
        package static let fields: [JSONField<Self>] = [
            .required("merit", \.merit, .choice), .required("about", \.about, .anyName, "The task or the chat."),
            .field("by", \.by, .optional(.anyName)).omittingNull, .field("note", \.note, .optional(.text)).omittingNull,
            .required("created_at", \.atMs, .time),
        ]

        package init() {}
    }
}
