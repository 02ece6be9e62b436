import CRDT
import Engine
import JSON

/// The fields of the document `agent/<id>`. Values are JSON.
///
/// | field | value |
/// |---|---|
/// | `status`, `type`, `description` | a string |
/// | `activity/<x>`, `room/<x>`, `resource/<x>` | `true`: `<x>` is in the set |
/// | `capability/<x>` | `true`, or a `DescribedCapability` |
/// | `profile/<key>`, `metadata/<key>` | any value |
/// | `price` | a number of credits |
/// | `cluster_concurrency` | a number of tasks |
/// | (`definition`) | the object that an adapter registered: the agent's name, ordered capabilities and events |
/// | `registered`, `heartbeat`, `last_seen` | milliseconds since the Unix epoch |
/// | `updated` | `true`, written with changes that only remove fields, because a removed field has no timestamp |
package enum AgentField: CaseIterable, Sendable {
    case status, type, description, price, clusterConcurrency, definition, registered, heartbeat, lastSeen, updated
    case activity, room, resource, capability, profile, metadata

    /// The field's name, or its prefix including the trailing slash.
    private var word: StaticString {
        switch self {
        case .status: "status"
        case .type: "type"
        case .description: "description"
        case .price: "price"
        case .clusterConcurrency: "cluster_concurrency"
        case .definition: "definition"
        case .registered: "registered"
        case .heartbeat: "heartbeat"
        case .lastSeen: "last_seen"
        case .updated: "updated"
        case .activity: "activity/"
        case .room: "room/"
        case .resource: SkillField.resource
        case .capability: SkillField.capability
        case .profile: "profile/"
        case .metadata: "metadata/"
        }
    }

    /// The length of the prefix before an element's name.
    var prefixBytes: Int { word.utf8CodeUnitCount }
    /// Whether this is a set or an object, stored as one document field per element.
    var hasMembers: Bool { word.utf8Start[prefixBytes - 1] == UInt8(ascii: "/") }

    /// The name of the document field, or of the field for one element.
    func name(_ member: Name = "") -> String { "\(word)\(member)" }

    /// The field of this name; nil for fields that this version does not know.
    init?(_ name: RawSpan) {
        let found = name.withUnsafeBytes { name in
            Self.allCases.first { field in
                let word = UnsafeBufferPointer(start: field.word.utf8Start, count: field.prefixBytes)
                return (name.count == word.count || field.hasMembers) && name.starts(with: word)
            }
        }
        guard let found else { return nil }
        self = found
    }
}
