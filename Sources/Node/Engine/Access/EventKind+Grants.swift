import CRDT
import Gossip
import JSON

extension EventKind {
    /// The kind of grant that covers the addresses of such events.
    var grantKind: Grant.Kind {
        switch self {
        case .semp: .scope
        case .bus: .topic
        case .message: .agent
        case .chat: .chat
        }
    }
}
