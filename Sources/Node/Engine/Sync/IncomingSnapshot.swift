import CRDT
import Gossip
import JSON

/// A snapshot that is being received. It changes nothing until it is complete.
struct IncomingSnapshot: Sendable {
    let link: LinkID
    /// Whether this node's log was empty when the transfer began, so that it has no state to serve meanwhile.
    let isFirst: Bool
    var parts: [SnapshotPart] = []
}
