import CRDT
import Gossip
import JSON

extension Engine {
    /// Whether this node has reached the cluster that it is configured to join; true for a node that founds one.
    var hasJoined: Bool { admission.hasState && (!settings.joins || cluster.membership.hasJoined) }

    /// Whether this node is configured to join a cluster, and has never met a member of it.
    var isAwaitingJoin: Bool { cluster.membership.me.isPending && !hasJoined }

    /// The minimum cluster size for majorities. A node that has never met its cluster is not a majority by itself.
    var leastClusterSize: Int {
        max(settings.clusterSize, isAwaitingJoin ? 2 : 1, settings.hosts?.roster.electorate.count ?? 0)
    }

    /// The other members with this name or id; several may have one name.
    func others(named name: String) -> [Member] {
        listedMembers.filter { $0.replica != replica && ($0.name == name || $0.replica.description == name) }
    }

    /// The members that `/api/cluster` lists, sorted by replica id: the membership table and the absent members,
    /// except those that are down and were removed.
    var listedMembers: [Member] {
        let absent = cluster.membership.absentMembers.filter { !cluster.removed.contains($0.replica) }
        let known = cluster.membership.members.filter { $0.isPresent || !removalState.forcedOut.contains($0.replica) }
        return (known + absent).sorted { $0.replica < $1.replica }
    }
}
