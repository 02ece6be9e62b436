import Agents
import JSON

/// An agent as Soorma's registry shows it: what its SDK sent, unless another protocol has changed it since. An agent
/// that no SDK registered gets the members that SDKs require.
struct SoormaAgent {
    /// With the version that the SDK appends.
    let name: String
    /// As the SDK's model `AgentDefinition` has it.
    let json: JSONValue
    private let consumed: [String]
    private let produced: [String]

    private static let ownMembers = [
        "agentId", "name", "description", "capabilities", "consumedEvents", "producedEvents",
    ]

    init(_ view: AgentView) {
        let sent = view.value(.soorma).flatMap { try? JSONValue($0) } ?? .object([])
        let capabilities = Self.capabilities(of: view, sent["capabilities"]?.elements ?? [])
        var (events, stated) = (AgentEvents(), AgentEvents(statedBy: sent))
        for capability in capabilities { events.add(capability: capability.value) }
        (consumed, produced) = (events.consumed + stated.consumed, events.produced + stated.produced)
        name = sent["name"]?.string ?? view.id

        /// The events as the SDK stated them, else those of the capabilities.
        func shown(_ member: String, _ events: [String]) -> JSONValue {
            if let stated = sent[member], stated.elements != nil { return stated }
            var seen: Set<[UInt8]> = []
            return .texts(events.filter { seen.insert(Array($0.utf8)).inserted })
        }
        var members: [(key: String, value: JSONValue)] = [
            ("agentId", .string(view.id)), ("name", .string(name)),
            ("description", .string(view.text(.description) ?? "")),
            ("capabilities", .array(capabilities.map(\.shown))),
            ("consumedEvents", shown("consumedEvents", events.consumed)),
            ("producedEvents", shown("producedEvents", events.produced)),
        ]
        if case .object(let others) = sent { members += others.filter { !Self.ownMembers.contains($0.key) } }
        json = .object(members)
    }

    /// Whether a search finds the agent. Its name may leave out the version.
    func matches(name: String?, consumed: String?, produced: String?) -> Bool {
        func has(_ texts: [String], _ text: String?) -> Bool {
            text.map { text in texts.contains { $0.isSame(as: text) } } ?? true
        }
        return has([self.name, AgentEvents.unversioned(self.name)], name) && has(self.consumed, consumed)
            && has(self.produced, produced)
    }

    // MARK: - Capabilities

    /// The agent's capabilities, in the order in which the SDK sent them; those that other protocols added follow. One
    /// that was changed since is shown as it is now.
    private static func capabilities(
        of view: AgentView, _ sent: [JSONValue]
    ) -> [(value: JSONValue, shown: JSONValue)] {
        let stored = Dictionary(view[.capability].map { ($0.name, $0.value) }) { $1 }
        let names = sent.map { Array((AgentCapability.name(of: $0) ?? "").utf8) }
        let counts = Dictionary(names.map { ($0, 1) }, uniquingKeysWith: +)
        var found: [(value: JSONValue, shown: JSONValue)] = []
        func addStored(_ name: [UInt8], _ value: [UInt8]) {
            let value = (try? JSONValue(value)) ?? .null
            found.append((value, completed(value, name)))
        }
        for (capability, name) in zip(sent, names) {
            guard let value = stored[name] else { continue }
            // Of several capabilities with one name, only the first is stored.
            guard counts[name] != 1 || value == AgentCapability.stored(capability) else {
                addStored(name, value)
                continue
            }
            found.append((capability, capability.string == nil ? capability : completed(capability, name)))
        }
        for (name, value) in view[.capability] where counts[name] == nil { addStored(name, value) }
        return found
    }

    /// A capability with all members that an SDK's model requires. The SDK fills in the same for capabilities that are
    /// mere names.
    private static func completed(_ value: JSONValue, _ name: [UInt8]) -> JSONValue {
        var members = Members(value)
        let task = members.take("taskName", "task_name")?.string ?? String(decoding: name, as: UTF8.self)
        let about = members.take("description")?.string ?? "Capability: \(task)"
        let consumed = members.take("consumedEvent", "consumed_event")
        let produced = members.take("producedEvents", "produced_events")?.elements ?? []
        return .object(
            [
                ("taskName", .string(task)), ("description", .string(about)),
                ("consumedEvent", completed(event: consumed ?? .null, of: task)),
                ("producedEvents", .array(produced.map { completed(event: $0, of: task) })),
            ] + members.list)
    }

    private static func completed(event: JSONValue, of task: String) -> JSONValue {
        var members = Members(event)
        let name = AgentEvents.name(of: event)
        _ = members.take("eventName", "event_name")
        let topic = members.take("topic")?.string ?? "action-requests"
        let about = members.take("description")?.string
        return .object(
            [
                ("eventName", .string(name ?? "unknown")), ("topic", .string(topic)),
                (
                    "description",
                    .string(about ?? (name == nil ? "Placeholder event for capability: \(task)" : ""))
                ),
            ] + members.list)
    }

    /// The members of an object that have still to be looked at.
    private struct Members {
        var list: [(key: String, value: JSONValue)] = []

        init(_ value: JSONValue) { if case .object(let members) = value { list = members } }

        /// Removes the members of these names, and returns the last one's value.
        mutating func take(_ names: String...) -> JSONValue? {
            defer { list.removeAll { names.contains($0.key) } }
            return list.last { names.contains($0.key) }?.value
        }
    }
}
