import CRDT
import Engine
import NodeCore
import Transport

/// The fast path for `POST /api/events`. A request whose head (its request line and headers) is identical to an earlier
/// one reuses that request's route, caller and ack level. Such posts are collected during one event loop iteration, and
/// reach the core as a single input, a *burst*.
struct PlainPosts {
    /// The size limit for the bodies of one batch of posts. A post that would exceed it starts a new batch.
    private static let maximumBytes = 64 << 10

    /// The cached routing result for a request head.
    struct Known {
        let request: Request
        let credential: Credential
        let account: ClientAccount
        let ack: AckLevel
    }

    /// The cached heads, indexed by the lowest two bits of `HTTPRequestHead.serial`. A serial of 0 marks an empty slot.
    private var heads: InlineArray<4, (serial: UInt64, label: UInt8, isLocal: Bool)> = .init(repeating: (0, 0, false))
    /// The routing results for `heads`. They are stored separately so that reading `heads`, as every post does, needs
    /// no reference counting.
    private var known: InlineArray<4, Known?> = .init(repeating: nil)
    /// The burst that is being collected: its route and caller, its head, and its posts.
    private var route: Known?
    private var serial: UInt64 = 0
    private var items: [NodeCore.BurstItem] = []
    private var bodies: [UInt8] = []

    /// Caches the routing of a head. Later requests with this head have the same route, and the same caller if
    /// `isLocal` matches. `label` names the route in metrics.
    mutating func remember(
        head serial: UInt64, _ request: Request, by credential: Credential, _ account: ClientAccount, ack: AckLevel,
        label: UInt8,
        isLocal: Bool
    ) {
        heads[Int(serial & 3)] = (serial, label, isLocal)
        known[Int(serial & 3)] = Known(request: request, credential: credential, account: account, ack: ack)
    }

    /// Clears the cache, so that later requests are routed again. Posts that are already collected are unaffected.
    mutating func clearHeadCache() { heads = .init(repeating: (0, 0, false)) }

    /// Looks up a head in the cache. Returns its metrics label and whether its client was local, or nil on a miss.
    func head(_ serial: UInt64) -> (label: UInt8, isLocal: Bool)? {
        let head = heads[Int(serial & 3)]
        return serial != 0 && head.serial == serial ? (head.label, head.isLocal) : nil
    }

    /// Whether a post with a cached head can join the current burst.
    func fits(_ serial: UInt64, bodyBytes: Int) -> Bool {
        (items.isEmpty || serial == self.serial) && bodies.count + bodyBytes <= Self.maximumBytes
    }

    var count: Int { items.count }

    /// Adds a post to the burst. Unless the burst is empty, `fits` must have returned true.
    mutating func add(_ id: RequestID, head serial: UInt64, _ body: RawSpan) {
        if items.isEmpty { (self.serial, route) = (serial, known[Int(serial & 3)]) }
        let start = bodies.count
        bodies.append(copying: body)
        items.append((id, start..<bodies.count))
    }

    /// The input for the posts that were collected, its bytes and its route; nil if there are none.
    mutating func take() -> (NodeCore.Input, [UInt8], Known)? {
        guard let route = route.take() else { return nil }
        let items = exchange(&self.items, with: [])
        self.items.reserveCapacity(items.count)
        return (.burst(route.request, by: route.credential, items, ack: route.ack), exchange(&bodies, with: []), route)
    }

    /// Takes back the buffer of the last burst for reuse.
    mutating func reuse(_ bytes: consuming [UInt8]) {
        bodies = bytes
        bodies.removeAll(keepingCapacity: true)
    }
}
