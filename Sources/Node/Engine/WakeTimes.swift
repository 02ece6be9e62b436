import Gossip

/// The engine's timer. The server keeps one wake-up for a node, so the engine requests the earliest of all its parts.
struct WakeTimes: Sendable {
    /// When compaction of operations and tombstones continues.
    var chores: Instant?
    /// When the cluster layer needs its next tick.
    var cluster: Instant?
    /// When the next tick should come. Unlike `requested`, it was not in the past when it was set.
    var tickDue: Instant?
    private var requested: Instant?

    /// The timer has fired, so all parts have to request their wake-ups again.
    mutating func noteTick() { (requested, cluster, tickDue) = (nil, nil, nil) }

    /// Returns the time for `Effect.wake`, which is never in the past; nil if the timer is already set for `due`.
    mutating func request(_ due: Instant, now: Instant) -> Instant? {
        guard due != requested else { return nil }
        (requested, tickDue) = (due, max(due, now))
        return tickDue
    }
}
