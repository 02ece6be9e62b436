import JSON

/// An event as it crosses a bridge: what its client has published, and from which cluster it comes.
///
/// Whichever way it takes through several clusters, it stays the same, and keeps its id. So a cluster that has it already ignores it.
enum BridgedEvent {
    /// What nodes add to an event.
    private static let ownMembers: Set<String> = ["timestamp", "origin", "replica", "seq", "stamp", "signals"]
    private static let member = "cell"

    /// The event to publish in the cluster `target`; nil for one that comes from there.
    static func make(of event: JSONValue, from source: String, to target: String) -> JSONValue? {
        guard case .object(let members) = event else { return nil }
        guard let cell = event[member], let name = cell["name"]?.string else {
            let cell = JSONValue.object([("name", .string(source)), ("timestamp", event["timestamp"] ?? .null)])
            return .object(members.filter { !ownMembers.contains($0.key) && $0.key != member } + [(member, cell)])
        }
        return name == target ? nil : .object(members.filter { !ownMembers.contains($0.key) })
    }
}
