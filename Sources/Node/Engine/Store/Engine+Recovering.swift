import CRDT
import Gossip

/// Entries from the disk that cannot be applied, because earlier ones are lost, or history that a merge had not yet
/// written when the node stopped.
///
/// The node repairs from its peers like any node that is behind, and serves nothing meanwhile. Then it applies the
/// blocked entries that no peer had. If a gap remains before one, the context of that log ends at the gap.
struct Recovering: Sendable {
    var blocked: [SnapshotPart]
    /// The disk is damaged, so the node does not continue without having asked a peer.
    let needsPeer: Bool
    /// From this time on it no longer waits for members that are absent.
    let until: Instant
}

extension Engine {
    /// A recovering node waits this many repair delays for absent members.
    static let recoveryPatience: UInt64 = 30

    /// Ends the wait when no peer can supply anything more.
    mutating func advanceRecovery(_ reaction: inout Reaction) {
        guard let (needsPeer, until) = recovering.map({ ($0.needsPeer, $0.until) }), merge == nil, incoming == nil,
            !cluster.replication.isRepairing, !cluster.replication.isBehindPeer, journal?.takesMore == true,
            !needsPeer || !cluster.mesh.linkedPeers.isEmpty,
            reaction.now >= until || cluster.isLinkedToAll && !cluster.mesh.linkedPeers.isEmpty,
            let blocked = recovering.take()?.blocked
        else { return }
        noteEntries()
        journal?.note(.closingGaps) { _ in }
        cluster.beginMerge()
        merge = Merge(own: blocked, gaps: .close)
    }
}
