/// The physical clock for stamps: the monotonic clock plus an offset. Steps of the wall clock do not affect it.
///
/// The offset comes from the wall clock at the start. If at least two peers, and most of all nodes, agree that it is wrong
/// by more than `maxSkewMs`, this node *follows* their median. So one broken clock affects no other node. A follower has no
/// vote, and returns to its own clock once the majority has ended. Otherwise a wrong time would outlive its machines.
public struct DisciplinedClock: Equatable, Sendable {
    /// The last known clock of a peer.
    private struct Reading: Equatable, Sendable {
        let peer: ReplicaID
        let aheadMs: Int64
        let receivedMs: UInt64
        let isFollower: Bool
    }

    /// Readings are ignored when they are older than this, in milliseconds.
    private static let memoryMs: UInt64 = 120_000
    /// The most peers whose clocks are remembered. More would not improve the median.
    private static let maximumReadings = 64

    /// Marks the announced time of a follower.
    private static let followerBit: UInt64 = 1 << 48

    /// Added to monotonic milliseconds to give milliseconds since the Unix epoch.
    public private(set) var offsetMs: Int64
    /// The number of times the offset was set to the peers' median.
    public private(set) var corrections = 0
    /// How far the peers' median was ahead of this clock, when last computed.
    public private(set) var medianAheadMs: Int64 = 0
    /// Whether most peers were more than a minute behind this clock at the last comparison; nil before the first.
    public private(set) var isFarAhead: Bool?
    /// The offset of this machine's own wall clock.
    private let ownOffsetMs: Int64
    private let maxSkewMs: Int64
    private var readings: [Reading] = []

    /// A clock that starts with the time of the wall clock.
    public init(wallMs: UInt64, monotonicMs: UInt64, maxSkewMs: UInt64) {
        offsetMs = Int64(wallMs) - Int64(monotonicMs)
        ownOffsetMs = offsetMs
        self.maxSkewMs = Int64(maxSkewMs)
    }

    /// Milliseconds since the Unix epoch, within the 48 bits of a stamp.
    public func milliseconds(monotonicMs: UInt64) -> UInt64 {
        UInt64(min(max(Int64(monotonicMs) + offsetMs, 0), (1 << 48) - 1))
    }

    /// Whether this node uses its peers' time in place of its machine's.
    public var isFollowing: Bool { offsetMs != ownOffsetMs }

    /// The time to send to peers: `milliseconds`, with bit 48 set if this node follows other clocks.
    public func announced(monotonicMs: UInt64) -> UInt64 {
        milliseconds(monotonicMs: monotonicMs) | (isFollowing ? Self.followerBit : 0)
    }

    /// The milliseconds in a peer's announced time.
    public static func milliseconds(announced: UInt64) -> UInt64 { announced & ~followerBit }

    /// Notes a peer's announced time. The reading is at most `ageMs` old; nil if its age is unknown. Returns the
    /// correction in milliseconds if the offset changed.
    ///
    /// A delayed message makes its sender's clock look slow, never fast. So a clock that looks slow only counts if the
    /// age of the reading is known and well below `maxSkewMs`.
    public mutating func observe(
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

    /// How far to set this clock, by the votes of the peers that keep their own time; nil to leave it.
    private func correction() -> Int64? {
        let votes = readings.filter { !$0.isFollower }.map(\.aheadMs).sorted()
        guard !votes.isEmpty else { return nil }
        func agreeing(with aheadMs: Int64) -> Int { votes.count { abs($0 - aheadMs) <= maxSkewMs } }
        let (own, median) = (ownOffsetMs - offsetMs, votes[(votes.count - 1) / 2])
        if own != 0, agreeing(with: own) > 0, agreeing(with: own) + 1 > agreeing(with: 0) { return own }
        let isMajority = agreeing(with: median) >= 2 && agreeing(with: median) * 2 > votes.count + 1
        return isMajority && abs(median) > maxSkewMs && abs(median - own) > maxSkewMs ? median : nil
    }

    /// The peers whose clocks were last found to differ by more than `maxSkewMs`, and how far they are ahead.
    public var skewedPeers: [(peer: ReplicaID, aheadMs: Int64)] {
        readings.filter { abs($0.aheadMs) > maxSkewMs }.map { ($0.peer, $0.aheadMs) }
    }

    /// Removes the reading of a peer that is gone.
    public mutating func forget(_ peer: ReplicaID) { readings.removeAll { $0.peer == peer } }
}
