import CRDT
import Gossip

/// An action for the server to perform. Effects run in order, and their ranges point into `Effects.bytes`.
package enum Effect: Sendable {
    /// Respond to a request with a JSON body. An empty range means no body.
    case reply(RequestID, Reply, body: Range<Int>)
    /// Respond with an endless event stream. The request's connection becomes the session with the same number.
    case stream(RequestID)
    /// Send a text message to a session, or the next chunk if the session is an event stream.
    case send(SessionID, Range<Int>)
    /// Deliver a message to a publish-subscribe client. The server inserts the subscription's number into the message,
    /// at the offset that the first two bytes of the range specify.
    case message(SessionID, subscription: UInt32, Range<Int>)
    /// Pass on part of a model call to its client or its gateway.
    indirect case relay(Relayed)
    /// Report `sessionEmptied` once all output for this session has left this process.
    case notify(SessionID)
    /// End a session with a WebSocket close code and a reason; an event stream just ends. Code 1006 means a lost
    /// connection (RFC 6455, section 7.4.1), so the session ends without a close frame or terminator.
    case close(SessionID, code: UInt16, reason: String)
    /// Switch the session to the broadcasts of this channel only; nil for no channel.
    case setChannel(SessionID, ChannelID?)
    /// Send a text message to every session of a channel. `mark` is one past the last log position that the message
    /// covers. If a session reads too slowly, `sessionOverran` reports the mark of the last message it received.
    case broadcast(ChannelID, Range<Int>, mark: UInt64)
    /// The channel has no sessions left, and its number may be reused.
    case closeChannel(ChannelID)
    /// Send one datagram (at most 1,400 bytes).
    case datagram(to: Address, Range<Int>)
    /// Open a TCP connection. The result arrives as `linkOpened` or `dialFailed`.
    case dial(Address)
    /// Resolve the host names of the seeds again, and report changes with `seeds`.
    case resolveSeeds
    /// Write a frame to a link. The range is its body; the server adds the length (4 bytes, little-endian).
    case write(LinkID, Range<Int>)
    /// Close a link. With `flush`, send its pending output first.
    case hangUp(LinkID, flush: Bool)
    /// Send a `tick` no later than this time. Replaces any earlier wake-up.
    case wake(at: Instant)
    /// Use these keys for links, store them for the next start, and accept them as operator credentials. Links that use
    /// a dropped key close after their pending output is sent.
    indirect case keys(Cluster.Secrets)
    /// Mark the data directory so that only releases with this cluster version open it, and sync the mark before the next
    /// effect. If that fails, end the process.
    case requireVersion(UInt8)
    /// The current list of the cluster's tenants. Each tenant has its own core on every node.
    case tenants([TenantIdentity])
    /// An operator has removed this node. Its tenant cores must be removed too.
    indirect case removed(RemovedNode)
    /// One line for the log.
    case log(LogLevel, String)
    /// Export one trace: `ResourceSpans` in the JSON encoding of OTLP, separated by commas.
    case spans([UInt8])
    /// Run a job on the data directory. Durable nodes only.
    indirect case disk(DiskJob)
    /// Run a job on the archive, and pass its result to the core. Durable nodes only.
    indirect case archive(ArchiveJob)
    /// Run a job on the blob files, and pass its result to the core.
    indirect case blob(BlobJob)
    /// The node is starting to leave. Accept no more clients, and disconnect the others after their responses.
    case leaving
    /// The node has left the cluster; the server may end the process.
    case left

    /// Whether this effect is the reply to the given request.
    func answers(_ request: RequestID) -> Bool {
        if case .reply(let id, _, _) = self { id == request } else { false }
    }
}

/// The output buffers of the core. Each call appends to them, and the server empties and reuses them.
package struct Effects: Sendable {
    package var list: [Effect] = []
    /// The bytes that ranges in `list` point into.
    package var bytes: [UInt8] = []

    package init() {}

    /// Clears the buffers and keeps their capacity.
    package mutating func removeAll() {
        // Most inputs have one or two effects, for which this is cheaper than `removeAll`.
        while list.popLast() != nil {}
        // Free the buffer if it has grown beyond 4 MiB, so that one huge response does not pin that memory forever.
        bytes.removeAll(keepingCapacity: bytes.capacity <= 4 << 20)
    }
}
