import Gossip

/// Keeps a node that has just started or resumed from acting on its old state.
///
/// Its timers are overdue: deadlines have passed and schedules are due, but its peers may know that the task was done
/// or the schedule deleted. So it decides nothing by itself until it has caught up with its first peers. If it finds no
/// peer in a few seconds, it is in a partition and continues alone.
///
/// A connection without a handshake shows that a peer runs and may be coordinating, but is slow. It extends the search, for
/// at most as long as a coordinator waits for a handover.
struct Staleness: Sendable {
    /// After an absence of this many milliseconds, a node also refuses reads while it looks for its peers, because it
    /// might accept tokens that were revoked long ago.
    static let longAbsenceMs: UInt64 = 300_000

    /// When the search for peers ends. Nil once the search is over and the node has caught up.
    var until: Instant?
    /// After the process has stalled: the node counts as stale at least until this time. Its links may still look up to
    /// date although the peers have closed them.
    var heldUntil: Instant?
    /// When the search ends that a pending handshake has extended.
    var extendedUntil: Instant?
    var isStale = false
    var refusesReads = false
    /// The node was off or suspended for more than `longAbsenceMs`, and has neither caught up nor given up its search.
    var wasLongAway = false

    /// When the node may stop being stale without any input.
    var wake: Instant? { heldUntil ?? extendedUntil.map { max($0, until ?? $0) } ?? until }
}

extension Engine {
    /// Whether this node has returned from a long absence and is still catching up, or its disk has no room for its peers'
    /// entries. The missing entries may revoke any token.
    var mayLackRevocations: Bool {
        staleness.wasLongAway && cluster.replication.hasReadHandshakes == false || isStuckBehindPeer
    }

    /// Makes the node stale if this input comes so late that its peers may have declared it dead and taken over its
    /// work.
    ///
    /// They have then closed their links. Requests that waited in a socket may be handled before the node sees that.
    package mutating func noteStall(now: Instant) {
        let profile = settings.profile
        let stallMs = MajorityLease.durationIntervals * profile.probeIntervalMs
        guard let due = wakes.tickDue, now > due else { return }
        let lateMs = now.milliseconds(since: due)
        guard lateMs > stallMs else {
            if staleness.isStale, lateMs > profile.probeTimeoutMs / 2 { repeatSearch(now: now) }
            return
        }
        wakes.tickDue = nil
        guard cluster.roster.members.count > 1 else { return }
        if lateMs > Staleness.longAbsenceMs { staleness.wasLongAway = true }
        staleness.until = now.advanced(milliseconds: settlingMs)
        (staleness.heldUntil, staleness.isStale) = (now.advanced(milliseconds: profile.probeTimeoutMs), true)
    }

    /// A node that is busy after its start, for example with its indexes, may not have dialed its peers yet. So its search
    /// begins again, for at most as long as a coordinator waits for a handover.
    private mutating func repeatSearch(now: Instant) {
        guard let until = staleness.until, cluster.replication.hasReadHandshakes == nil else { return }
        let limit = startedAt.advanced(milliseconds: Handover.responseLimitMs)
        staleness.until = max(until, min(now.advanced(milliseconds: settlingMs), limit))
    }

    mutating func advanceStaleness(_ reaction: inout Reaction) {
        if let heldUntil = staleness.heldUntil, reaction.now < heldUntil { return }
        staleness.heldUntil = nil
        let wasStale = staleness.isStale
        if wasStale { extendSearch() }
        let isExtended = staleness.extendedUntil.map { reaction.now < $0 } ?? false
        let isSearching = isExtended || staleness.until.map { reaction.now < $0 } ?? false
        if let hasRead = cluster.replication.hasReadHandshakes {
            staleness.isStale = !hasRead || wasStale && isExtended
            if hasRead, !isSearching { staleness.until = nil }
        } else if wasStale {
            staleness.isStale = isSearching && cluster.roster.members.count > 1
        }
        if !isSearching || !staleness.isStale { staleness.refusesReads = false }
        if !isSearching, !staleness.isStale { staleness.wasLongAway = false }
        if wasStale, !staleness.isStale { notifications.occurrences.append(.membersChanged) }
    }

    private mutating func extendSearch() {
        guard let until = staleness.until else { return }
        let (links, peers) = (cluster.mesh.linkIDs.count, cluster.mesh.linkedPeers.count)
        guard links > peers, peers < cluster.roster.members.count - 1 else {
            if peers > 0 { staleness.extendedUntil = nil }
            return
        }
        // The extension outlasts the connection. If the handshake times out, the peer may declare this node dead, and
        // dials again only after it has rediscovered this node.
        let extraMs = Handover.responseLimitMs - min(settlingMs, Handover.responseLimitMs)
        staleness.extendedUntil = until.advanced(milliseconds: extraMs)
    }
}
