import Agents
import JSON

/// An agent as Soorma's registry returns it: the SDK's definition, with any later changes made through other protocols.
/// An agent that no SDK registered gets defaults for the fields that SDKs require.
struct SoormaAgent: Listed {
    var id: Name
    let name: Name
    private let description: String, capabilities: [JSONValue], shownConsumed: [Name], shownProduced: [Name]
    private var others: AgentChanges.Fields
    /// The events that the agent declares directly or through its capabilities.
    private let consumed: [Name], produced: [Name]

    static let listName = "agents"
    static let schemaName: String? = "ServiceAgent"
    static let fields: [JSONField<Self>] = [
        .computed("agentId", \.id, .anyName),
        .computed("name", \.name, .anyName, "Usually with a version after a colon."),
        .computed("description", \.description, .text),
        .computed(
            "capabilities", \.capabilities, .list(of: .object),
            "As registered. Plain names and capabilities from other protocols get the fields that SDKs require."),
        .computed("consumedEvents", \.shownConsumed, .list(of: .anyName), "As declared, or from the capabilities."),
        .computed("producedEvents", \.shownProduced, .list(of: .anyName), "As declared, or from the capabilities."),
        .rest(\.others),
    ]
    private static let ownFields = fieldNames

    init(_ view: AgentView) {
        let sent = view.value(.definition).flatMap { try? JSONValue($0) } ?? .object([])
        let found = Self.capabilities(of: view, sent["capabilities"]?.elements ?? [])
        var (events, stated) = (AgentEvents(), AgentEvents(statedBy: sent))
        for capability in found { events.add(capability: capability.value) }
        (consumed, produced) = (events.consumed + stated.consumed, events.produced + stated.produced)
        (id, name) = (view.id, sent["name"]?.string.map { Name($0) } ?? view.id)
        (description, capabilities) = (view.text(.description) ?? "", found.map(\.shown))
        func distinct(_ events: [Name]) -> [Name] {
            var seen: Set<Name> = []
            return events.filter { seen.insert($0).inserted }
        }
        shownConsumed = sent["consumedEvents"]?.elements == nil ? distinct(events.consumed) : stated.consumed
        shownProduced = sent["producedEvents"]?.elements == nil ? distinct(events.produced) : stated.produced
        others = sent.fields(except: Self.ownFields).map { (Name($0.key), $0.value) }
    }

    /// The number of JSON values in the response, used to charge the meter.
    var valueCount: Int {
        (capabilities + others.map(\.value)).reduce(7 + shownConsumed.count + shownProduced.count) {
            $0 + $1.valueCount
        }
    }

    /// Whether the agent matches a query. The name in the query may omit the version.
    func matches(_ query: AgentQuery) -> Bool {
        func has(_ names: [Name], _ wanted: Name?) -> Bool { wanted.map(names.contains) ?? true }
        return has([name, AgentEvents.unversioned(name)], query.name) && has(consumed, query.discovery.consumed)
            && has(produced, query.produced)
    }

    // MARK: - Capabilities

    /// The agent's capabilities in the order in which the SDK sent them, followed by those added through other
    /// protocols. A capability that has changed since registration is returned in its current form.
    private static func capabilities(
        of view: AgentView, _ sent: [JSONValue]
    ) -> [(value: JSONValue, shown: JSONValue)] {
        let stored = Dictionary(view[.capability].map { ($0.name, $0.value) }) { $1 }
        let names = sent.map { AgentCapability(sent: $0).name }
        let counts = Dictionary(names.map { ($0, 1) }, uniquingKeysWith: +)
        var found: [(value: JSONValue, shown: JSONValue)] = []
        func addStored(_ name: Name, _ value: [UInt8]) {
            let record = (try? JSONValue(value)) ?? .null
            let metadata = record["metadata"]?.fields(except: []) ?? []
            let value = JSONValue.object(metadata + record.fields(except: ["name", "metadata"]))
            found.append((value, completed(value, name)))
        }
        for (capability, name) in zip(sent, names) {
            guard let value = stored[name] else { continue }
            // Of several capabilities with one name, only the first is stored.
            guard counts[name] != 1 || value == AgentCapability(sent: capability).stored else {
                addStored(name, value)
                continue
            }
            found.append((capability, capability.string == nil ? capability : completed(capability, name)))
        }
        for (name, value) in view[.capability] where counts[name] == nil { addStored(name, value) }
        return found
    }

    /// Adds the fields that the SDK's model requires, with the defaults that the SDK uses for a plain capability name.
    private static func completed(_ value: JSONValue, _ name: Name) -> JSONValue {
        var fields = value.fields(except: [])
        let task = take("taskName", "task_name", from: &fields)?.string ?? name.text
        let about = take("description", from: &fields)?.string ?? "Capability: \(task)"
        let consumed = take("consumedEvent", "consumed_event", from: &fields)
        let produced = take("producedEvents", "produced_events", from: &fields)?.elements ?? []
        return .object(
            [
                ("taskName", .string(task)), ("description", .string(about)),
                ("consumedEvent", completed(event: consumed ?? .null, of: task)),
                ("producedEvents", .array(produced.map { completed(event: $0, of: task) })),
            ] + fields)
    }

    private static func completed(event: JSONValue, of task: String) -> JSONValue {
        let name = AgentEvents.name(of: event)
        let topic = event["topic"]?.string ?? "action-requests"
        let about = event["description"]?.string ?? (name == nil ? "Placeholder event for capability: \(task)" : "")
        return .object(
            [("eventName", .name(name ?? "unknown")), ("topic", .string(topic)), ("description", .string(about))]
                + event.fields(except: ["eventName", "event_name", "topic", "description"]))
    }

    /// Removes the fields with these names, and returns the value of the last one.
    private static func take(_ names: String..., from fields: inout [(key: String, value: JSONValue)]) -> JSONValue? {
        defer { fields.removeAll { names.contains($0.key) } }
        return fields.last { names.contains($0.key) }?.value
    }
}

extension AgentCapability {
    /// The fields that may hold the name of an SDK's capability. The first one present wins.
    private static let nameKeys = ["name", "capability", "task_name", "taskName", "id"]

    /// An SDK's capability as other protocols see it. Its events and unknown fields become `metadata`.
    init(sent: JSONValue) {
        var record = DescribedCapability()
        record.name = Name(sent.string ?? Self.nameKeys.lazy.compactMap { sent[$0]?.string }.first ?? "")
        record.description = sent["description"]?.string
        record.metadata = .object(sent.fields(except: Self.nameKeys + ["description"]))
        self = sent.string == nil ? .second(record) : .first(record.name)
    }
}
