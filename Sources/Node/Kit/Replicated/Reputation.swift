import CRDT
import Engine
import Gossip
import JSON

extension DocumentKind {
    /// How well an agent behaves, by agent id (`Reputation`).
    static let reputation = DocumentKind(rawValue: "reputation")
}

/// What counts for an agent's reputation.
package enum Merit: String, CaseIterable, Sendable {
    /// It did a task, or failed to.
    case completed, failed
    /// Whoever posted a task found the work good, or bad.
    case up, down
    /// Whoever did a task of this agent found it good to work for, or bad.
    case fair, unfair
    /// In a chat, it gave its turn back in time, or held it until it was taken away.
    case yielded, overran
    /// It was removed from a chat.
    case removed

    /// The kind of thing in which an agent earns it.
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

/// How well an agent behaves: counters that only grow, with a slot for each log, and the last reasons.
///
/// | field of `reputation/<agent>` | value |
/// |---|---|
/// | `<merit>/<log>` | how often, as decimal digits |
/// | `reason/<node>/<number>` | JSON `{merit, about, by, note, at}`: one of the last 20 that the node has counted |
///
/// A log writes only its own slots, and only higher numbers. So the last write to a slot is its highest, and the slots
/// are those of a `PNCounter`.
package struct Reputation: Equatable, Sendable {
    private static let reasonPrefix = "reason/"
    private static let maximumReasons = 20

    private var counts: [Merit: GCounter] = [:]
    /// Good less bad.
    private var total = PNCounter()
    /// The newest first.
    package private(set) var reasons: [JSONValue] = []

    init(_ fields: [DocumentMap.Field]) {
        for field in fields {
            let parts = field.name.split(separator: "/")
            guard parts.count >= 2, let node = ReplicaID(text: String(parts[1])) else { continue }
            if let merit = Merit(rawValue: String(parts[0])), let count = Self.count(field.value) {
                counts[merit, default: GCounter()].add(UInt64(count), by: node)
                total.add(merit.isGood ? count : -count, by: node)
            } else if field.name.hasPrefix(Self.reasonPrefix), let reason = try? JSONValue(field.value) {
                reasons.append(reason)
            }
        }
        func time(_ reason: JSONValue) -> String { reason["at"]?.string ?? "" }
        reasons.sort {
            time($0) == time($1) ? $1.encoded().lexicographicallyPrecedes($0.encoded()) : time($0) > time($1)
        }
    }

    /// What speaks for the agent, less what speaks against it.
    package var score: Int64 { total.value }
    package subscript(merit: Merit) -> UInt64 { counts[merit]?.value ?? 0 }

    /// From 0 to 1: how much of all that is known speaks for the agent. It is a half where nothing is known.
    package var quality: Double {
        func sum(_ isGood: Bool) -> Double {
            Double(Merit.allCases.filter { $0.isGood == isGood }.reduce(0) { $0 + self[$1] })
        }
        return (sum(true) + 1) / (sum(true) + sum(false) + 2)
    }

    /// The number in a slot; nil for bytes that are no such number.
    private static func count(_ value: [UInt8]) -> Int64? {
        Int64(String(decoding: value, as: UTF8.self)).flatMap { (0..<Int64.max / 16 ~= $0) ? $0 : nil }
    }

    /// Counts one more in this node's slots.
    fileprivate static func changes(
        _ merit: Merit, _ reason: JSONValue, of document: String, _ engine: borrowing Engine
    ) -> [DocumentMap.Change] {
        let slot = "\(merit.rawValue)/\(engine.cluster.log.me)"
        let before = engine.documents.value(of: slot, in: document).flatMap { count($0) } ?? 0
        var number: Int64 = 0
        for field in Merit.allCases.flatMap({ engine.documents.fields(of: document, prefix: $0.rawValue + "/") }) {
            guard let log = ReplicaID(text: String(field.name.suffix(16))),
                engine.cluster.log.node(of: log) == engine.replica
            else { continue }
            number = (number + (count(field.value) ?? 0)) % Int64(maximumReasons)
        }
        return [
            .set(field: slot, value: Array("\(before + 1)".utf8)),
            .set(field: "\(reasonPrefix)\(engine.replica)/\(number)", value: reason.encoded()),
        ]
    }
}

extension Engine {
    /// How well an agent behaves.
    package func reputation(of agent: String) -> Reputation {
        Reputation(documents.fields(of: DocumentKind.reputation.name(agent)))
    }

    /// Counts something for an agent's reputation. `about` is the task or chat, `by` who says so.
    package mutating func count(
        _ merit: Merit, of agent: String, about: String, by: String? = nil, note: String? = nil,
        _ reaction: inout Reaction
    ) throws(NodeError) {
        let document = DocumentKind.reputation.name(agent)
        var reason: [(key: String, value: JSONValue)] = [("merit", .string(merit.rawValue)), ("about", .string(about))]
        if let by { reason.append(("by", .string(by))) }
        if let note { reason.append(("note", .string(note))) }
        reason.append(("at", .time(nowMs(reaction))))
        try putOrCreate(document, Reputation.changes(merit, .object(reason), of: document, self), &reaction)
    }
}
