import CRDT
import Gossip
import JSON

/// Detects that this node is too slow for the writes of its cluster, before the requests that peers forward to it time out.
///
/// Such a node reads each link ever later, because entries queue up before it. Reports and forwarded requests wait in the same
/// queues, so it cannot see from them that it is behind. Under load, peers therefore send it their clocks. As in LEDBAT (RFC
/// 6817, section 2.4.2), the lowest difference from its own clock is the *base delay*, and anything more is queueing. The
/// clocks need not agree.
///
/// A node's *lag* is the queueing delay of its worst link, and it sends that with its clock. A node is lagging only if most
/// of the healthy peers that it can compare itself with have a much lower lag. So if all are equally busy, or one writer has a slow uplink, none is.
///
///     keepingUp ── lag above the limit ──► late ── still, at a later check ──► lagging ── calm for `holdMs` ──► keepingUp
///
/// A node that steps back loses load, and may seem to have recovered. So `holdMs` doubles with each relapse.
///
/// A very slow node reads the peer's next clock much later, so an overdue clock also counts as delay. A link that
/// is silent while this node is ready to read has no queue: its last clock was late because the sender had paused.
///
/// A frame has three varints: the sender's monotonic clock in microseconds, its lag in milliseconds, and 1 if another frame
/// follows after one interval, or else 0.
struct Pace: Sendable {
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
        /// The peer's last clock, if it has announced another.
        var precedingClock: UInt64?
        var delayMs: UInt64 = 0
        /// For how long this node has been ready to read, and has got nothing. Nil if a frame has come since the last check.
        var silentMs: UInt64?
        var peerLagMs: UInt64 = 0
        /// When this node sent its last clock, and whether it has announced another.
        var sent: (at: Instant, hasSuccessor: Bool)?

        /// How long a frame with this clock has waited.
        func delayMs(of clock: UInt64, now: Instant) -> UInt64 {
            base.map { UInt64(clamping: Int64(now.microseconds) - Int64(clock) - $0.difference) / 1_000 } ?? 0
        }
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

    private var state = State.keepingUp
    /// This node's lag at its latest checks, the oldest first.
    private var pastLags: [(at: Instant, ms: UInt64)] = []
    private var links: [ReplicaID: Link] = [:]
    /// The clocks that have not yet lowered their base delay. See `updateBaseDelays`.
    private var newClocks: [(peer: ReplicaID, clock: UInt64, readAt: Instant)] = []
    private var holdMs: UInt64 = 0
    private var returnedAt: Instant?
    private var nextCheck = Instant(microseconds: 0)
    private var trafficBytes = 0
    /// Whether the last check has announced further frames.
    private var isBusy = false

    var isLagging: Bool { if case .lagging = state { true } else { false } }
    var lagMs: UInt64 { links.values.map(\.delayMs).max() ?? 0 }

    /// When `check` is due. An idle node leaves that to its next tick.
    var wake: Instant? { isBusy || trafficBytes >= Self.busyBytes || state != .keepingUp ? nextCheck : nil }

    /// Counts an entry or a live event that this node sends or receives.
    @inline(__always) mutating func noteTraffic(bytes: Int) { trafficBytes &+= bytes }

    /// Call it when a link to the peer opens or closes, because the peer may have another clock then.
    mutating func forget(_ peer: ReplicaID) {
        links[peer] = nil
        newClocks.removeAll { $0.peer == peer }
    }

    /// Call it for a frame of any type.
    mutating func noteFrame(from peer: ReplicaID) { links[peer]?.silentMs = nil }

    mutating func receive(_ bytes: RawSpan, from peer: ReplicaID, now: Instant) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        let (clock, lagMs) = (try cursor.varint(bytes), try cursor.varint(bytes))
        let hasSuccessor = try cursor.varint(bytes) != 0
        guard clock < 1 << 62 else { throw .badValue(field: "clock") }
        var link = links[peer] ?? Link()
        (link.delayMs, link.peerLagMs) = (link.delayMs(of: clock, now: now), lagMs)
        (link.precedingClock, link.silentMs) = (hasSuccessor ? clock : nil, nil)
        links[peer] = link
        newClocks.removeAll { $0.peer == peer }
        newClocks.append((peer, clock, now))
    }

    var hasNewClocks: Bool { !newClocks.isEmpty }

    /// Call it for every input while there are new clocks.
    ///
    /// An input has the time at which its iteration of the event loop began, and a frame may have been sent after that. It
    /// would lower the base delay for good, so the base uses the next time that this node sees.
    mutating func updateBaseDelays(now: Instant) {
        for (peer, clock, readAt) in newClocks where readAt < now {
            let difference = Int64(now.microseconds) - Int64(clock)
            let risen = links[peer]?.base.map {
                $0.difference + Int64(now.microseconds - $0.at.microseconds) / Self.drift
            }
            links[peer]?.base = (min(risen ?? difference, difference), now)
        }
        newClocks.removeAll { $0.readAt < now }
    }

    func isDue(now: Instant) -> Bool { now >= nextCheck }

    /// Updates `state`, and returns the peers that need a `frame`.
    ///
    /// - Parameter peers: The linked peers. Those that are impaired are no measure for this node.
    mutating func check(_ limits: Limits, peers: [(id: ReplicaID, isImpaired: Bool)], now: Instant) -> [ReplicaID] {
        updateDelays(limits, isPunctual: now < nextCheck.advanced(milliseconds: limits.intervalMs), now: now)
        nextCheck = now.advanced(milliseconds: limits.intervalMs)
        let lagMs = lagMs
        if pastLags.count == Self.rememberedChecks { pastLags.removeFirst() }
        pastLags.append((now, lagMs))
        let verdicts = peers.filter { !$0.isImpaired }.compactMap { isFaster(links[$0.id] ?? Link(), now: now) }
        let isOutrun = 2 * verdicts.count { $0 } > verdicts.count
        advance(lagMs: isOutrun ? lagMs : 0, limits, now: now)

        isBusy = exchange(&trafficBytes, with: 0) >= Self.busyBytes || lagMs >= limits.calmMs
        return peers.map(\.id).filter { peer in
            let link = links[peer] ?? Link()
            let isDue = link.sent.map { $0.hasSuccessor || now.milliseconds(since: $0.at) >= Self.idleMs } ?? true
            // A peer's lag falls only with a frame that arrives in time.
            guard isBusy || isDue || link.peerLagMs >= limits.calmMs else { return false }
            links[peer, default: link].sent = (now, isBusy)
            return true
        }
    }

    private mutating func updateDelays(_ limits: Limits, isPunctual: Bool, now: Instant) {
        links = links.mapValues { link in
            var link = link
            let silentMs = link.silentMs.map { isPunctual ? $0 + limits.intervalMs : 0 } ?? 0
            link.silentMs = silentMs
            if silentMs >= limits.calmMs {
                (link.delayMs, link.precedingClock) = (0, nil)
            } else if let clock = link.precedingClock {
                link.delayMs = max(link.delayMs, link.delayMs(of: clock + limits.intervalMs * 1_000, now: now))
            }
            return link
        }
    }

    /// Whether a peer has a much lower lag. Nil if its report has waited in the link since before this node's lag was high:
    /// otherwise a sudden overload of all nodes would make each seem the slowest.
    private func isFaster(_ link: Link, now: Instant) -> Bool? {
        guard link.peerLagMs < lagMs / 3 else { return false }
        let then = pastLags.last { now.milliseconds(since: $0.at) >= link.delayMs } ?? pastLags[0]
        return 2 * link.peerLagMs + Self.noiseMs <= then.ms ? true : nil
    }

    func frame(now: Instant) -> [UInt8] {
        var out: [UInt8] = []
        out.append(varint: now.microseconds)
        out.append(varint: lagMs)
        out.append(varint: isBusy ? 1 : 0)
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

    mutating func measure(_ kernel: inout Kernel, _ reaction: inout Reaction) {
        guard isDue(now: reaction.now) else { return }
        noteTraffic(bytes: exchange(&kernel.trafficBytes, with: 0))
        let peers = kernel.cluster.mesh.linkedPeers.map {
            (id: $0, isImpaired: kernel.cluster.membership.member($0)?.isImpaired ?? true)
        }
        let due = check(Pace.Limits(kernel.settings), peers: peers, now: reaction.now)
        let frame = self.frame(now: reaction.now)
        for peer in due { kernel.send(.pace, to: peer, &reaction) { $0 += frame } }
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
