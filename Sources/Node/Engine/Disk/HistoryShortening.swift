import Gossip

/// Remembers for an hour that the disk, and not a flag, has made a node drop old events.
///
/// The shortage may last only seconds, but the events do not return.
struct HistoryShortening: Sendable {
    private static let rememberedMs: UInt64 = 3_600_000

    /// The latest such drop, and the limit that has caused it.
    private(set) var recent: (at: Instant, limitBytes: Int)?
    private var dropped = 0

    /// `dropped` is the total for any reason. `loweredLimit` is nil if the configured limit has applied since the last call.
    mutating func note(dropped: Int, loweredLimit: Int?, now: Instant) {
        if dropped > self.dropped, let loweredLimit { recent = (now, loweredLimit) }
        if let at = recent?.at, now.milliseconds(since: at) >= Self.rememberedMs { recent = nil }
        self.dropped = dropped
    }
}
