import CRDT
import Gossip

/// The state of a node that has read entries from its disk but cannot apply them, because earlier entries are lost or
/// because it stopped in the middle of a snapshot merge.
///
/// The node fetches the missing entries from its peers like any node that is behind, and serves no requests meanwhile.
/// It then applies the blocked entries that no peer had, and treats any entries that are still missing as lost. A state
/// with gaps could expose part of an atomic write, so a damaged node does this only after it has reached every member
/// of the roster.
struct Recovering: Sendable {
    var blocked: [SnapshotPart]
    /// The last entry of each log that is blocked, or included in a postponed merge.
    let ends: VersionVector
    /// Whether the disk is damaged and the operator has not passed `--accept-loss`.
    let needsPeer: Bool
    /// Without `needsPeer`, the node waits for absent members only until this time.
    let until: Instant
    /// In disk order.
    var postponed: [PostponedMerge] = []
}

/// A peer's snapshot on a damaged disk, whose merge would skip entries that the node has lost or cannot apply.
///
/// The snapshot omits the pinned events and the ids that the node had when it arrived. After the merge, the version
/// vector would cover them, and no peer would send them again. So it is merged only if no peer can replace it.
struct PostponedMerge: Sendable {
    let parts: [SnapshotPart]
    let heads: Heads
}

extension Engine {
    /// How long a recovering node waits for absent members, in multiples of `Profile.repairDelayMs`.
    static let recoveryRepairDelays: UInt64 = 30

    /// Whether a recovering node can stop waiting for peers that it is not linked to.
    private func canStopWaitingForPeers(_ recovering: Recovering, now: Instant) -> Bool {
        let isLinked = !cluster.mesh.linkedPeers.isEmpty
        guard cluster.log.lacksHistory || !cluster.log.hasRead(recovering.ends) else {
            return isLinked || !recovering.needsPeer
        }
        guard !recovering.needsPeer || knowsRoster(at: now) && cluster.reachesRoster else { return false }
        return now >= recovering.until || isLinked && cluster.isLinkedToAll
    }

    /// Lets joining peers take this node's state, once it has applied its blocked entries.
    mutating func announceRecovery(_ reaction: inout Reaction) {
        guard cluster.isRecovering, recovering == nil, transfers.merge == nil else { return }
        for link in cluster.endRecovery() { close(link, &reaction) }
    }

    /// Ends the wait when no peer can supply anything more.
    mutating func advanceRecovery(_ reaction: inout Reaction) {
        guard transfers.merge == nil, transfers.incoming == nil, !cluster.replication.isRepairing,
            !cluster.replication.isBehindPeer,
            wal?.takesMore == true, let waiting = recovering, canStopWaitingForPeers(waiting, now: reaction.now)
        else { return }
        cluster.beginMerge()
        let needed = waiting.postponed.filter { [log = cluster.log] in !log.hasRead($0.heads.included) }
        if let next = needed.first {
            recovering?.postponed = Array(needed.dropFirst())
            // Record it again, so that a restart repeats the merge at this point.
            for part in next.parts { notePart(part) }
            return startMerge(next.parts, next.heads, &reaction)
        }
        recovering = nil
        transfers.merge = Merge(own: waiting.blocked, gaps: .close)
    }
}
