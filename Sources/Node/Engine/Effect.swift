import CRDT
import JSON
import Gossip

/// One HTTP request that waits for its reply. Chosen by the shell, and not reused while it waits, except by posts that a client
/// has pipelined (`NodeCore.Input.burst`): these get their replies in order.
package struct RequestID: Hashable, Sendable {
    /// The shell's number.
    package let rawValue: UInt64
    /// Wraps the shell's number.
    package init(_ rawValue: UInt64) { self.rawValue = rawValue }
}

/// One connected client that listens, on `/ws` or to an event stream. Chosen by the shell, never reused.
package struct SessionID: Hashable, Comparable, Sendable {
    /// The shell's number.
    package let rawValue: UInt64
    /// Wraps the shell's number.
    package init(_ rawValue: UInt64) { self.rawValue = rawValue }
    /// By number.
    package static func < (a: Self, b: Self) -> Bool { a.rawValue < b.rawValue }
}

/// Sessions that want exactly the same events share a channel, so that a frame is made once for all of them.
/// Chosen by the core; channel 0 is every SEMP event and always exists.
package struct ChannelID: Hashable, Comparable, Sendable {
    /// The core's number.
    package let rawValue: UInt32
    /// Wraps the core's number.
    package init(_ rawValue: UInt32) { self.rawValue = rawValue }
    /// By number.
    package static func < (a: Self, b: Self) -> Bool { a.rawValue < b.rawValue }
}

/// What the shell has to do, in order. Ranges point into `Effects.bytes`.
package enum Effect: Sendable {
    /// Answer a request with a JSON body (empty range: no body).
    case reply(RequestID, Reply, body: Range<Int>)
    /// Answer a request with an endless event stream: from now on its connection is the session of the same number.
    case stream(RequestID)
    /// Send one text message to one session; a piece of its stream where it is one.
    case send(SessionID, Range<Int>)
    /// Give a message to a publish-subscribe client, for the subscription that it knows by this number. The first two bytes say how long the part
    /// is that comes before that number; the rest comes behind it.
    case message(SessionID, subscription: UInt32, Range<Int>)
    /// Say `sessionEmptied` once all that was sent to this session has left this process.
    case notify(SessionID)
    /// End a session with a WebSocket close code and a reason; an event stream just ends. With 1006, which means a lost
    /// connection (RFC 6455, section 7.4.1), it ends without the marks of an end.
    case close(SessionID, code: UInt16, reason: String)
    /// From now on the session gets what is broadcast on this channel, and on no other; nil for nothing.
    case tune(SessionID, ChannelID?)
    /// Send one text message to every session of a channel. `mark` is one past the last log position that
    /// the message covers. If a session reads too slowly, `sessionOverran` returns the mark of the last message it got.
    case broadcast(ChannelID, Range<Int>, mark: UInt64)
    /// No session is tuned to this channel any more, its number may be reused.
    case closeChannel(ChannelID)
    /// Send one datagram (at most 1,400 bytes).
    case datagram(to: Address, Range<Int>)
    /// Open a TCP connection; answered by `linkOpened` or `dialFailed`.
    case dial(Address)
    /// Resolve the names of the seeds again, and pass what has changed with `seeds`.
    case seek
    /// Write one frame to a link: the bytes are its body, the shell adds the length (4 bytes, little-endian).
    case write(LinkID, Range<Int>)
    /// Close a link, after what was written to it if `flush`.
    case hangUp(LinkID, flush: Bool)
    /// Call with `tick` at this moment at the latest. The last one given counts.
    case wake(at: Instant)
    /// Use these keys for links from now on, keep them for the next start, and let whoever has one act as operator. Links under
    /// dropped keys end after what was written to them.
    indirect case keys(Cluster.Secrets)
    /// These are the cluster's tenants now. Each has a core of its own at every node.
    case tenants([TenantIdentity])
    /// An operator has removed this node. Its cores of the tenants must be removed, too.
    indirect case removed(RemovedNode)
    /// One line for the log.
    case log(LogLevel, String)
    /// Do this to the data directory; durable nodes only.
    indirect case disk(DiskJob)
    /// The node begins to leave: take no more clients, and let those go that get their answers.
    case leaving
    /// The node has left the cluster; the shell may end the process.
    case left

    /// Whether this is the reply to a request. Copies nothing.
    func answers(_ request: RequestID) -> Bool {
        if case .reply(let id, _, _) = self { id == request } else { false }
    }
}

/// The buffers that every call appends to and that the shell empties: one set, reused for ever.
package struct Effects: Sendable {
    /// What to do, in order.
    package var list: [Effect] = []
    /// The bytes that ranges in `list` point into.
    package var bytes: [UInt8] = []

    /// Empty buffers.
    package init() {}

    /// Forgets what was carried out and keeps the memory.
    package mutating func removeAll() {
        list.removeAll(keepingCapacity: true)
        // One huge list answer must not pin its memory for ever.
        bytes.removeAll(keepingCapacity: bytes.capacity <= 4 << 20)
    }
}
