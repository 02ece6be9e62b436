import CRDT
import Engine
import Gossip

/// How one node sees the cluster.
struct NodeView: Equatable, Sendable {
    /// The total number of entries that the node has read from all logs. While there are no writes, equal numbers
    /// indicate equal logs.
    var read: UInt64
    var states: [(member: ReplicaID, state: MemberState)]

    static func == (a: Self, b: Self) -> Bool {
        a.read == b.read && a.states.elementsEqual(b.states) { $0 == $1 }
    }
}

extension NodeView {
    /// Creates this node's view of the given members.
    init(_ tx: borrowing Transaction, of members: [ReplicaID]) {
        self.init(
            read: tx.events.vector.entries.reduce(0) { $0 + $1.sequence },
            states: members.compactMap { tx.cluster.member($0) }.map { ($0.replica, $0.state) })
    }
}

/// A request for a peer's view of the cluster, or the response. The encoding after the frame type is:
///
/// | first byte | contents |
/// |---|---|
/// | 0 (request) | a varint count, then each member's id (8 bytes) |
/// | 1 (response) | the entries read (varint), a varint count, then each member's id (8 bytes) and state (1 byte) |
enum ViewFrame: Equatable {
    case ask(about: [ReplicaID])
    case view(NodeView)

    /// The decoding limit for the number of members in a frame, well above the number that a node requests.
    private static let maximumMembers = 1_024

    func encode(into out: inout [UInt8]) {
        switch self {
        case .ask(let members):
            out.append(0)
            out.append(varint: UInt64(members.count))
            for member in members { out.append(replica: member) }
        case .view(let view):
            out.append(1)
            out.append(varint: view.read)
            out.append(varint: UInt64(view.states.count))
            for (member, state) in view.states {
                out.append(replica: member)
                out.append(state.rawValue)
            }
        }
    }

    /// Decodes a frame. Returns nil for an unknown kind, which a later version may send.
    init?(_ bytes: RawSpan) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        switch try cursor.u8(bytes) {
        case 0:
            var members: [ReplicaID] = []
            for _ in 0..<(try cursor.count(bytes, limit: Self.maximumMembers)) {
                members.append(try cursor.replica(bytes))
            }
            self = .ask(about: members)
        case 1:
            var view = NodeView(read: try cursor.varint(bytes), states: [])
            for _ in 0..<(try cursor.count(bytes, limit: Self.maximumMembers)) {
                let member = try cursor.replica(bytes)
                guard let state = MemberState(rawValue: try cursor.u8(bytes)) else { throw .badValue(field: "state") }
                view.states.append((member, state))
            }
            self = .view(view)
        default: return nil
        }
    }
}
