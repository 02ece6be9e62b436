import Gossip

/// The engine's timer. The server keeps only one wake-up per node, so the engine requests the earliest deadline of all
/// its components.
struct WakeTimes: Sendable {
    /// When compaction of operations and tombstones continues.
    var compaction: Instant?
    /// When the cluster layer needs its next tick.
    var cluster: Instant?
    /// When the next tick is expected, for detecting stalls. Unlike `requested`, it was not in the past when it was
    /// set.
    var tickDue: Instant?
    private var requested: Instant?

    /// Clears the deadlines after the timer has fired. Every component then requests its next wake-up again.
    mutating func noteTick() { (requested, cluster, tickDue) = (nil, nil, nil) }

    /// Returns the time for `Effect.wake`, which is never in the past; nil if the timer is already set for `due`.
    mutating func request(_ due: Instant, now: Instant) -> Instant? {
        guard due != requested else { return nil }
        (requested, tickDue) = (due, max(due, now))
        return tickDue
    }
}
