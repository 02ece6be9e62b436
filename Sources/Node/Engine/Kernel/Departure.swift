import Gossip

/// A node's progress in leaving the cluster.
///
///     staying --requestLeave--> requested --leave, once it is due--> leaving
///                              |     ^
///                              +-----+ postpone moves one service's time; another requestLeave makes it due now
///
/// New streams are refused from `requested` on, and writes from `leaving` on. There is no way back.
enum Departure: Sendable {
    case staying
    /// The operator wants the node to leave. It waits for the latest of the times that services have requested.
    case requested(at: Instant, postponements: [ObjectIdentifier: Instant] = [:])
    case leaving

    /// The longest postponement, in milliseconds.
    static let longestPostponementMs: UInt64 = 2_000

    /// When the node has to begin leaving; nil unless that was requested and has not begun.
    var due: Instant? {
        guard case .requested(let at, let postponements) = self else { return nil }
        return min(postponements.values.reduce(at, max), at.advanced(milliseconds: Self.longestPostponementMs))
    }

    /// Sets the time until which a service needs the node, so that its clients can finish their work. A past time ends
    /// the postponement of this service only.
    mutating func postpone(to due: Instant, for service: any ~Copyable.Type) {
        guard case .requested(let at, var postponements) = self else { return }
        postponements[ObjectIdentifier(service)] = due
        self = .requested(at: at, postponements: postponements)
    }
}
