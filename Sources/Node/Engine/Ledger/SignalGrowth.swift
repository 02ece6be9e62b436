import Gossip

/// Tracks how many bytes each caller's events have added to the signals on this node. A signal that is not updated is
/// deleted within 90 minutes, so only the current and the previous 90-minute window count.
struct SignalGrowth: Sendable {
    private static let windowMs: UInt64 = 90 * 60_000
    private var current: [Owner: Int] = [:]
    private var previous: [Owner: Int] = [:]
    private var windowEnd = Instant(microseconds: 0)

    var byOwner: [Owner: Int] { current.merging(previous, uniquingKeysWith: +) }

    subscript(owner: Owner) -> Int { (current[owner] ?? 0) + (previous[owner] ?? 0) }

    mutating func add(_ bytes: Int, to owner: Owner) {
        if bytes > 0 { current[owner, default: 0] += bytes }
    }

    mutating func advance(to now: Instant) {
        guard now >= windowEnd else { return }
        (previous, current, windowEnd) = (current, [:], now.advanced(milliseconds: Self.windowMs))
    }
}
