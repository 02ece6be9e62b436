import CRDT
import JSON

/// The last message to a client that the node disconnects. It tells the client where and how to continue.
enum Farewell {
    /// The client reads too slowly. The cursor is empty if its progress is unknown.
    case overrun(cursor: [UInt8])
    /// The node leaves the cluster. `nodes` has the URLs of the other live members that clients can reach, and
    /// `hasOthers` is whether there are any live members at all. The cursor is empty without a subscription.
    case drain(cursor: [UInt8], nodes: [String], hasOthers: Bool)

    /// The message for clients when all other nodes serve only their own machines.
    private static let noReachableNode: StaticString =
        ",\"message\":\"the other nodes listen only on loopback; give one an --http address that is reachable over the network\""

    var type: StaticString {
        switch self {
        case .overrun: "overrun"
        case .drain: "drain"
        }
    }

    /// Appends the fields after `type`, each with a leading comma.
    func appendFields(to out: inout [UInt8]) {
        switch self {
        case .overrun(let cursor):
            if !cursor.isEmpty { EventFrame.append(cursorField: cursor, into: &out) }
            out.append(
                constant:
                    ",\"message\":\"too slow: read faster or use narrower filters; connect again, to any node, and")
            out.append(constant: " resume from this cursor or the last one received\"")
        case .drain(let cursor, let nodes, let hasOthers):
            out.append(constant: ",\"nodes\":[")
            for (i, node) in nodes.enumerated() {
                if i > 0 { out.append(UInt8(ascii: ",")) }
                out.append(json: node)
            }
            out.append(constant: "]")
            if nodes.isEmpty, hasOthers { out.append(constant: Self.noReachableNode) }
            if !cursor.isEmpty { EventFrame.append(cursorField: cursor, into: &out) }
        }
    }
}
