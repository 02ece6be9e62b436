import Engine
import JSON
import ServiceKit

/// Work that must never run at two workers at once: strict work, and work under a concurrency key.
///
/// A node cannot tell a dead worker from one that is cut off. So each assignment and each heartbeat's response tells the
/// worker when to stop by its own clock, and no node passes the claim or the key on before a somewhat later time (Gray and
/// Cheriton, "Leases", 1989). The worker gets a duration, so the two clocks need not agree.
extension TaskState {
    /// The longest time that a worker is given to stop, before its claim passes on.
    private static let stoppingMs: UInt64 = 5_000
    /// The node ends an attempt at its timeout. The worker stops a moment later, so that it does not count as lost.
    private static let timeoutGraceMs: UInt64 = 1_000

    /// How long the worker may continue after it has asked for this claim or renewal. Nil for other work.
    func stopAfterMs(under claim: TaskClaim, _ tx: borrowing Transaction) -> UInt64? {
        guard isExclusive else { return nil }
        // The first heartbeat may shorten the lease, and its response may be lost.
        let leaseMs = terms.settings.leaseMs(hasHeartbeats: true, isExclusive: true)
        // Only the clock of the node that has written the claim can tell its age.
        let fromMs = claim.node == tx.cluster.me ? max(claim.atMs, tx.nowMs) : claim.atMs
        let untilMs = min(claim.exclusiveUntilMs, claim.atMs + leaseMs)
        let remainingMs = untilMs - min(untilMs, fromMs)
        if untilMs == timeoutMs(of: claim) ?? cancellation?.expiresMs { return remainingMs + Self.timeoutGraceMs }
        return remainingMs - min(remainingMs, leaseMs / 6, Self.stoppingMs)
    }
}

extension TaskClaim {
    /// The time until which a worker of exclusive work may continue, in milliseconds since the Unix epoch. Before the first
    /// heartbeat, the lease itself may last for days.
    var exclusiveUntilMs: UInt64 {
        hasHeartbeats ? lease.untilMs : min(lease.untilMs, atMs + AttemptSettings.exclusiveHeartbeatMs)
    }
}

extension JSONField {
    static func stopAfterMs(_ get: @escaping @Sendable (Record) -> UInt64?) -> Self {
        .computed(
            "stop_after_ms", get, .optional(.count),
            "For strict work and work under a concurrency key: stop it after this time, unless a heartbeat succeeds."
        ).omittingNull
    }
}
