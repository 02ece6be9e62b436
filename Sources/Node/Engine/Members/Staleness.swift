import CRDT
import Gossip
import JSON

/// Keeps a node that has just started or resumed from acting on its old state.
///
/// Its timers are overdue: deadlines have passed and schedules are due, but its peers may know that the task was done
/// or the schedule deleted. So it decides nothing by itself until it has caught up with its first peers. If it finds no
/// peer in a few seconds, it is in a partition and continues alone.
///
/// A connection without a handshake shows that a peer runs and may be coordinating, but is slow. It extends the search, for
/// at most as long as a coordinator waits for a handover.
package struct Staleness: Sendable {
    /// After an absence of this many milliseconds, a node also refuses reads while it looks for its peers, because it
    /// might accept tokens that were revoked long ago.
    static let longAbsenceMs: UInt64 = 300_000

    /// When the search for peers ends. Nil once the search is over and the node has caught up.
    private(set) var until: Instant?
    /// After the process has stalled: the node counts as stale at least until this time. Its links may still look up to
    /// date although the peers have closed them.
    private var heldUntil: Instant?
    /// When the search ends that a pending handshake has extended.
    private var extendedUntil: Instant?

    init(until: Instant?) { self.until = until }

    /// When the node may stop being stale without any input.
    var wake: Instant? { heldUntil ?? extendedUntil.map { max($0, until ?? $0) } ?? until }

    /// Begins the search for peers after a start from the disk, or after the process was suspended.
    mutating func beginSearch(hasPeers: Bool, wasLongAway: Bool, now: Instant, _ kernel: inout Kernel) {
        self = Staleness(until: now.advanced(milliseconds: kernel.settlingMs))
        (kernel.conditions.isStale, kernel.conditions.refusesReads, kernel.conditions.wasLongAway) = (
            hasPeers, wasLongAway, wasLongAway
        )
    }

    /// Makes the node stale if this input comes so late that its peers may have declared it dead and taken over its
    /// work.
    ///
    /// They have then closed their links. Requests that waited in a socket may be handled before the node sees that.
    package mutating func noteStall(now: Instant, _ kernel: inout Kernel) {
        let profile = kernel.settings.profile
        let stallMs = MajorityLease.durationIntervals * profile.probeIntervalMs
        guard let due = kernel.wakes.tickDue, now > due else { return }
        let lateMs = now.milliseconds(since: due)
        guard lateMs > stallMs else {
            if kernel.conditions.isStale, lateMs > profile.probeTimeoutMs / 2 { repeatSearch(now: now, kernel) }
            return
        }
        kernel.wakes.tickDue = nil
        guard kernel.cluster.roster.members.count > 1 else { return }
        if lateMs > Staleness.longAbsenceMs { kernel.conditions.wasLongAway = true }
        until = now.advanced(milliseconds: kernel.settlingMs)
        (heldUntil, kernel.conditions.isStale) = (now.advanced(milliseconds: profile.probeTimeoutMs), true)
    }

    /// A node that is busy after its start, for example with its indexes, may not have dialed its peers yet. So its search
    /// begins again, for at most as long as a coordinator waits for a handover.
    private mutating func repeatSearch(now: Instant, _ kernel: borrowing Kernel) {
        guard let until = self.until, kernel.cluster.replication.hasReadHandshakes == nil else { return }
        let limit = kernel.startedAt.advanced(milliseconds: Handover.responseLimitMs)
        self.until = max(until, min(now.advanced(milliseconds: kernel.settlingMs), limit))
    }

    mutating func advance(_ kernel: inout Kernel, _ reaction: inout Reaction) {
        if let heldUntil = self.heldUntil, reaction.now < heldUntil { return }
        self.heldUntil = nil
        let wasStale = kernel.conditions.isStale
        if wasStale { extendSearch(kernel) }
        let isExtended = extendedUntil.map { reaction.now < $0 } ?? false
        let isSearching = isExtended || until.map { reaction.now < $0 } ?? false
        if let hasRead = kernel.cluster.replication.hasReadHandshakes {
            kernel.conditions.isStale = !hasRead || wasStale && isExtended
            if hasRead, !isSearching { until = nil }
        } else if wasStale {
            kernel.conditions.isStale = isSearching && kernel.cluster.roster.members.count > 1
        }
        if !isSearching || !kernel.conditions.isStale { kernel.conditions.refusesReads = false }
        if !isSearching, !kernel.conditions.isStale { kernel.conditions.wasLongAway = false }
        if wasStale, !kernel.conditions.isStale { kernel.notifications.occurrences.append(.membersChanged) }
    }

    private mutating func extendSearch(_ kernel: borrowing Kernel) {
        guard let until = self.until else { return }
        let (links, peers) = (kernel.cluster.mesh.linkIDs.count, kernel.cluster.mesh.linkedPeers.count)
        guard links > peers, peers < kernel.cluster.roster.members.count - 1 else {
            if peers > 0 { extendedUntil = nil }
            return
        }
        // The extension outlasts the connection. If the handshake times out, the peer may declare this node dead, and
        // dials again only after it has rediscovered this node.
        let extraMs = Handover.responseLimitMs - min(kernel.settlingMs, Handover.responseLimitMs)
        extendedUntil = until.advanced(milliseconds: extraMs)
    }
}
