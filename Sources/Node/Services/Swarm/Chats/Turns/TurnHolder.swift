import Engine
import JSON

/// The client that has asked for a turn. Without it, a node could not tell a repeated request from that of another
/// process of the same agent.
struct TurnHolder: JSONRecord, Equatable {
    private(set) var id: Name = ""
    /// When the agent's newest connection at the time of the request was opened, in milliseconds since the Unix epoch.
    private var connectedMs: UInt64?

    static let fields: [JSONField<Self>] = [
        .required("id", \.id, .anyName), .ifSet("connected", \.connectedMs, .count),
    ]

    init() {}

    /// `connections` are the opening times of the agent's connections.
    init(id: Name, connections: ClosedRange<UInt64>?) { (self.id, connectedMs) = (id, connections?.upperBound) }

    /// Whether the agent has only connections that are newer than the request, as after the restart of its process.
    func isGone(given connections: ClosedRange<UInt64>?) -> Bool {
        guard let connectedMs, let connections else { return false }
        return connectedMs < connections.lowerBound
    }
}

extension JSONField {
    static func turnHolder(_ path: Path<Name?>) -> Self {
        ifSet(
            "holder", path, .name(bytes: 1...128),
            "An id that the client has chosen for itself. The agent's other clients do not share its turn.")
    }
}
