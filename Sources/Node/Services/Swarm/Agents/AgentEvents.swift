import JSON

/// The events that an agent consumes and produces, according to its definition and capabilities. The lists may contain
/// duplicates.
package struct AgentEvents {
    package private(set) var consumed: [Name] = []
    package private(set) var produced: [Name] = []

    package init() {}

    /// The events that an agent's definition declares outside its capabilities.
    package init(statedBy definition: JSONValue) {
        consumed = (definition["consumedEvents"]?.elements ?? []).compactMap(\.string).map { Name($0) }
        produced = (definition["producedEvents"]?.elements ?? []).compactMap(\.string).map { Name($0) }
    }

    package mutating func add(capability: JSONValue) {
        let event = capability["consumedEvent"] ?? capability["consumed_event"]
        if let event, let name = Self.name(of: event) { consumed.append(name) }
        let events = capability["producedEvents"] ?? capability["produced_events"]
        produced += (events?.elements ?? []).compactMap { Self.name(of: $0) }
    }

    /// The name of an event, which is given as a string or as an object.
    package static func name(of event: JSONValue) -> Name? {
        (event.string ?? (event["eventName"] ?? event["event_name"])?.string).map { Name($0) }
    }

    /// An agent's name without the version after a colon.
    package static func unversioned(_ name: Name) -> Name {
        Name(bytes: name.text.utf8.prefix { $0 != UInt8(ascii: ":") })
    }
}
