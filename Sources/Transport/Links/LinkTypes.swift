/// One TCP connection to another process. Numbers are never reused while the process lives.
public struct TransportLinkID: Hashable, Comparable, Sendable {
    /// The number.
    public let rawValue: UInt64
    /// Wraps a number that `Links` gave.
    public init(_ rawValue: UInt64) { self.rawValue = rawValue }
    /// Orders by number, that is by age.
    public static func < (a: Self, b: Self) -> Bool { a.rawValue < b.rawValue }
}

/// Receives the frames of links. All calls come on the loop's thread, between calls into `Links` and never inside one.
public protocol LinksHandler: AnyObject {
    /// A connection is open. `dialled` is the address that was given to `dial`, nil if the other side dialled. Both ends have
    /// proven that they have `key`; nil if they need none.
    func linkOpened(_ link: TransportLinkID, dialled: SocketAddress?, key: LinkKey?)
    /// `dial` has failed. `isRefused` if somebody listens there who has none of the realm's keys.
    func dialFailed(_ address: SocketAddress, realm: String, isRefused: Bool)
    /// Somebody connected, but has none of this node's keys.
    func handshakeFailed(_ remote: SocketAddress, reason: String)
    /// A whole frame came. Its bytes, without the length, are lent for the call.
    func linkFrame(_ link: TransportLinkID, _ body: RawSpan)
    /// The socket has taken the written frames, except for less than 64 KiB. Called once after each time that frames
    /// had to wait.
    func linkDrained(_ link: TransportLinkID)
    /// The link is closed, by either side. Not called after `dialFailed`.
    func linkClosed(_ link: TransportLinkID)
}

/// The limits of links.
public struct LinkSettings: Sendable {
    /// The longest frame in bytes, without its length field. A longer one closes the link.
    public var frameBytes = 16 << 20
    /// The longest first frame in bytes: the other end has not said who it is yet.
    public var helloBytes = 64 << 10
    /// The most links from one address that have sent no frame.
    public var silent = 16
    /// The most unsent bytes of one link. More close it.
    public var unsentBytes = 64 << 20
    /// The most links that others may open. Further ones are closed at once.
    public var inbound = 1_024
    /// How long a dial may take, in milliseconds.
    public var dialMs: UInt64 = 2_000
    /// How long bytes may stay without an acknowledgement before the system closes the link (RFC 5482), in
    /// milliseconds.
    public var unacknowledgedMs: Int32 = 5_000
    /// After how many silent seconds the system checks whether the other end still exists. Dead peers are noticed
    /// earlier, by their silence on UDP. This only frees lost links, and keeps firewalls from dropping an idle
    /// connection after an hour. It is rare, because its cost grows with the size of the cluster even if all peers are
    /// idle.
    public var keepAliveSeconds: Int32 = 1_800
    /// Below this many unsent bytes a link counts as drained.
    public var drainedBytes = 64 << 10
    /// How long the two ends may take to prove that they have the same key, in milliseconds.
    public var handshakeMs: UInt64 = 10_000
    /// The most connections of others that have not proven it yet. Of more, the oldest are closed.
    public var handshakes = 64
    /// How many such connections one host may open in a second: each costs about a millisecond of processor time.
    public var handshakesPerSecond = 20
    /// How long a link that is being closed may take to send its last frames, in milliseconds.
    public var hangUpMs: UInt64 = 5_000

    /// The defaults.
    public init() {}
}

/// Counts since the start, unless said otherwise.
public struct LinkCounters: Equatable, Sendable {
    /// Open links.
    public var open = 0
    /// Dials that failed.
    public var dialsFailed = 0
    /// Incoming connections that the limit or the system refused.
    public var refused = 0
    /// Frames that came.
    public var framesIn = 0
    /// Frames that were written.
    public var framesOut = 0
    /// Bytes read.
    public var bytesIn = 0
    /// Bytes handed to the operating system.
    public var bytesOut = 0
    /// Links closed for a frame above the limit.
    public var oversized = 0
    /// Links closed for too many unsent bytes.
    public var overflowed = 0
    /// Links that failed.
    public var errors = 0
    /// Connections of others who have none of this node's keys.
    public var failedHandshakes = 0

    /// All zero.
    public init() {}
}

/// The traffic of one link since it was opened.
public struct LinkTraffic: Equatable, Sendable {
    /// The link.
    public var id: TransportLinkID
    /// Frames that came.
    public var framesIn: Int
    /// Frames that were written.
    public var framesOut: Int
    /// Bytes read.
    public var bytesIn: Int
    /// Bytes handed to the operating system.
    public var bytesOut: Int
    /// Bytes written that the operating system has not taken yet.
    public var unsentBytes: Int
}
