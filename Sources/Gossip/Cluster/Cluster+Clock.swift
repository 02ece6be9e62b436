import CRDT

/// The two clocks of a node. The wall clock dates events and ends leases. The stamp clock orders writes. It is the wall
/// clock plus an offset, the *lead*, which is zero unless this node has applied a write from a clock that was far ahead
/// (see `Leads`).
extension Cluster {
    /// The current time of the hybrid logical clock, in milliseconds. It is never earlier than the timestamp of an
    /// entry that this node has applied. The decay of signals is computed at this time.
    package func stampMs(_ now: Instant) -> UInt64 { hybrid.milliseconds(physicalMilliseconds: stampClockMs(now)) }

    /// The wall time, in milliseconds since the Unix epoch. It may run up to `--max-skew` ahead of the wall clock, so
    /// that a write is not dated before one that it follows.
    package func nowMs(_ now: Instant) -> UInt64 { stampMs(now) - replication.log.leadMs }

    /// How far the clock that timestamps writes runs ahead of the wall clock, in milliseconds. It is zero unless this
    /// node has applied a write from a node whose clock was far ahead.
    package var leadMs: UInt64 { replication.log.leadMs }

    /// Whether this node may delete data by age. That requires peers to have confirmed its wall clock, unless it is the
    /// only member.
    package var trustsClock: Bool { clock.isFarAhead.map { !$0 } ?? (roster.members.count <= 1) }

    /// Whether this node has found that its wall clock is far ahead of its peers' clocks.
    package var isClockFarAhead: Bool { clock.isFarAhead == true }

    /// Returns the timestamp for this node's next entry. This may first append bookkeeping entries (`writePreamble`),
    /// so the caller must process the new entries in `log` afterwards.
    package mutating func nextStamp(now: Instant) -> HybridTimestamp {
        let clockMs = stampClockMs(now)
        if needsWriterEntry { writePreamble(clockMs: clockMs) }
        return HybridTimestamp(time: hybrid.next(physicalMilliseconds: clockMs), replica: replication.log.me)
    }

    /// Writes the `EntryKind.writer` entry, which records this node's id and clock offset. Also retires the node's
    /// earlier logs, to keep version vectors short.
    private mutating func writePreamble(clockMs: UInt64) {
        needsWriterEntry = false
        let (node, earlier) = (replication.node, log.namedLogs(of: replication.node).filter { $0 != log.me })
        var body: [UInt8] = []
        body.append(replica: node)
        body.append(varint: leadMs)
        replication.write(own: .writer, time: hybrid.next(physicalMilliseconds: clockMs), body: body)
        for replica in earlier {
            let body = Retirement.body(replica, last: log.head(of: replica))
            replication.write(own: .retirement, time: hybrid.next(physicalMilliseconds: clockMs), body: body)
        }
    }

    /// Ensures that this node's future timestamps are later than the hybrid timestamp `time`. If `time` is more than
    /// `--max-skew` in the future, the difference is added to this node's clock offset (`leadMs`), so that its
    /// timestamps jump once and then advance at the normal rate.
    package mutating func observe(_ time: UInt64, now: Instant) {
        hybrid.observe(time)
        let (lastMs, clockMs) = (hybrid.last >> 16, stampClockMs(now))
        if lastMs > clockMs + maxSkewMs { setLead(leadMs + lastMs - clockMs) }
    }

    /// Whether this node's lead may put its stamp clock far ahead of a peer that has applied the same entries. A peer
    /// takes its lead from the newest entry. That lead is too small if the entry was already old, or if this node has
    /// taken its own from the time that its disk recorded under a wrong clock.
    func hasUnsharedLead(_ now: Instant) -> Bool {
        let toleranceMs = max(Leads.toleranceMs, maxSkewMs)
        guard leadMs > toleranceMs else { return false }
        let newest: UInt64 = log.heads.logs.map { $0.tip.time }.max() ?? 0
        return stampClockMs(now) > (newest >> 16) + toleranceMs
    }

    mutating func setLead(_ leadMs: UInt64) {
        replication.log.leads.setOwn(leadMs, from: hybrid.last)
        needsWriterEntry = log.node(of: log.me) != replication.node || log.leads.leadMs(of: log.me) != leadMs
    }

    private func stampClockMs(_ now: Instant) -> UInt64 {
        min(clock.milliseconds(monotonicMs: now.milliseconds) + replication.log.leadMs, 1 << 48 - 1)
    }

    func stampFloor(_ now: Instant) -> StampFloor {
        StampFloor(last: hybrid.last, clockMs: stampClockMs(now), maxSkewMs: maxSkewMs)
    }
}

/// A lower bound for a node's future timestamps: all of its later writes have a time above `time`.
package struct StampFloor: Sendable {
    /// A hybrid timestamp: milliseconds in the upper 48 bits, and a logical counter in the lower 16.
    package let time: UInt64
    /// The node's physical clock for timestamps, in milliseconds: its wall clock plus `Cluster.leadMs`.
    package let clockMs: UInt64

    /// Computes the lower bound from the highest hybrid timestamp that the node has issued or seen (`last`), and its
    /// clock.
    ///
    /// The bound is `last` or the clock minus 4 × `maxSkewMs`, whichever is later. The margin is needed because the
    /// node may set its clock back if its peers agree that it is wrong. In case the clock is even further ahead, peers
    /// cap the bound at their own clocks (`clampedFloor`).
    package init(last: UInt64, clockMs: UInt64, maxSkewMs: UInt64) {
        self.clockMs = clockMs
        time = max(last, (clockMs - min(clockMs, 4 * maxSkewMs)) << 16)
    }
}

extension Replication {
    /// Caps the lower bound that a peer reports for its future timestamps at this node's clock, in case the peer's
    /// clock is ahead.
    func clampedFloor(_ time: UInt64, clockMs: UInt64) -> UInt64 { min(time, clockMs << 16) }
}
