import CRDT
import Gossip

/// Options for opening a data directory.
package struct DataOpening: Sendable {
    /// Where the data in the directory come from.
    package enum Source: Sendable {
        /// This node has written them.
        case own
        /// A backup or a copy. The node takes a new id, and joins its cluster.
        case restored
        /// Like `restored`, but the node founds a new generation of the cluster, because all members are lost.
        case newCluster
    }

    /// The id of this start's log. It is also the node's id if the directory is new, restored or damaged.
    package var freshReplica: ReplicaID
    package var source = Source.own
    /// The version of the last `Effect.requireVersion` for this directory.
    package var requiredVersion = ClusterVersion.first
    /// Continue even if data is damaged and no known peer could have it.
    package var acceptsLoss = false
    /// The command that sets `acceptsLoss`, for error messages.
    package var commandToAcceptLoss = "hypha serve --data DIR --accept-loss"

    package init(freshReplica: ReplicaID) { self.freshReplica = freshReplica }
}
