import Glibc

/// Identifies a client connection. Ids are never reused within a process.
package struct ConnectionID: Hashable, Comparable, Sendable {
    package let rawValue: UInt64
    package init(_ rawValue: UInt64) { self.rawValue = rawValue }
    /// Orders connections from oldest to newest.
    package static func < (a: Self, b: Self) -> Bool { a.rawValue < b.rawValue }

    /// Packs a 40-bit serial number and a 24-bit slot, from most to least significant.
    init(serial: UInt64, slot: Int) { rawValue = serial << 24 | UInt64(slot) }
    /// A small number that no other open connection has, for use as an index.
    package var slot: Int { Int(rawValue & 0xff_ffff) }
}

/// A group of connections that receive the same broadcasts: either all WebSockets or all event streams. The caller
/// assigns the numbers.
package struct BroadcastChannel: Hashable, Sendable {
    package let rawValue: UInt32
    package init(_ rawValue: UInt32) { self.rawValue = rawValue }

    /// Spares each broadcast the cost of SipHash. Clients do not choose the numbers.
    package func _rawHashValue(seed: Int) -> Int {
        Int(truncatingIfNeeded: (UInt64(rawValue) &* 0x9e37_79b9_7f4a_7c15) >> 32) ^ seed
    }
}

/// The application side of a `ClientServer`. Methods are called on the event loop's thread and, except where noted,
/// never from within a call to the server.
package protocol ClientHandler: AnyObject {
    /// The head of a request has arrived without all of its body, which is chunked, longer than 4 KiB, or waits for
    /// `100 Continue`. Check the credential here, and `assign` the connection. Other requests go directly to `request`.
    ///
    /// Return nil to `decide` later. Nothing is read from the connection until then.
    func admit(_ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan) -> BodyPlan?
    /// The socket accepts more of the body that `ClientServer.write` is sending.
    func writable(_ connection: ConnectionID)
    /// A complete request has arrived. Complete it with `respond` or `stream`, now or later, or with `upgrade` during
    /// this call.
    ///
    /// The connection's next request is held back until then, unless `allowPipelining` was called. The ranges in `head`
    /// refer to `bytes`. Both spans are valid only during this call.
    func request(_ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan, body: RawSpan)
    /// Like `request`, while earlier requests await their responses (`ClientServer.allowPipelining`). The only way to
    /// complete it is `respond`, after the earlier ones. Return false, without any response, to get the request through
    /// `request` once they all have theirs.
    func pipelined(_ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan, body: RawSpan) -> Bool
    /// The client disconnected before it received its response.
    func abandoned(_ connection: ConnectionID)
    /// The client has half-closed the connection while waiting for a response. This usually means that it is gone.
    func closing(_ connection: ConnectionID)
    /// A complete WebSocket message has arrived. The bytes are valid only during this call.
    func message(_ connection: ConnectionID, _ kind: WebSocketMessage, _ bytes: RawSpan)
    /// Returns the bytes to send to a new line-protocol client. They are sent in plaintext, before any TLS handshake.
    func greeting(_ remote: SocketAddress?, isSecured: Bool) -> [UInt8]
    /// A line-protocol client has sent data. Returns the number of bytes consumed; the rest is passed again with later
    /// input. The bytes are valid only during this call.
    func received(_ connection: ConnectionID, _ bytes: RawSpan) -> Int
    /// A WebSocket, event stream or line-protocol connection was closed by either side. The code is 1006 if the client
    /// disconnected without a close frame.
    func closed(_ connection: ConnectionID, code: UInt16)
    /// A subscriber fell more than `ClientSettings.subscriberBytes` behind. It was removed from its channel and its
    /// pending broadcasts were dropped.
    ///
    /// `mark` is the tag that was passed to `broadcast` with the last message that the subscriber receives. It is nil
    /// if it received none on this channel. Further messages are dropped until `resumeSending`, or permanently if its
    /// direct output exceeded the limit.
    func overran(_ connection: ConnectionID, mark: UInt64?)
    /// Called once for a `ClientServer.notify` request, when everything that was sent or broadcast to the connection
    /// before that request has been written to the socket.
    func emptied(_ connection: ConnectionID)
    /// The server has just delivered requests that it had buffered earlier. This can happen after
    /// `EventLoop.onTurnEnd`, so a handler that batches requests until that callback must process its batch now.
    func passedWaitingRequests()
    /// The last connection has closed after `drain`.
    func drained()
    /// A client connected while the server was at `ClientSettings.connections`. Must not call the server.
    func connectionLimitReached()
    /// A connection sent a peer-protocol frame instead of a request, so a peer is configured with the wrong port. Must
    /// not call the server.
    func receivedPeerFrame(_ remote: SocketAddress)
}

extension ClientHandler {
    package func writable(_ connection: ConnectionID) {}
    package func pipelined(_ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan, body: RawSpan) -> Bool
    { false }
    package func closing(_ connection: ConnectionID) {}
    package func passedWaitingRequests() {}
    package func greeting(_ remote: SocketAddress?, isSecured: Bool) -> [UInt8] { [] }
    package func received(_ connection: ConnectionID, _ bytes: RawSpan) -> Int { bytes.byteCount }
}

/// The limits and timeouts of a `ClientServer`.
package struct ClientSettings: Sendable {
    /// The size limits for HTTP requests.
    package var request = HTTPParser.Limits()
    /// A header, in lower case, whose value changes from request to request (`HTTPParser.keepHead`).
    package var changingHeader: StaticString?
    /// The maximum size of an incoming WebSocket message.
    package var messageBytes = 1 << 20
    /// The time allowed for a request head to arrive before the server responds with 408.
    package var headSeconds: UInt32 = 10
    /// How far a request may fall behind the rate `bodyBytesPerSecond` before the server responds with 408.
    package var requestSeconds: UInt32 = 30
    /// The minimum sustained upload rate for a request body.
    package var bodyBytesPerSecond = 1 << 10
    /// The idle time after which a connection is closed.
    package var idleSeconds: UInt32 = 75
    /// The idle time after which a WebSocket or line-protocol client is pinged. Event streams get an empty comment at
    /// this interval, so that proxies keep them open.
    package var pingSeconds: UInt32 = 30
    /// The `TCP_USER_TIMEOUT` for event streams, whose clients send nothing but TCP acknowledgements. It is long
    /// because a paused agent is indistinguishable from a dead one.
    package var unacknowledgedSeconds: UInt32 = 300
    /// The time allowed for a connection to finish closing.
    package var closeSeconds: UInt32 = 5
    /// Reading from a connection pauses while its pending output exceeds this.
    package var unsentBytes = 1 << 20
    /// How far a subscriber may lag behind its channel. The same limit applies to its pending direct messages.
    package var subscriberBytes = 8 << 20
    /// The same limit for a relayed stream. It also has room for a model's event of 32 MiB, which arrives all at once.
    package var relayedBytes = 40 << 20
    /// The memory for the unfinished requests and messages of all connections.
    package var totalInputBytes = 128 << 20
    /// The memory for the unsent responses, messages and broadcasts of all connections.
    package var totalOutputBytes = 128 << 20
    /// The maximum number of open connections.
    package var connections = 100_000
    /// The extra connections accepted beyond `connections`, for one request each, so that a full server still responds
    /// to health checks. When these run out, the oldest one is closed. See also `ClientServer.assign`.
    package var spareConnections = 16
    /// Header lines added to every response, each ending with CR LF.
    package var standardHeaders = "X-Content-Type-Options: nosniff\r\n"

    package init() {}
}

/// Statistics of a `ClientServer`. They are totals since startup, except for the numbers of open connections.
package struct TransportCounters: Equatable, Sendable {
    package var accepted = 0
    /// Currently open connections of all kinds.
    package var open = 0
    /// Currently open WebSockets.
    package var webSockets = 0
    /// Currently open line-protocol connections.
    package var lineClients = 0
    /// Currently open event streams.
    package var eventStreams = 0
    /// Connections rejected because of the connection limit or a system error.
    package var refusedConnections = 0
    /// Complete requests passed to the handler.
    package var requests = 0
    /// Requests rejected before they reached the handler.
    package var badRequests = 0
    /// WebSocket messages received.
    package var messages = 0
    /// WebSockets closed for a protocol violation.
    package var badFrames = 0
    package var bytesIn = 0
    package var bytesOut = 0
    /// Socket writes of broadcasts. One write can carry many messages.
    package var deliveries = 0
    /// How often a subscriber lost messages because it read too slowly.
    package var slowSubscribers = 0
    /// Connections that failed during a write.
    package var sendErrors = 0
    /// Connections closed for being idle or too slow.
    package var timeouts = 0
    /// Connections of the largest user that were closed at a shared limit.
    package var evictions = 0
    /// The memory that currently counts against `ClientSettings.totalInputBytes` and `totalOutputBytes`.
    package var inputBytes = 0
    package var outputBytes = 0

    package init() {}
}

/// The state and buffers of one client connection.
final class ClientConnection {
    enum Phase {
        /// Exchanging HTTP requests and responses.
        case http
        /// Exchanging WebSocket frames.
        case webSocket
        /// Passing raw bytes of a line protocol to and from the handler.
        case lines
        /// Sending an unbounded response. Input is discarded.
        case eventStream
        /// The server has sent a WebSocket close frame and is waiting for the client's.
        case closing
        /// Sending the remaining output before closing. Input is discarded.
        case finishing
        /// The sending side is shut down and the server is waiting for the client to close. Closing the socket earlier
        /// could reset the connection before the client has read the last response.
        case lingering
    }

    let id: ConnectionID
    let socket: StreamSocket
    var descriptor: Int32 { socket.descriptor }
    var phase = Phase.http
    var input = ByteBuffer()
    var output = ByteBuffer()
    var parser = HTTPParser()
    var receiver: WebSocketReceiver?
    let holding = ClientUsage.Holding()
    /// Whether the connection has an account other than `ClientAccount.unverified`.
    var isVerified = false
    /// Reading pauses while the pending output exceeds this.
    var unsentLimit = ClientServer.unverifiedBytes
    /// The value of `outputBytes` when it was last charged.
    var chargedOutput = 0
    /// The input that the handler holds (`ClientServer.retainInput`).
    var retainedBytes = 0
    /// The result of `ClientServer.decide`, until the request is processed again.
    var plan: BodyPlan?
    var unreadBody: UnreadBody?
    var loan: Loan?
    /// The bytes of a streamed response that the handler has yet to write.
    var unwrittenBytes = 0
    /// The events currently registered with epoll.
    var watched: Readiness = .read
    /// The number of requests that await a response from the handler. This exceeds 1 only after `allowPipelining`.
    var waiting = 0
    var isWaiting: Bool { waiting > 0 }
    var pipeline = Pipeline()
    /// The route of the current request as a label for metrics, or 0 if the handler has not set one.
    var route: UInt8 = 0
    /// The start of the iteration in which the request became complete, in microseconds of the loop's clock.
    var requestedAt: UInt64 = 0
    /// Whether the current request's method is `HEAD`.
    var isHead = false
    var closesAfterResponse = false
    var isProcessing = false
    /// Whether the connection is in `ClientServer.dirty`, the list of connections to flush.
    var isDirty = false
    /// Whether the connection is in `ClientServer.resuming`, the list of connections with buffered input to process.
    var isResuming = false
    /// Whether the socket's send buffer is full. With TLS, ciphertext may then be waiting even if `output` is empty.
    var isFull = false
    /// Whether the client has closed its sending side.
    var hasEnded = false
    /// Whether the connection will be destroyed by the end of this iteration.
    var isDead = false
    var wasPinged = false
    /// Whether its stream is another server's response, into which nothing may be inserted.
    var isRelayed = false
    /// Whether the messages of this WebSocket are requests, which wait while responses are unsent.
    var isPaced = false
    /// Whether the next request of a paced WebSocket has to wait.
    var isCongested: Bool { isPaced && phase == .webSocket && output.count + pipeline.heldBytes > unsentLimit }
    /// How messages are framed. Nil while the connection carries plain HTTP requests.
    var framing: Framing?
    /// Whether `emptied` is to be called, or a `loan` is to begin, once this connection's pending output has been written.
    var wantsNotice = false
    /// Whether the messages queued for this connection alone, not counting broadcasts, have exceeded `subscriberBytes`.
    /// All further messages are then dropped.
    var hasOverrun = false
    /// Set from the moment a slow subscriber is dropped until `resumeSending`. Messages are discarded meanwhile,
    /// because the handler does not know yet that the client has missed some.
    var isCutOff = false
    /// Whether reading is paused, by `ClientServer.hold` or because the handler transfers a body.
    var isHeld = false
    /// Whether the client speaks a line protocol such as NATS. Unframed output alone does not show that, because event
    /// streams over HTTP/1.0 are unframed too.
    var isLineProtocol: Bool { framing == .bare && !isHTTP10 }
    /// Whether the connection was accepted beyond the connection limit, for one request only.
    var isSpare = false
    /// Whether the client uses TLS.
    var isSecured: Bool { socket.tls != nil }
    var remote: SocketAddress?
    /// Whether input processing is deferred to a later iteration.
    var isYielding = false
    /// Whether the client connected from a loopback address without TLS.
    var isLocal: Bool { !isSecured && remote?.isLoopback == true }
    var peer: TLSPeer?
    /// Cross-origin header lines for the next response.
    var originLines: [UInt8] = []
    /// Whether the request uses HTTP/1.0, which has no chunked encoding and needs keep-alive confirmed in each
    /// response.
    var isHTTP10 = false
    /// The number of the subscribed channel, or -1.
    var channel: Int32 = -1
    /// The connection's index among the subscribers of its broadcast channel (`fanout`).
    var member: Int32 = -1
    var fanout: Fanout?
    /// The write position of the broadcast channel's ring buffer when this connection subscribed.
    var joinedAt: UInt64 = 0
    /// The code to pass to `ClientHandler.closed`.
    var closeCode: UInt16 = 1006
    /// The time of the last activity, in seconds of the loop's clock.
    var lastActivity: UInt32
    /// The time from which the current request's timeout is measured, or 0 between requests. It starts at the first
    /// byte, and moves forward as the body arrives (see `ClientServer.timeoutError`).
    var requestStart: UInt32 = 0
    /// The number of request bytes that have already extended the request's timeout, by moving `requestStart` forward.
    var creditedBytes = 0
    /// When to stop waiting for a closing connection, in seconds of the loop's clock.
    var deadline: UInt32 = .max
    /// In the phase `finishing`: for how many seconds the client may read nothing.
    var patienceSeconds: UInt32 = 0

    /// Whether the handler can send messages.
    var isOpen: Bool { phase == .webSocket || phase == .eventStream || phase == .lines }

    /// Takes ownership of the socket's descriptor.
    init(_ id: ConnectionID, _ socket: StreamSocket, now: UInt32) {
        self.id = id
        self.socket = socket
        lastActivity = now
    }

    /// The memory that the connection's input takes.
    var inputBytes: Int {
        input.reserved + parser.decoded.capacity + (receiver?.assembly.capacity ?? 0) + retainedBytes
            + socket.reservedInput
    }

    /// The memory that the connection's own output takes.
    var outputBytes: Int { output.reserved + socket.reservedOutput }

    func discardInput() {
        input.clear()
        parser.reset()
        (receiver, unreadBody, isHeld) = (nil, nil, false)
    }

    /// Shifts all timers by the seconds for which the process was not running.
    func shiftDeadlines(_ late: UInt32, now: UInt32) {
        lastActivity = min(now, lastActivity + late)
        if requestStart != 0 { requestStart = min(now, requestStart + late) }
        if deadline != .max { deadline += late }
    }

    deinit { _ = Glibc.close(descriptor) }
}
