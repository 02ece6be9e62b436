import CRDT
import Engine
import JSON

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

    let agent: Name
    /// The stored state; nil for a new agent.
    package let view: AgentView?
    private var list: [DocumentMap.Change] = []

    package init(of agent: Name, _ tx: borrowing Transaction) {
        self.agent = agent
        view = AgentView(agent, tx.documents)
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
        let capability = AgentField.capability.name(AgentDirectory.gatewaySkill)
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
