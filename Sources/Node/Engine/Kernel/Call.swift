import CRDT
import Gossip
import JSON

/// The context of the request that a handler runs for.
package struct Call: Sendable {
    /// Where the response goes.
    package enum Client: Hashable, Sendable {
        /// The node acts on its own, without a request.
        case none
        case request(RequestID)
        /// A command on `/ws`. `ref` is the client's correlation value, as JSON.
        case command(SessionID, ref: [UInt8]?)
        /// A request that another node has forwarded. `number` is that node's id for it.
        case peer(ReplicaID, number: UInt64)
    }

    package let client: Client
    /// When the handler first ran. The time limit of a wait counts from here.
    package let startedAt: Instant
    /// The client has closed its side and may be gone, so it must not be assigned work that another client could take.
    package var isClosing = false
    /// False if the limit of waiting requests is reached. A handler that writes before it waits checks this first.
    package var canWait = true
    /// False if a long page must be built in one piece, because too many unfinished ones take memory already.
    package var canBuildInSlices = false
    /// The `id` in the body comes from the header `Idempotency-Key`, and not from the client.
    package var hasIdempotencyKey = false
    /// Extra data for the handler: a value that only the server has (`Operation.attachment`), or the `JSONValue` that a
    /// `Coordinator` supplies.
    package var attachment: (any Sendable)? {
        get { box?.value }
        set { box = newValue.map(Box.init) }
    }
    private var box: Box?

    /// Keeps the attachment on the heap. An inline existential would make every copy of a `Call` go through the Swift
    /// runtime.
    private final class Box: Sendable {
        let value: any Sendable

        init(_ value: any Sendable) { self.value = value }
    }

    package init(client: Client, startedAt: Instant) { (self.client, self.startedAt) = (client, startedAt) }

    /// Nil unless the request came over HTTP to this node.
    package var request: RequestID? { if case .request(let id) = client { id } else { nil } }

    /// Nil unless the request is a command on `/ws` at this node.
    package var session: SessionID? { if case .command(let session, _) = client { session } else { nil } }

    /// The `ref` of a command on `/ws`, as JSON.
    package var ref: [UInt8]? { if case .command(_, let ref) = client { ref } else { nil } }
}
