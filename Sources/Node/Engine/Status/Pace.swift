import CRDT
import Gossip

/// Detects that this node is too slow for the writes of its cluster, before the requests that peers forward to it time out.
///
/// Such a node reads each link ever later, because entries queue up before it. Reports and forwarded requests wait in the same
/// queues, so it cannot see from them that it is behind. Under load, peers therefore send it their clocks. As in LEDBAT (RFC
/// 6817, section 2.4.2), the lowest difference from its own clock is the *base delay*, and anything more is queueing. The
/// clocks need not agree.
///
/// A node's *lag* is the queueing delay of its worst link, and it sends that with its clock. A node is lagging only if most
/// of its healthy peers have a much lower lag. So if all are equally busy, or one writer has a slow uplink, none is.
///
///     keepingUp ── lag above the limit ──► late ── still, at a later check ──► lagging ── calm for `holdMs` ──► keepingUp
///
/// A node that steps back loses load, and may seem to have recovered. So `holdMs` doubles with each relapse.
///
/// A frame has two varints: the sender's monotonic clock in microseconds, and its lag in milliseconds.
struct Pace: Sendable {
    /// Nodes of an earlier release send no clocks.
    static let firstVersion: UInt8 = 12

    /// The time between measurements, the lag at which a node steps back, and the first `holdMs`.
    struct Limits: Sendable {
        let intervalMs: UInt64, lagMs: UInt64, holdMs: UInt64

        /// A lag that has ended.
        var calmMs: UInt64 { lagMs / 3 }
    }

    enum State: Equatable, Sendable {
        case keepingUp
        case late(since: Instant)
        case lagging(calmSince: Instant?)
    }

    private struct Link: Sendable {
        /// In microseconds: the lowest difference of the clocks, and when it was last updated.
        var base: (difference: Int64, at: Instant)?
        var delayMs: UInt64 = 0
        var peerLagMs: UInt64 = 0
        var sentAt: Instant?
    }

    /// Fewer bytes in one interval fill no link.
    private static let busyBytes = 32 << 10
    /// An idle link gets a frame this often, which keeps its base delay current.
    private static let idleMs: UInt64 = 60_000
    /// The base delay may rise by one part in this many, because clocks drift.
    private static let drift: Int64 = 5_000
    /// A node that has kept up for this many first holds starts again with the first, and no hold is longer.
    private static let longestHold: UInt64 = 64

    /// The checks whose lags are remembered.
    private static let rememberedChecks = 256
    /// Lags that differ by less than this may differ by chance.
    private static let noiseMs: UInt64 = 50

    private(set) var state = State.keepingUp
    /// This node's lag at its latest checks, the oldest first.
    private var pastLags: [(at: Instant, ms: UInt64)] = []
    private var links: [ReplicaID: Link] = [:]
    private var holdMs: UInt64 = 0
    private var returnedAt: Instant?
    private var nextCheck = Instant(microseconds: 0)
    private var trafficBytes = 0

    var isLagging: Bool { if case .lagging = state { true } else { false } }
    var lagMs: UInt64 { links.values.map(\.delayMs).max() ?? 0 }

    /// When `check` is due. An idle node leaves that to its next tick.
    var wake: Instant? { trafficBytes >= Self.busyBytes || state != .keepingUp ? nextCheck : nil }

    /// Counts an entry or a live event that this node sends or receives.
    @inline(__always) mutating func noteTraffic(bytes: Int) { trafficBytes &+= bytes }

    /// Call it when a link to the peer opens or closes, because the peer may have another clock then.
    mutating func forget(_ peer: ReplicaID) { links[peer] = nil }

    mutating func receive(_ bytes: RawSpan, from peer: ReplicaID, now: Instant) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        let (clock, lagMs) = (try cursor.varint(bytes), try cursor.varint(bytes))
        guard clock < 1 << 62 else { throw .badValue(field: "clock") }
        var link = links[peer] ?? Link()
        let difference = Int64(now.microseconds) - Int64(clock)
        let risen = link.base.map { $0.difference + Int64(now.microseconds - $0.at.microseconds) / Self.drift }
        let base = min(risen ?? difference, difference)
        (link.base, link.delayMs, link.peerLagMs) = ((base, now), UInt64(difference - base) / 1_000, lagMs)
        links[peer] = link
    }

    func isDue(now: Instant) -> Bool { now >= nextCheck }

    /// Updates `state`, and returns the peers that need a `frame`.
    ///
    /// - Parameter peers: The linked peers. Those that are impaired are no measure for this node.
    mutating func check(_ limits: Limits, peers: [(id: ReplicaID, isImpaired: Bool)], now: Instant) -> [ReplicaID] {
        nextCheck = now.advanced(milliseconds: limits.intervalMs)
        let lagMs = lagMs
        let healthy = peers.filter { !$0.isImpaired }
        if pastLags.count == Self.rememberedChecks { pastLags.removeFirst() }
        pastLags.append((now, lagMs))
        let isOutrun = 2 * healthy.count { isFaster(links[$0.id] ?? Link(), now: now) } > healthy.count
        advance(lagMs: isOutrun ? lagMs : 0, limits, now: now)

        let isBusy = exchange(&trafficBytes, with: 0) >= Self.busyBytes || lagMs >= limits.calmMs
        return peers.map(\.id).filter { peer in
            let link = links[peer] ?? Link()
            let isIdleDue = link.sentAt.map { now.milliseconds(since: $0) >= Self.idleMs } ?? true
            // A peer's lag falls only with a frame that arrives in time.
            guard isBusy || isIdleDue || link.peerLagMs >= limits.calmMs else { return false }
            links[peer, default: link].sentAt = now
            return true
        }
    }

    /// Whether a peer has a much lower lag. Its report has waited in the link, so it is also compared with this node's lag
    /// at that time. Otherwise a sudden overload of all nodes would make each seem the slowest.
    private func isFaster(_ link: Link, now: Instant) -> Bool {
        let then = pastLags.last { now.milliseconds(since: $0.at) >= link.delayMs } ?? pastLags[0]
        return link.peerLagMs < lagMs / 3 && 2 * link.peerLagMs + Self.noiseMs <= then.ms
    }

    func frame(now: Instant) -> [UInt8] {
        var out: [UInt8] = []
        out.append(varint: now.microseconds)
        out.append(varint: lagMs)
        return out
    }

    private mutating func advance(lagMs: UInt64, _ limits: Limits, now: Instant) {
        switch state {
        case .keepingUp, .late:
            guard lagMs >= limits.lagMs else { return state = .keepingUp }
            guard case .late(let since) = state else { return state = .late(since: now) }
            // After a pause, a node reads old frames, and needs a moment to get new ones.
            guard now.milliseconds(since: since) >= limits.lagMs / 2 else { return }
            let longestMs = Self.longestHold * limits.holdMs
            let isRelapse = returnedAt.map { now.milliseconds(since: $0) < longestMs } ?? false
            (state, holdMs) = (.lagging(calmSince: nil), isRelapse ? min(2 * holdMs, longestMs) : limits.holdMs)
        case .lagging(let calmSince):
            guard lagMs < limits.calmMs else { return state = .lagging(calmSince: nil) }
            guard let calmSince else { return state = .lagging(calmSince: now) }
            if now.milliseconds(since: calmSince) >= holdMs { (state, returnedAt) = (.keepingUp, now) }
        }
    }
}

extension Pace.Limits {
    /// A node steps back at about half the time limit of a forwarded request, which leaves the rest for its handover.
    init(_ settings: NodeSettings) {
        let (intervalMs, holdMs) = (
            max(settings.profile.probeIntervalMs / 4, 100), 5 * settings.profile.probeIntervalMs
        )
        self.init(intervalMs: intervalMs, lagMs: max(settings.ackTimeoutMs / 4, 1_000), holdMs: max(holdMs, 2_000))
    }
}
