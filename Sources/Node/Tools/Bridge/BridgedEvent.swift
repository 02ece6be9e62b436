import JSON

/// Converts an event for publication in another cluster. It removes the fields that the node added, and records the
/// cluster of origin in the field `cell`.
///
/// The event's id and content are the same on every path through the clusters, so a cluster that already has it ignores
/// the duplicate.
enum BridgedEvent {
    /// The fields that nodes add to an event.
    private static let ownMembers: Set<String> = [
        "timestamp", "origin", "replica", "seq", "stamp", "signals", "ranking_clock",
    ]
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

    /// Marks the references to blobs that could not be copied: `$blob` becomes `missing_blob`, and `reason` is added.
    ///
    /// - Parameter reasons: The cause for each such digest.
    static func markingMissing(_ reasons: [String: String], in value: JSONValue) -> JSONValue {
        value.replacingBlobReferences { blob in
            let digest = JSONValue.string(blob.digest)
            let head: JSONValue =
                reasons[blob.digest].map { ["missing_blob": digest, "reason": .string($0)] } ?? ["$blob": digest]
            return head.overwritten(by: blob.json.removing("$blob").map { markingMissing(reasons, in: $0) })
        }
    }
}
