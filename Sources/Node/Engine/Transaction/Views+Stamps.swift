import CRDT
import Gossip

extension ClusterState {
    /// Whether this node is leaving the cluster.
    package var isLeaving: Bool { engine.isLeaving }

    /// Whether a node is in the list of members, in any state.
    package func isKnown(_ node: ReplicaID) -> Bool { engine.cluster.membership.member(node) != nil }

    /// A packed time that is not later than the stamp of this node's next write.
    package var earliestStampTime: UInt64 {
        max((engine.nowMs(reaction) + engine.cluster.leadMs) << 16, engine.cluster.hybrid.last)
    }
}

extension LogReader {
    /// The oldest position whose stamp is still known. It can be before `positions`.
    package var firstRemembered: Int { engine.cluster.log.remembered }

    /// The number of entries that are held.
    package var heldCount: Int { engine.cluster.log.heldEntries }
}
