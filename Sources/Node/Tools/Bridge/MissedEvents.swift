import HyphaClient
import JSON

/// A record of events that have not crossed a bridge, in the target cluster's shared context.
///
/// A lane writes it before it moves its position. The write is announced on `hypha.context.bridges`, where programs can
/// follow it, and needs no other grant than the position does. It has no part of an event's data, whose topic may have
/// fewer readers.
struct MissedEvents {
    /// As long as clusters keep events by default.
    private static let lifetimeMs = 30 * 86_400_000

    let key: String
    private let value: JSONValue

    /// The beginning of the keys for a source cluster.
    static func prefix(of source: String) -> String { "missed/\(source)/" }

    /// An event that the target cluster has refused.
    init(refused event: JSONValue, from source: String, reason: String) {
        key = Self.prefix(of: source) + (event["id"]?.plain ?? "")
        value = .members([
            "cluster": .string(source), "id": event["id"], "topic": event["topic"], "scope": event["scope"],
            "reason": .string(reason),
        ])
    }

    /// Events that the source cluster has deleted before the bridge had read them.
    init(gaps: [JSONValue], from source: String) {
        key = Self.prefix(of: source) + "gap-\(Client.randomID())"
        value = ["cluster": .string(source), "gaps": .array(gaps), "reason": "the cluster no longer stores them"]
    }

    /// The element of a batch that stores the record.
    func write(in namespace: String) -> JSONValue {
        [
            "context": [
                "namespace": .string(namespace), "key": .string(key), "value": value,
                "ttl_ms": JSONValue(Self.lifetimeMs),
            ]
        ]
    }
}
