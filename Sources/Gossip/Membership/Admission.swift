import CRDT

/// How far a node has come on its way to being a voter. It is gossiped, and a durable node stores it.
///
///     founding ◄──► joining ── has a member's state ──► copying ── has the archive ──► pending ── recorded ──► voter
///        └───────────────────────────── founds the cluster ──────────────────────────────────────────────────────┘
///
/// Raft's learners (Ongaro, 2014, section 4.2.1) serve the same purpose.
package enum Admission: Equatable, Sendable {
    /// The node is joining, and is ready to found a cluster with the nodes that it has met.
    case founding
    /// The node is new, wiped or restored, and lacks the cluster's state.
    case joining
    /// The node has the state, and this percentage of the archived events.
    case copying(percent: UInt8)
    /// The node has all data, and waits until a majority has recorded it (`Roster`).
    case pending
    case voter

    /// Whether the node has the cluster's state, and so may serve it and pass it on.
    @inline(__always) package var hasState: Bool {
        switch self {
        case .founding, .joining: false
        case .copying, .pending, .voter: true
        }
    }

    /// Whether the node has a full copy of the cluster's data.
    package var isComplete: Bool { self == .pending || self == .voter }

    /// One byte: 0 to 100 while copying, and 101 to 104 for the other cases in their order.
    var byte: UInt8 {
        switch self {
        case .copying(let percent): min(percent, 100)
        case .founding: 101
        case .joining: 102
        case .pending: 103
        case .voter: 104
        }
    }

    init(byte: UInt8) throws(DecodeError) {
        switch byte {
        case ...100: self = .copying(percent: byte)
        case 101: self = .founding
        case 102: self = .joining
        case 103: self = .pending
        case 104: self = .voter
        default: throw .badValue(field: "admission")
        }
    }
}
