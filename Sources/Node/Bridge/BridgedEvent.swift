import JSON

/// An event as it crosses a bridge: the fields that its client published, and the cluster of origin.
///
/// The event keeps its content and id on every path through the clusters, so a cluster that already has it ignores it.
enum BridgedEvent {
    /// The fields that nodes add to an event.
    private static let ownMembers: Set<String> = ["timestamp", "origin", "replica", "seq", "stamp", "signals"]
    private static let member = "cell"

    /// The event to publish in the cluster `target`; nil if it originated there.
    static func make(of event: JSONValue, from source: String, to target: String) -> JSONValue? {
        guard case .object(let members) = event else { return nil }
        guard let cell = event[member], let name = cell["name"]?.string else {
            let cell: JSONValue = ["name": .string(source), "timestamp": event["timestamp"] ?? .null]
            return .object(members.filter { !ownMembers.contains($0.key) && $0.key != member } + [(member, cell)])
        }
        return name == target ? nil : .object(members.filter { !ownMembers.contains($0.key) })
    }
}
