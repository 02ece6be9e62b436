/// The source of physical time for stamps: the monotonic clock plus an offset, corrected by the clocks of peers.
///
/// The offset is taken from the wall clock at startup, and later steps of it have no effect until `reset`. If at least two
/// peers, forming a majority of the sampled nodes, agree that this clock is off by more than `maxSkewMs`, the node
/// adopts their median and becomes a *follower*. A single broken clock therefore affects no other node.
///
/// Followers do not count as votes, and a follower returns to its own clock when the majority is gone. Otherwise a
/// wrong time could persist in the cluster after the machines that introduced it have left.
package struct DisciplinedClock: Equatable, Sendable {
    /// The latest sample of a peer's clock, relative to this clock.
    private struct Reading: Equatable, Sendable {
        let peer: ReplicaID
        let aheadMs: Int64
        let receivedMs: UInt64
        let isFollower: Bool
    }

    /// Readings older than this are discarded.
    private static let memoryMs: UInt64 = 120_000
    /// The maximum number of peers sampled. The oldest reading is dropped first.
    private static let maximumReadings = 64

    /// A flag in the time that a node sends to its peers. It is set if the node has adopted the time of other nodes
    /// instead of using its own clock, so that the peers do not count that time as an independent vote.
    private static let followerBit: UInt64 = 1 << 48

    /// Added to monotonic milliseconds to give milliseconds since the Unix epoch.
    package private(set) var offsetMs: Int64
    /// How often the offset has been corrected.
    package private(set) var corrections = 0
    /// How far the peers' median was ahead of this clock at the last comparison.
    package private(set) var medianAheadMs: Int64 = 0
    /// Whether most peers were more than a minute behind this clock at the last comparison; nil before the first.
    package private(set) var isFarAhead: Bool?
    /// The offset taken from this machine's wall clock, at startup or by `reset`.
    package private(set) var ownOffsetMs: Int64
    private let maxSkewMs: Int64
    private var readings: [Reading] = []

    package init(wallMs: UInt64, monotonicMs: UInt64, maxSkewMs: UInt64) {
        offsetMs = Int64(wallMs) - Int64(monotonicMs)
        ownOffsetMs = offsetMs
        self.maxSkewMs = Int64(maxSkewMs)
    }

    /// Returns milliseconds since the Unix epoch, clamped to the 48 bits of a stamp.
    package func milliseconds(monotonicMs: UInt64) -> UInt64 {
        UInt64(min(max(Int64(monotonicMs) + offsetMs, 0), (1 << 48) - 1))
    }

    /// Whether this node has adopted its peers' time because its own clock disagreed with theirs.
    package var isFollowing: Bool { offsetMs != ownOffsetMs }

    /// The time to send to peers: `milliseconds`, with bit 48 set if this node follows other clocks.
    package func announced(monotonicMs: UInt64) -> UInt64 {
        milliseconds(monotonicMs: monotonicMs) | (isFollowing ? Self.followerBit : 0)
    }

    /// Returns the milliseconds in a time that a peer has sent, without the flag `followerBit`.
    package static func milliseconds(announced: UInt64) -> UInt64 { announced & ~followerBit }

    /// Records the time that a peer announced. Returns the correction in milliseconds if the offset changed.
    ///
    /// `ageMs` is an upper limit on the age of the message, or nil if that is unknown. A delayed message makes its
    /// sender's clock look slow, but never fast. A clock that looks slow is therefore counted only if the message is at
    /// most `maxSkewMs / 4` old.
    package mutating func observe(
        _ peer: ReplicaID, clockMs: UInt64, ageMs: UInt64?, monotonicMs: UInt64
    ) -> Int64? {
        guard clockMs < 2 * Self.followerBit else { return nil }
        let ahead = Int64(Self.milliseconds(announced: clockMs)) - Int64(milliseconds(monotonicMs: monotonicMs))
        let farMs = max(maxSkewMs, 60_000)
        isFarAhead = isFarAhead ?? (ahead < -farMs)
        guard ahead >= 0 || ageMs.map({ $0 <= UInt64(maxSkewMs) / 4 }) ?? false else { return nil }
        readings.removeAll { $0.peer == peer || $0.receivedMs + Self.memoryMs < monotonicMs }
        if readings.count == Self.maximumReadings { readings.removeFirst() }
        readings.append(
            Reading(peer: peer, aheadMs: ahead, receivedMs: monotonicMs, isFollower: clockMs >= Self.followerBit))

        let sorted = readings.map(\.aheadMs).sorted()
        medianAheadMs = sorted[(sorted.count - 1) / 2]
        isFarAhead = sorted[sorted.count / 2] < -farMs
        guard let correction = correction() else { return nil }
        offsetMs += correction
        corrections += 1
        (medianAheadMs, isFarAhead, readings) = (0, false, [])
        return correction
    }

    /// Returns the offset correction in milliseconds that the peers' clocks call for, or nil if none is needed. Only
    /// peers that use their own clocks count.
    private func correction() -> Int64? {
        let votes = readings.filter { !$0.isFollower }.map(\.aheadMs).sorted()
        guard !votes.isEmpty else { return nil }
        func agreeing(with aheadMs: Int64) -> Int { votes.count { abs($0 - aheadMs) <= maxSkewMs } }
        let (own, median) = (ownOffsetMs - offsetMs, votes[(votes.count - 1) / 2])
        if own != 0, agreeing(with: own) > 0, agreeing(with: own) + 1 > agreeing(with: 0) { return own }
        let isMajority = agreeing(with: median) >= 2 && agreeing(with: median) * 2 > votes.count + 1
        return isMajority && abs(median) > maxSkewMs && abs(median - own) > maxSkewMs ? median : nil
    }

    /// Takes a new offset from this machine's wall clock, and returns the correction in milliseconds.
    package mutating func reset(offsetMs new: Int64) -> Int64 {
        let correction = new - offsetMs
        (offsetMs, ownOffsetMs) = (new, new)
        corrections += 1
        (medianAheadMs, isFarAhead, readings) = (0, false, [])
        return correction
    }

    /// The peers whose clocks differ from this one by more than `maxSkewMs`. `aheadMs` is negative for a slow clock.
    package var skewedPeers: [(peer: ReplicaID, aheadMs: Int64)] {
        readings.filter { abs($0.aheadMs) > maxSkewMs }.map { ($0.peer, $0.aheadMs) }
    }

    package mutating func forget(_ peer: ReplicaID) { readings.removeAll { $0.peer == peer } }
}
