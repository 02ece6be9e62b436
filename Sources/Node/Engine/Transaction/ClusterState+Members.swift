import CRDT
import Gossip
import JSON

extension ClusterState {
    /// All members that this node knows, including itself and absent ones.
    package var members: [Member] { engine.cluster.membership.members }

    package func member(_ node: ReplicaID) -> Member? { engine.cluster.membership.member(node) }

    /// The peers to which this node has a link, in order.
    package var linkedPeers: [ReplicaID] { engine.cluster.mesh.linkedPeers }

    /// The names of the documents about which no service may decide, in order. The service `Quarantine` sets them.
    package var quarantined: [Name] {
        get { engine.quarantined.map { Name(bytes: $0) }.sorted() }
        set { engine.quarantined = Set(newValue.map(\.bytes)) }
    }
}
