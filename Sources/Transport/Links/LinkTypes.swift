/// Identifies a link, which is a TCP connection to a peer. Ids are never reused within a process.
package struct TransportLinkID: Hashable, Comparable, Sendable {
    package let rawValue: UInt64
    package init(_ rawValue: UInt64) { self.rawValue = rawValue }
    /// Orders links from oldest to newest.
    package static func < (a: Self, b: Self) -> Bool { a.rawValue < b.rawValue }
}

/// Receives the events of `Links`. Methods are called on the event loop's thread, and never from within a call to
/// `Links`.
package protocol LinksHandler: AnyObject {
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
    /// The link has sent at least `LinkSettings.drainedBytes` since the last call, and less than that is pending. A handler
    /// that pauses after a larger amount is therefore always called again.
    func linkDrained(_ link: TransportLinkID)
    /// An open link was closed by either side.
    func linkClosed(_ link: TransportLinkID)
}

/// The limits and timeouts of `Links`.
package struct LinkSettings: Sendable {
    /// The maximum frame size without the length prefix. A larger frame closes the link.
    package var frameBytes = 16 << 20
    /// The maximum size of a link's first frame. It is lower because the peer has not identified itself yet.
    package var helloBytes = 64 << 10
    /// The maximum number of inbound links per host that have not sent a frame yet.
    package var silent = 16
    /// The maximum pending output of a link. Exceeding it closes the link.
    package var unsentBytes = 64 << 20
    /// The maximum number of inbound links. Further connections are closed immediately.
    package var inbound = 1_024
    /// The timeout for connecting, and separately for the outbound TLS handshake.
    package var dialMs: UInt64 = 2_000
    /// The `TCP_USER_TIMEOUT`: how long sent data may remain unacknowledged before the kernel closes the link (RFC
    /// 5482).
    package var unacknowledgedMs: Int32 = 5_000
    /// The idle time before TCP keep-alive probes start. Failure detection runs over UDP and is much faster, so these
    /// probes only clean up lost links and keep firewalls from dropping idle ones. They are infrequent because their
    /// cost grows with the cluster size even when it is idle.
    package var keepAliveSeconds: Int32 = 1_800
    /// The threshold for `LinksHandler.linkDrained`.
    package var drainedBytes = 64 << 10
    /// The timeout for an inbound TLS handshake.
    package var handshakeMs: UInt64 = 10_000
    /// The maximum number of concurrent inbound handshakes. Beyond it, the oldest is aborted.
    package var handshakes = 64
    /// The rate limit for inbound handshakes per remote host, which protects the CPU. Loopback addresses are exempt.
    package var handshakesPerSecond = 20
    /// The time allowed for a closing link to send its last frames.
    package var hangUpMs: UInt64 = 5_000
    /// The maximum number of inbound bulk connections, each of which occupies a thread. Further ones are closed.
    package var inboundBulk = 64
    /// How long a bulk connection may make no progress. The dialling end gives up sooner, since it can try another peer.
    package var bulkStallMs: (dialling: Int32, accepting: Int32) = (5_000, 30_000)

    package init() {}
}

/// Statistics of `Links`. They are totals since startup, except for `open`.
package struct LinkCounters: Equatable, Sendable {
    /// The TCP connections to peers that are open now, including those still in the TLS handshake.
    package var open = 0
    package var dialsFailed = 0
    /// Inbound connections rejected because of a limit or a system error.
    package var refused = 0
    package var framesIn = 0
    package var framesOut = 0
    package var bytesIn = 0
    package var bytesOut = 0
    /// Links closed because a frame exceeded the size limit.
    package var oversized = 0
    /// Links closed because their pending output exceeded the limit.
    package var overflowed = 0
    /// Links closed because of a socket or TLS error.
    package var errors = 0
    /// Inbound connections that failed the TLS handshake.
    package var failedHandshakes = 0

    package init() {}
}

/// The traffic of one link since it was opened.
package struct LinkTraffic: Equatable, Sendable {
    package var id: TransportLinkID
    package var framesIn: Int
    package var framesOut: Int
    package var bytesIn: Int
    package var bytesOut: Int
    /// The pending output that the socket has not accepted yet.
    package var unsentBytes: Int
}
