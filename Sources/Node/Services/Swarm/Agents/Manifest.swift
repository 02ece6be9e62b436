import CRDT
import Engine
import JSON

// An agent's manifest says who the agent is and what it can do. Any node can change it, also during a partition.
//
// It is a last-writer-wins map, a CRDT with one LWW register per key (Shapiro et al., "A comprehensive study of
// Convergent and Commutative Replicated Data Types", 2011). The map is the document `agent/<id>` in `CRDT.DocumentMap`,
// which merges the registers. This file decides what the registers are, and which of them a request writes.
//
// - Keys and values. A single value such as the status is one key, and so is each element of a set and each top-level
//   field of an object (`AgentField`). Values are JSON, and are never merged with each other.
// - Stamps. Every write has a hybrid logical timestamp, with the replica id to break ties. For each key, the write with
//   the highest stamp wins, in whatever order the writes arrive.
// - Removal. Removing a key is a write too. Its tombstone beats older values, and loses to newer ones. Retiring the
//   agent removes the whole map, and only a later registration brings it back; a later write to a key does not.
// - Partitions. A request writes only the keys that differ from this node's copy (`AgentChanges`), even if it replaces
//   the whole manifest. If the two sides change different keys, both changes therefore survive. If they change the same
//   key, the later one wins at all nodes.
//
// `AgentView` reads the map, and `ManifestView` renders it for clients.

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
/// | `task_defaults` | `TaskDefaults` |
/// | (`definition`) | the object that an adapter registered: the agent's name, ordered capabilities and events |
/// | `registered`, `heartbeat`, `last_seen` | milliseconds since the Unix epoch |
/// | `beating` | the same: since when its heartbeats are not written (`Heartbeats`) |
/// | `connected` | `true`: it has connected since its last registration or heartbeat (`ConnectionMarks`) |
/// | `updated` | `true`, written with changes that only remove fields, because a removed field has no timestamp |
package enum AgentField: Int, CaseIterable, Sendable {
    case status, type, description, price, clusterConcurrency, definition, registered, heartbeat, lastSeen, updated
    case connected, beating, taskDefaults
    case activity, room, resource, capability, profile, metadata

    /// The field's name, or its prefix including the trailing slash.
    private var word: StaticString {
        switch self {
        case .status: PresenceField.status
        case .type: "type"
        case .description: "description"
        case .price: "price"
        case .clusterConcurrency: "cluster_concurrency"
        case .taskDefaults: "task_defaults"
        case .definition: "definition"
        case .registered: PresenceField.registered
        case .heartbeat: PresenceField.heartbeat
        case .connected: PresenceField.connected
        case .beating: PresenceField.beating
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

    private static let words = allCases.map { (field: $0, text: Array("\($0.word)".utf8), isPrefix: $0.hasMembers) }

    /// The length of the prefix before an element's name.
    var prefixBytes: Int { word.utf8CodeUnitCount }
    /// Whether this is a set or an object, stored as one document field per element.
    var hasMembers: Bool { word.utf8Start[prefixBytes - 1] == UInt8(ascii: "/") }

    /// Whether the field only records that the agent was alive, and is no part of its manifest.
    var isSignOfLife: Bool {
        switch self {
        case .registered, .heartbeat, .lastSeen, .connected, .beating: true
        default: false
        }
    }

    /// The name of the document field, or of the field for one element.
    func name(_ member: Name = "") -> String { word.description + member.text }

    /// The field of this name; nil for fields that this version does not know.
    init?(_ name: RawSpan) {
        for (field, text, isPrefix) in Self.words where isPrefix || name.byteCount == text.count {
            guard name.starts(with: text.span.bytes) else { continue }
            self = field
            return
        }
        return nil
    }
}

/// The changes that a request makes to an agent's document. Only fields that differ from the stored values are written,
/// so if both sides of a partition change different fields, both changes survive.
package struct AgentChanges {
    /// The fields of a JSON object, in order.
    package typealias Fields = [(key: Name, value: JSONValue)]

    /// Limits on the elements of a set, the fields of an object, and the fields that one request may change. A
    /// request's changes must fit into one log entry.
    package static let maximumSetMembers = 1_000
    private static let maximumMembers = 256
    private static let maximumChanges = 4_000

    private static let gatewayField = AgentField.capability.name(AgentDirectory.gatewaySkill)

    let agent: Name
    /// The stored state; nil for a new agent.
    package let view: AgentView?
    private var list: [DocumentMap.Change] = []
    /// The capabilities and resources that the request offers, whether or not they are stored already.
    private(set) var offered: [Name] = []
    /// Whether the request counts as a heartbeat that is not written.
    var isHeartbeat = false

    package init(of agent: Name, _ tx: borrowing Transaction) {
        self.agent = agent
        view = AgentView(agent, tx)
    }

    /// Returns the accumulated changes, which are empty if the document is already up to date.
    func finished() throws(NodeError) -> [DocumentMap.Change] {
        guard list.count <= Self.maximumChanges else {
            throw NodeError(
                .tooLarge,
                "\(list.count) fields would change, and one request may change \(Self.maximumChanges); change "
                    + "fewer at once")
        }
        // An agent's update time is the newest timestamp of its fields, and a removed field has none. So if the changes
        // only remove fields, also write the field `updated`.
        let onlyRemoves = !list.isEmpty && list.allSatisfy { if case .unset = $0 { true } else { false } }
        return onlyRemoves ? list + [.set(field: AgentField.updated.name(), value: AgentView.isMember)] : list
    }

    /// Whether the agent is a model gateway after these changes.
    func resultsInGateway(_ tx: borrowing Transaction) -> Bool {
        let capability = Self.gatewayField
        var isGateway = tx.agents.isGateway(agent)
        for change in list {
            if case .set(let field, _) = change, field == capability { isGateway = true }
            if case .unset(let field) = change, field == capability { isGateway = false }
        }
        return isGateway
    }

    /// Writes a field that holds one value. Null removes it.
    package mutating func set(_ field: AgentField, _ value: JSONValue) {
        let value = value == .null ? nil : value.encoded()
        guard view?.value(field) != value else { return }
        list.append(value.map { .set(field: field.name(), value: $0) } ?? .unset(field: field.name()))
    }

    /// Replaces the elements of a set.
    mutating func replace(_ field: AgentField, with names: [Name]) {
        replace(field, with: names.map { ($0, AgentView.isMember) })
    }

    /// Replaces the capabilities. If several have the same name, the first is kept.
    package mutating func replace(capabilities: [AgentCapability]) {
        var seen: Set<Name> = []
        replace(.capability, with: capabilities.filter { seen.insert($0.name).inserted }.map { ($0.name, $0.stored) })
    }

    /// Replaces the elements of a set or the fields of an object.
    private mutating func replace(_ field: AgentField, with new: [AgentView.Member]) {
        if field == .capability || field == .resource { offered += new.map(\.name) }
        let (old, kept) = (known(field), Set(new.map(\.name)))
        for (name, _) in view?[field] ?? [] where !kept.contains(name) {
            list.append(.unset(field: field.name(name)))
        }
        for (name, value) in new where old[name] != value {
            list.append(.set(field: field.name(name), value: value))
        }
    }

    /// Replaces the fields of an object, omitting null values. `name` identifies the object in error messages.
    package mutating func replace(
        _ field: AgentField, with new: Fields, in name: String
    ) throws(NodeError) {
        let members = new.filter { $0.value != .null }
        try Self.check(count: members.count, name)
        replace(field, with: members.map { ($0.key, $0.value.encoded()) })
    }

    /// Applies a merge patch (RFC 7396) to an object: null removes a field, and objects are merged.
    package mutating func merge(
        _ field: AgentField, with patch: Fields, in name: String
    ) throws(NodeError) {
        let old = known(field)
        var count = old.count
        for (key, change) in patch {
            let value = old[key]
            if change == .null {
                guard value != nil else { continue }
                list.append(.unset(field: field.name(key)))
                count -= 1
            } else {
                let stored = try JSONType.json.read(
                    stored: value ?? JSONValue.null.encoded(), at: "\(field.name(key)) of an agent")
                let new = try stored.patched(with: change).encoded()
                if value == nil { count += 1 }
                if value != new { list.append(.set(field: field.name(key), value: new)) }
            }
        }
        try Self.check(count: count, name)
    }

    private func known(_ field: AgentField) -> [Name: [UInt8]] {
        Dictionary((view?[field] ?? []).map { ($0.name, $0.value) }) { _, last in last }
    }

    private static func check(count: Int, _ name: String) throws(NodeError) {
        guard count > maximumMembers else { return }
        throw .invalid(
            field: "\(name)", "may have at most \(maximumMembers) fields; nest further data inside one of them")
    }
}

extension JSONType<AgentChanges.Fields> {
    /// An object whose fields can be stored in an agent's document.
    package static let freeFields = Self.entries(of: .json, keyBytes: 1...Name.maximumBytes)
}
