import Glibc

/// One connection of a client. Numbers are never reused while the process lives.
public struct ConnectionID: Hashable, Comparable, Sendable {
    /// The server's number.
    public let rawValue: UInt64
    /// Wraps a number that the server gave.
    public init(_ rawValue: UInt64) { self.rawValue = rawValue }
    /// Orders by number, that is by age.
    public static func < (a: Self, b: Self) -> Bool { a.rawValue < b.rawValue }

    /// From the lowest bit: 24 for the slot in the table, 6 for the server, 34 that count connections.
    init(serial: UInt64, server: Int, slot: Int) { rawValue = serial << 30 | UInt64(server) << 24 | UInt64(slot) }
    var slot: Int { Int(rawValue & 0xff_ffff) }
    /// The number of the server that has the connection (`ClientSettings.server`).
    public var server: Int { Int(rawValue >> 24 & 0x3f) }
}

/// A group of connections that get the same messages: either WebSockets or event streams. The caller chooses small
/// numbers, since they are indexes of an array.
public struct BroadcastChannel: Hashable, Sendable {
    /// The caller's number.
    public let rawValue: UInt32
    /// Wraps the caller's number.
    public init(_ rawValue: UInt32) { self.rawValue = rawValue }
}

/// Answers clients. All calls come on the loop's thread, between calls into the server and never inside one.
public protocol ClientHandler: AnyObject {
    /// A whole request came. Answer it with `answer`, `upgrade` or `stream`, now or later (but `upgrade` only now). The
    /// next request of this connection comes after the answer, unless `allowPipelining` was called. The ranges of `head` point into `bytes`. These and
    /// `body` are lent for the call.
    func request(_ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan, body: RawSpan)
    /// The client went away before its request was answered.
    func abandoned(_ connection: ConnectionID)
    /// The client has closed its side while its request waits for the answer. Most such clients are gone.
    func closing(_ connection: ConnectionID)
    /// A whole message came from a WebSocket client. It is lent for the call.
    func message(_ connection: ConnectionID, _ kind: WebSocketMessage, _ bytes: RawSpan)
    /// A client connected where lines are spoken (`ClientServer.listen(on:isLineProtocol:)`). Returns what it is told first, before
    /// it has to speak TLS if the connection is to be secured.
    func greeting(_ remote: SocketAddress?, isSecured: Bool) -> [UInt8]
    /// Such a client has sent something. Returns how many bytes were used; the rest comes again, with more behind it. The bytes
    /// are lent for the call.
    func received(_ connection: ConnectionID, _ bytes: RawSpan) -> Int
    /// A WebSocket, an event stream or a connection of lines is closed, by either side. The code is 1006 if the client closed it without a
    /// close frame.
    func closed(_ connection: ConnectionID, code: UInt16)
    /// A WebSocket or an event stream reads too slowly: it exceeds `ClientSettings.subscriberBytes`. It was removed
    /// from its channel, and its unsent messages were dropped. `mark` is that of the last broadcast that it gets, nil
    /// if it got none from this channel. Messages to it are dropped until `resumeSending`; for good if its own bytes exceed the
    /// limit.
    func overran(_ connection: ConnectionID, mark: UInt64?)
    /// The answer to `notify`: the socket has taken everything that was sent and broadcast to the connection before.
    func emptied(_ connection: ConnectionID)
    /// The server has passed on requests that had waited, at the end of a turn. A handler that collects requests until
    /// `EventLoop.onTurnEnd` has to act on these now.
    func passedWaitingRequests()
    /// After `drain`: the last connection is gone.
    func drained()
    /// All connections are taken (`ClientSettings.connections`), and another client came. Must not call the server.
    func connectionLimitReached()
    /// A peer's frame came instead of a request: somebody took this port for the one for peers. Must not call the server.
    func receivedPeerFrame(_ remote: SocketAddress)
}

extension ClientHandler {
    /// Waits for the rest.
    public func closing(_ connection: ConnectionID) {}
    /// Collects nothing.
    public func passedWaitingRequests() {}
    /// Says nothing.
    public func greeting(_ remote: SocketAddress?, isSecured: Bool) -> [UInt8] { [] }
    /// Ignores it.
    public func received(_ connection: ConnectionID, _ bytes: RawSpan) -> Int { bytes.byteCount }
}

/// The limits of client connections.
public struct ClientSettings: Sendable {
    /// Limits of a request in bytes.
    public var request = HTTPParser.Limits()
    /// The longest message of a WebSocket client, in bytes.
    public var messageBytes = 1 << 20
    /// How long a head may take to arrive (408), in seconds.
    public var headSeconds: UInt32 = 10
    /// How far a request may fall behind the rate `bodyBytesPerSecond` before it gets 408, in seconds.
    public var requestSeconds: UInt32 = 30
    /// The slowest sustained rate at which a body may arrive.
    public var bodyBytesPerSecond = 1 << 10
    /// How long a connection may be silent before it is closed, in seconds.
    public var idleSeconds: UInt32 = 75
    /// After how many silent seconds a WebSocket client is pinged, and how often an event stream gets an empty comment,
    /// which keeps proxies from ending it.
    public var pingSeconds: UInt32 = 30
    /// After how many seconds without an acknowledgement by the client's system an event stream is closed
    /// (`TCP_USER_TIMEOUT`). There is no other sign of life from such a client. The time is long, because an agent that
    /// pauses for a while looks the same as a dead one.
    public var unacknowledgedSeconds: UInt32 = 300
    /// How long the client may take to close a conversation after us, in seconds.
    public var closeSeconds: UInt32 = 5
    /// While a connection has more unsent bytes of answers than this, its requests are not read.
    public var unsentBytes = 1 << 20
    /// How many bytes of its channel a subscriber may lag behind, and how many bytes of its own may wait.
    public var subscriberBytes = 8 << 20
    /// The number of this server among those that share a handler, 0...63.
    public var server = 0
    /// The most open connections. Beyond them, `spareConnections` more are accepted for one request each
    /// (`ClientServer.isSpare`), so that a full server can still be asked how it is. For a further one, the oldest of these
    /// that has asked nothing is closed.
    public var connections = 100_000
    /// See `connections`.
    public var spareConnections = 16
    /// Whole header lines, each ending with CR LF, that every answer carries.
    public var standardHeaders = "X-Content-Type-Options: nosniff\r\n"

    /// The defaults.
    public init() {}
}

/// Counts since the start, unless said otherwise.
public struct TransportCounters: Equatable, Sendable {
    /// Connections taken in.
    public var accepted = 0
    /// Connections that are open now.
    public var open = 0
    /// WebSocket connections that are open now.
    public var webSockets = 0
    /// Connections where lines are spoken that are open now.
    public var lineClients = 0
    /// Event streams that are open now.
    public var eventStreams = 0
    /// Connections that the operating system or the limit refused.
    public var refusedConnections = 0
    /// Whole requests.
    public var requests = 0
    /// Requests refused before they reached the handler.
    public var badRequests = 0
    /// WebSocket messages from clients.
    public var messages = 0
    /// WebSocket clients that broke the protocol.
    public var badFrames = 0
    /// Bytes read from clients.
    public var bytesIn = 0
    /// Bytes handed to the operating system for clients.
    public var bytesOut = 0
    /// Writes of broadcast messages to one subscriber's socket.
    public var deliveries = 0
    /// How often a subscriber lost messages because it read too slowly.
    public var slowSubscribers = 0
    /// Connections that failed while they were written to.
    public var sendErrors = 0
    /// Connections closed because they were silent or did not finish in time.
    public var timeouts = 0

    /// All zero.
    public init() {}
}

/// One connection: its state, and the bytes that wait. Empty buffers take no memory.
final class ClientConnection {
    enum Phase {
        /// Requests and answers.
        case http
        /// Frames.
        case webSocket
        /// Bytes either way, which the handler understands.
        case lines
        /// An endless answer. Bytes from the client are ignored.
        case eventStream
        /// We have sent a close frame, and wait for that of the client.
        case closing
        /// The unsent bytes are sent, then the connection ends. Nothing more is read.
        case finishing
        /// Our side is closed. We wait for the client's end, since closing earlier could reset the connection before it
        /// reads the last answer.
        case lingering
    }

    let id: ConnectionID
    let descriptor: Int32
    var phase = Phase.http
    var input = ByteBuffer()
    var output = ByteBuffer()
    var parser = HTTPParser()
    var receiver: WebSocketReceiver?
    /// What epoll watches for.
    var watched: Readiness = .read
    /// How many requests the handler has and has not answered. More than one only if they have the head `orderedHead`.
    var waiting = 0
    var isWaiting: Bool { waiting > 0 }
    /// A head whose requests the handler answers in order (`HTTPRequestHead.serial`); 0 for none.
    var orderedHead: UInt64 = 0
    /// The number of the current request from `setMetricsLabel`; 0 for none.
    var route: UInt8 = 0
    /// The start of the turn that brought the whole request, in microseconds of the loop's clock.
    var requestedAt: UInt64 = 0
    /// The current request is a `HEAD`.
    var isHead = false
    /// The connection closes after the current answer.
    var closesAfterResponse = false
    var isProcessing = false
    /// In the list of connections to flush.
    var isDirty = false
    /// In the list of connections with input to process.
    var isResuming = false
    /// The socket is full.
    var isFull = false
    /// The client will send no more.
    var hasEnded = false
    /// The connection has failed, and is destroyed at the end of the turn.
    var isDead = false
    var wasPinged = false
    /// The framing of messages to this connection; nil unless it is or was a WebSocket or an event stream.
    var framing: Framing?
    /// `notify` was called and not answered yet.
    var wantsNotice = false
    /// Its own bytes exceeded the limit, so all further messages are dropped.
    var hasOverrun = false
    /// It was removed from its channel, and the handler has not heard it yet. Messages from the handler until then
    /// would follow a gap, so they are dropped.
    var isCutOff = false
    /// The handler takes no more lines now (`ClientServer.hold`).
    var isHeld = false
    /// The client and the handler speak lines, no HTTP.
    var isLineProtocol: Bool { framing == .bare && !isHTTP10 }
    /// One of `ClientSettings.spareConnections`.
    var isSpare = false
    /// The client speaks TLS.
    var isSecured = false
    var remote: SocketAddress?
    /// Its input waits for a later turn of the loop.
    var isYielding = false
    /// The client is on this machine and speaks no TLS.
    var isLocal: Bool { !isSecured && remote?.isLoopback == true }
    var peer: TLSPeer?
    /// Header lines that let a page of another origin read the next answer; mostly empty.
    var originLines: [UInt8] = []
    /// The client speaks HTTP/1.0: it knows no chunks, and has to be told if the connection stays open.
    var isHTTP10 = false
    /// The number of its channel; -1 for none.
    var channel: Int32 = -1
    /// The index of the member in `fanout`.
    var member: Int32 = -1
    /// The channel of which it is a member.
    var fanout: Fanout?
    /// The position of the channel when it joined.
    var joinedAt: UInt64 = 0
    /// The close code for `closed`.
    var closeCode: UInt16 = 1006
    /// When the last byte came or went, in seconds of the loop's clock.
    var lastActivity: UInt32
    /// When the first byte of the arriving request came, plus the seconds that its body has earned; 0 for none.
    var requestStart: UInt32 = 0
    /// The bytes of that request that have already earned time.
    var creditedBytes = 0
    /// When to stop waiting for the client, while closing.
    var deadline: UInt32 = .max

    /// Whether the handler can send messages.
    var isOpen: Bool { phase == .webSocket || phase == .eventStream || phase == .lines }

    init(_ id: ConnectionID, _ descriptor: Int32, now: UInt32) {
        self.id = id
        self.descriptor = descriptor
        lastActivity = now
    }

    /// Moves all times of the connection by the seconds for which this process did not run.
    func shiftDeadlines(_ late: UInt32, now: UInt32) {
        lastActivity = min(now, lastActivity + late)
        if requestStart != 0 { requestStart = min(now, requestStart + late) }
        if deadline != .max { deadline += late }
    }

    deinit { _ = Glibc.close(descriptor) }
}
