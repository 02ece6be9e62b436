import CRDT
import Gossip

/// Entries from the disk that cannot be applied, because earlier ones are lost, or because the node stopped before a
/// merge had written its history.
///
/// The node repairs from its peers like any node that is behind, and serves nothing meanwhile. Then it applies the
/// blocked entries that no peer had. If a hole remains before one, the context of that log ends at the hole. A state
/// with holes may show a part of a batch or a transfer, so a damaged node first asks every member of the roster.
struct Recovering: Sendable {
    var blocked: [SnapshotPart]
    /// The last blocked entry of each log.
    let ends: VersionVector
    /// The disk is damaged, and the operator has not accepted a loss.
    let needsPeer: Bool
    /// Without `needsPeer`, the node waits for absent members only until this time.
    let until: Instant
}

extension Engine {
    /// A recovering node waits this many repair delays for absent members.
    static let recoveryRepairDelays: UInt64 = 30

    /// Whether a recovering node can stop waiting for peers that it is not linked to.
    private func canStopWaitingForPeers(_ recovering: Recovering, now: Instant) -> Bool {
        let isLinked = !cluster.mesh.linkedPeers.isEmpty
        guard cluster.log.lacksHistory || !cluster.log.hasRead(recovering.ends) else {
            return isLinked || !recovering.needsPeer
        }
        guard !recovering.needsPeer || cluster.reachesRoster else { return false }
        return now >= recovering.until || isLinked && cluster.isLinkedToAll
    }

    /// Ends the wait when no peer can supply anything more.
    mutating func advanceRecovery(_ reaction: inout Reaction) {
        guard transfers.merge == nil, transfers.incoming == nil, !cluster.replication.isRepairing,
            !cluster.replication.isBehindPeer,
            journal?.takesMore == true, let waiting = recovering
        else { return }
        // Neighbours may lack entries that a more distant member has.
        guard canStopWaitingForPeers(waiting, now: reaction.now) else { return cluster.linkToAll(now: reaction.now) }
        recovering = nil
        cluster.beginMerge()
        transfers.merge = Merge(own: waiting.blocked, gaps: .close)
    }
}
