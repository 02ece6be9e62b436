/// Graceful leave.
extension Cluster {
    /// The progress of leaving.
    ///
    ///     running ── Input.leave ──► announcingLeave ── messages sent ──► draining ── Effect.left ──► left
    enum Phase: Equatable, Sendable {
        case running
        /// Membership is sending its leave messages. From here on, the node adds no bookkeeping entries to its log.
        case announcingLeave(since: Instant)
        /// The node waits for its peers to apply its last entries.
        case draining(until: Instant)
        case left
    }

    /// A leaving node waits this long for its peers to apply its last entries, in milliseconds.
    private static let leaveGraceMs: UInt64 = 4_000

    /// The time until which members that have left without a disk may still hand entries to their peers; nil if there
    /// is no such member. It counts from when this node heard of the leave, and allows for entries in flight.
    package var drainingUntil: Instant? {
        let lastLeave = membership.members.filter { $0.state == .left && !$0.isDurable }.map(\.since).max()
        return lastLeave?.advanced(milliseconds: Self.leaveGraceMs + membership.profile.repairDelayMs)
    }

    /// Handles `Input.leave`. A repeated request restarts the grace period if the leave messages are still being sent.
    mutating func beginLeaving(now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        switch phase {
        case .running, .announcingLeave: phase = .announcingLeave(since: now)
        case .draining, .left: break
        }
        mesh.leave()
        replication.exchangeReports(clock: stampFloor(now), into: &replicationEffects, &out)
        forwardToMembership(.leave, RawSpan(), now: now, into: &effects, &out)
    }

    /// Called when membership has sent its last leave message.
    mutating func beginDraining(now: Instant) {
        membershipWake = nil
        let since = if case .announcingLeave(let since) = phase { since } else { now }
        phase = .draining(until: since.advanced(milliseconds: Self.leaveGraceMs))
    }

    /// Leaves when every linked peer has applied all entries of this node, or when the grace period is over.
    mutating func finishLeaving(now: Instant, into effects: inout [Effect]) {
        guard case .draining(let until) = phase, now >= until || replication.isReadByAll else { return }
        phase = .left
        effects.append(.left)
    }
}
