/// Identifies a link, which is a TCP connection to a peer. Ids are never reused within a process.
public struct TransportLinkID: Hashable, Comparable, Sendable {
    public let rawValue: UInt64
    public init(_ rawValue: UInt64) { self.rawValue = rawValue }
    /// Orders links from oldest to newest.
    public static func < (a: Self, b: Self) -> Bool { a.rawValue < b.rawValue }
}

/// Receives the events of `Links`. Methods are called on the event loop's thread, and never from within a call to
/// `Links`.
public protocol LinksHandler: AnyObject {
    /// A link is open. `dialled` is the address passed to `dial`, or nil for an inbound link. `key` is the pre-shared
    /// key that authenticated both ends, or nil for a plaintext link.
    func linkOpened(_ link: TransportLinkID, dialled: SocketAddress?, key: LinkKey?)
    /// A `dial` has failed. `isRefused` is true if TCP connected but the handshake failed, usually for lack of a common
    /// key.
    func dialFailed(_ address: SocketAddress, realm: String, isRefused: Bool)
    /// An inbound connection failed the TLS handshake, usually for lack of a common key.
    func handshakeFailed(_ remote: SocketAddress, reason: String)
    /// A complete frame has arrived. `body` excludes the length prefix and is valid only during this call.
    func linkFrame(_ link: TransportLinkID, _ body: RawSpan)
    /// After frames were written, the link's pending output has fallen below `LinkSettings.drainedBytes`.
    func linkDrained(_ link: TransportLinkID)
    /// An open link was closed by either side.
    func linkClosed(_ link: TransportLinkID)
}

/// The limits and timeouts of `Links`.
public struct LinkSettings: Sendable {
    /// The maximum frame size without the length prefix. A larger frame closes the link.
    public var frameBytes = 16 << 20
    /// The maximum size of a link's first frame. It is lower because the peer has not identified itself yet.
    public var helloBytes = 64 << 10
    /// The maximum number of inbound links per host that have not sent a frame yet.
    public var silent = 16
    /// The maximum pending output of a link. Exceeding it closes the link.
    public var unsentBytes = 64 << 20
    /// The maximum number of inbound links. Further connections are closed immediately.
    public var inbound = 1_024
    /// The timeout for connecting, and separately for the outbound TLS handshake.
    public var dialMs: UInt64 = 2_000
    /// The `TCP_USER_TIMEOUT`: how long sent data may remain unacknowledged before the kernel closes the link (RFC
    /// 5482).
    public var unacknowledgedMs: Int32 = 5_000
    /// The idle time before TCP keep-alive probes start. Failure detection runs over UDP and is much faster, so these
    /// probes only clean up lost links and keep firewalls from dropping idle ones. They are infrequent because their
    /// cost grows with the cluster size even when it is idle.
    public var keepAliveSeconds: Int32 = 1_800
    /// The threshold for `LinksHandler.linkDrained`.
    public var drainedBytes = 64 << 10
    /// The timeout for an inbound TLS handshake.
    public var handshakeMs: UInt64 = 10_000
    /// The maximum number of concurrent inbound handshakes. Beyond it, the oldest is aborted.
    public var handshakes = 64
    /// The rate limit for inbound handshakes per remote host, which protects the CPU. Loopback addresses are exempt.
    public var handshakesPerSecond = 20
    /// The time allowed for a closing link to send its last frames.
    public var hangUpMs: UInt64 = 5_000

    public init() {}
}

/// Statistics of `Links`. They are totals since startup, except for `open`.
public struct LinkCounters: Equatable, Sendable {
    /// Currently connected links, including those in the handshake.
    public var open = 0
    public var dialsFailed = 0
    /// Inbound connections rejected because of a limit or a system error.
    public var refused = 0
    public var framesIn = 0
    public var framesOut = 0
    public var bytesIn = 0
    public var bytesOut = 0
    /// Links closed because a frame exceeded the size limit.
    public var oversized = 0
    /// Links closed because their pending output exceeded the limit.
    public var overflowed = 0
    /// Links closed because of a socket or TLS error.
    public var errors = 0
    /// Inbound connections that failed the TLS handshake.
    public var failedHandshakes = 0

    public init() {}
}

/// The traffic of one link since it was opened.
public struct LinkTraffic: Equatable, Sendable {
    public var id: TransportLinkID
    public var framesIn: Int
    public var framesOut: Int
    public var bytesIn: Int
    public var bytesOut: Int
    /// The pending output that the socket has not accepted yet.
    public var unsentBytes: Int
}
