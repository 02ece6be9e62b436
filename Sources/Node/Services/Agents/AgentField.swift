import CRDT
import Engine
import JSON

/// The fields of the document `agent/<id>`. Values are JSON.
///
/// | field | value |
/// |---|---|
/// | `status` | a text |
/// | `activity/<x>`, `room/<x>`, `resource/<x>` | `true`: `<x>` is in the set |
/// | `capability/<x>` | `true`, or the capability as its agent described it |
/// | `profile/<key>`, `extra/<key>`, `metadata/<key>` | any value |
/// | `type`, `description` | texts of the registration |
/// | (`definition`) | the object with which an adapter has registered the agent: its name, its capabilities in order, its events |
/// | `registered`, `heartbeat`, `last_seen` | milliseconds since the Unix epoch |
/// | `updated` | `true`, written with changes that only remove fields, because a removed field keeps no time |
package enum AgentField: CaseIterable, Sendable {
    case status, type, description, definition, registered, heartbeat, lastSeen, updated
    case activity, room, resource, capability, profile, extra, metadata

    /// The field's name, or its beginning with a slash at the end.
    private var word: StaticString {
        switch self {
        case .status: "status"
        case .type: "type"
        case .description: "description"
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
        case .extra: "extra/"
        case .metadata: "metadata/"
        }
    }

    /// The bytes before a member's own name.
    var prefixBytes: Int { word.utf8CodeUnitCount }
    /// There is a field of its own for each member of a set or an object.
    var hasMembers: Bool { word.utf8Start[prefixBytes - 1] == UInt8(ascii: "/") }

    /// The name of the field, or of that for one member.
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
