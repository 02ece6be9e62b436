import Gossip

/// A node's progress in leaving the cluster.
///
///     staying --requestLeave--> requested --leave, once it is due--> leaving
///                              |     ^
///                              +-----+ postpone moves the time; another requestLeave makes it due now
///
/// New streams are refused from `requested` on, and writes from `leaving` on. There is no way back.
enum Departure: Sendable {
    case staying
    /// The operator wants the node to leave, and the services have time until `due`.
    case requested(due: Instant)
    case leaving

    /// The longest postponement, in milliseconds.
    private static let longestPostponementMs: UInt64 = 2_000

    /// Moves a requested departure to `due`, so that clients can finish their work. A past time means at once.
    mutating func postpone(to due: Instant, now: Instant) {
        guard case .requested = self else { return }
        self = .requested(due: min(due, now.advanced(milliseconds: Self.longestPostponementMs)))
    }
}
