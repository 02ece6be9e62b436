import CRDT
import Gossip

/// A set of node indices, stored as a bit mask.
struct NodeSet: OptionSet, Hashable, Sendable {
    let rawValue: UInt64
    init(rawValue: UInt64) { self.rawValue = rawValue }
    init(_ nodes: some Sequence<Int>) { rawValue = nodes.reduce(0) { $0 | 1 << UInt64($1) } }

    func contains(node: Int) -> Bool { rawValue >> UInt64(node) & 1 == 1 }
}

/// A directed network cut: packets from `from` to `to` are dropped.
struct Cut: Hashable, Sendable {
    let from: NodeSet
    let to: NodeSet

    /// Cuts both directions between two groups.
    static func between(_ a: [Int], _ b: [Int]) -> [Cut] {
        [Cut(from: NodeSet(a), to: NodeSet(b)), Cut(from: NodeSet(b), to: NodeSet(a))]
    }

    /// Cuts only the direction from `from` to `to`.
    static func oneWay(from: [Int], to: [Int]) -> [Cut] { [Cut(from: NodeSet(from), to: NodeSet(to))] }
}

/// The network model: latency, bandwidth, loss and partitions. It only makes the random decisions, and `Cluster`
/// delivers the packets.
struct Network {
    var latencyUs: UInt64
    var jitterUs: UInt64
    var lossRate: Double
    var duplicateRate: Double
    var reorderRate: Double
    var bytesPerMs: UInt64
    /// TCP_USER_TIMEOUT: the kernel closes a connection whose data stays unacknowledged for this long (RFC 5482).
    static let userTimeoutUs: UInt64 = 5_000_000
    /// The timeout of a connection attempt.
    static let dialTimeoutUs: UInt64 = 2_000_000
    /// The time after which TCP keep-alive detects a dead connection that is otherwise idle.
    static let keepAliveUs: UInt64 = 1_815_000_000
    /// The interval and the maximum number of retransmissions of a close notification.
    static let closeRetryUs: UInt64 = 500_000
    static let maxCloseRetries = 30
    /// The number of bytes that a socket accepts while its connection is stalled.
    static let socketBuffer = 256 << 10
    /// A node gets `Input.linkDrained` when it has written this many bytes, and at most this many are waiting to be sent.
    static let drainMark = 64 << 10

    /// The current burst of faults, and the number of bursts so far.
    var burst: Burst?
    var bursts = 0
    /// The slowdown factor of each directed pair of machines; empty if no link was slowed.
    private var slowTimes: [UInt64] = []
    /// The speed at which each slow machine reads a connection. The rest waits in its buffers, which the sender does not see.
    var readBytesPerMs: [Int: UInt64] = [:]

    private var rng: SeededRandom
    /// A fixed latency factor for each directed pair, in 64ths, which makes latencies asymmetric.
    private var slowness: [UInt64]
    private let size: Int
    private var blockedFrom: [UInt64]

    init(_ options: Options, rng: SeededRandom) {
        latencyUs = options.latencyUs
        jitterUs = options.jitterUs
        lossRate = options.lossRate
        duplicateRate = options.duplicateRate
        reorderRate = options.reorderRate
        bytesPerMs = options.bytesPerMs
        size = options.size
        self.rng = rng
        slowness = []
        blockedFrom = [UInt64](repeating: 0, count: options.size)
        for _ in 0..<options.size * options.size { slowness.append(64 + self.rng.below(64)) }
    }

    var cuts: [Cut] = [] {
        didSet {
            for node in 0..<size {
                blockedFrom[node] = cuts.reduce(0) { $1.from.contains(node: node) ? $0 | $1.to.rawValue : $0 }
            }
        }
    }

    /// Whether packets from `a` to `b` are dropped. A machine always reaches itself.
    func isCut(_ a: Int, _ b: Int) -> Bool { a != b && blockedFrom[a] >> UInt64(b) & 1 == 1 }

    /// Paths on which TCP frames above a size are lost, as with a wrong MTU. Datagrams are not affected.
    var blackHole: (paths: [Cut], aboveBytes: Int) = ([], 0)

    func dropsFrame(bytes: Int, _ a: Int, _ b: Int) -> Bool {
        bytes > blackHole.aboveBytes
            && blackHole.paths.contains { $0.from.contains(node: a) && $0.to.contains(node: b) }
    }

    var currentLoss: Double { max(lossRate, burst?.lossRate ?? 0) }
    var currentDuplicates: Double { max(duplicateRate, burst?.duplicateRate ?? 0) }

    /// Slows both directions of the link between two machines by the factor `times`.
    mutating func slow(_ a: Int, _ b: Int, times: UInt64) {
        if slowTimes.isEmpty { slowTimes = [UInt64](repeating: 1, count: size * size) }
        slowTimes[a * size + b] = times
        slowTimes[b * size + a] = times
    }

    mutating func restoreSpeed(_ a: Int, _ b: Int) { if !slowTimes.isEmpty { slow(a, b, times: 1) } }

    mutating func restoreAllSpeeds() { slowTimes = [] }

    private func slowdown(_ a: Int, _ b: Int) -> UInt64 { slowTimes.isEmpty ? 1 : slowTimes[a * size + b] }

    /// Whether the link from `a` to `b` is slowed, or drops large frames.
    func isImpaired(_ a: Int, _ b: Int) -> Bool { slowdown(a, b) > 1 || dropsFrame(bytes: .max, a, b) }

    /// The current bandwidth from `a` to `b`. A slowdown never reduces it below 100 bytes per millisecond (800 kbit/s).
    func bytesPerMs(_ a: Int, _ b: Int) -> UInt64 { max(min(bytesPerMs, 100), bytesPerMs / slowdown(a, b)) }

    mutating func happens(_ rate: Double) -> Bool {
        rate > 0 && Double(rng.next() >> 11) * 0x1p-53 < rate
    }

    /// A random one-way latency from `a` to `b`, in microseconds.
    mutating func delay(_ a: Int, _ b: Int) -> UInt64 {
        if a == b { return 10 + rng.below(20) }
        var jitter = rng.below(max(jitterUs, burst?.jitterUs ?? 0) + 1)
        if rng.below(16) == 0 { jitter *= 1 + rng.below(8) }
        return latencyUs * slowness[a * size + b] / 64 * slowdown(a, b) + jitter
    }

    /// The extra delay of a frame through packet loss, in microseconds. The timeout starts at 200 ms and doubles.
    mutating func retransmissionDelay() -> UInt64 {
        var delay: UInt64 = 0
        var timeout: UInt64 = 200_000
        while happens(currentLoss), timeout < 2_000_000 {
            delay += timeout
            timeout *= 2
        }
        return delay
    }

    /// The duration of a request and its response on a connection, drawn from another generator than the network's.
    func roundTripUs(_ a: Int, _ b: Int, using other: inout SeededRandom) -> UInt64 {
        var copy = self
        copy.rng = SeededRandom(seed: other.next())
        return copy.delay(a, b) + copy.delay(b, a) + copy.retransmissionDelay()
    }

    /// The extra delay of a reordered datagram, in microseconds; nil if it is not reordered.
    mutating func detour() -> UInt64? {
        happens(reorderRate) ? 2_000 + rng.below(40_000) : nil
    }

    mutating func roll(below bound: UInt64) -> UInt64 { rng.below(bound) }
}

/// A TCP connection between two machines. Each end has its own view of whether the connection is open.
struct Connection {
    struct End {
        let node: Int
        let life: Int
        var isOpen = false
        /// Whether this end has completed the handshake.
        var wasOpen = false
        /// The frames that this end has written and the peer has not received, starting at index `head`.
        var queue: [[UInt8]] = []
        var head = 0
        var queuedBytes = 0
        /// The time at which all written bytes have been transmitted.
        var freeAt: UInt64 = 0
        /// The arrival time of the last frame. Later frames arrive after it, which preserves their order.
        var lastArrival: UInt64 = 0
        /// The number of frames that would have arrived but for a partition.
        var held = 0
        var isStalled = false
        /// The token of the running TCP_USER_TIMEOUT timer; nil if none is running.
        var waiting: Int?
        var waits = 0
        /// The bytes written since the last `Input.linkDrained`.
        var unreportedBytes = 0
        var needsDrain: Bool { unreportedBytes >= Network.drainMark }
        var drainIsDue = false
        /// Whether this end was closed gracefully and its queued frames are still being delivered.
        var isFlushing = false

        init(node: Int, life: Int) {
            self.node = node
            self.life = life
        }

        mutating func dropQueue() {
            queue = []
            head = 0
            queuedBytes = 0
            held = 0
        }

        mutating func takeFirst() -> [UInt8]? {
            guard head < queue.count else { return nil }
            let frame = queue[head]
            queue[head] = []
            head += 1
            queuedBytes -= frame.count
            if head == queue.count {
                queue.removeAll(keepingCapacity: true)
                head = 0
            }
            return frame
        }
    }

    /// The dialling end has index 0.
    var ends: [End]
    /// The address that was dialled.
    let address: Address
    /// The cluster key that both ends use; nil in a run without encryption.
    var key: ClusterKey.ID?
}
