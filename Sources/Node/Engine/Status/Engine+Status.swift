import CRDT
import Gossip
import JSON

extension Engine {
    /// Whether this node has reached the cluster that it is configured to join; true for a node that founds one.
    var hasJoined: Bool { !settings.joins || cluster.membership.hasJoined }

    /// Whether this node is configured to join a cluster, and has never met a member of it.
    var isAwaitingJoin: Bool { cluster.membership.me.isPending && !hasJoined }

    /// The minimum cluster size for majorities. A node that has never met its cluster is not a majority by itself.
    var leastClusterSize: Int { max(settings.clusterSize, isAwaitingJoin ? 2 : 1) }

    /// The other members with this name or id; several may have one name.
    func others(named name: String) -> [Member] {
        listedMembers.filter { $0.replica != replica && ($0.name == name || $0.replica.description == name) }
    }

    /// The members that `/api/cluster` lists, sorted by replica id: the membership table, plus the absent members that
    /// were not removed.
    var listedMembers: [Member] {
        let absent = cluster.membership.absentMembers.filter { !cluster.removed.contains($0.replica) }
        return (cluster.membership.members + absent).sorted { $0.replica < $1.replica }
    }

    /// Permanently removes a dead member from the roster, by its name or id.
    package mutating func remove(member name: String, _ reaction: inout Reaction) throws(NodeError) {
        let named = others(named: name)
        guard name != settings.name || !named.isEmpty else {
            throw .conflict("\(name.shown) is the node that received this request, and it is alive")
        }
        guard !named.isEmpty else {
            throw .notFound("no member is named \(name.shown); GET /api/cluster lists the members")
        }
        let gone = named.filter { !$0.isPresent }
        guard let member = gone.first else {
            throw .conflict("\(name.shown) is \(named[0].state), and only dead members can be removed; stop it first")
        }
        guard gone.count == 1 else {
            throw .conflict(
                "\(gone.count) dead members are named \(name.shown); use one of the replica ids: "
                    + gone.map(\.replica.description).joined(separator: ", "))
        }
        try removeFromRoster(member, &reaction)
        receive(.remove(member.replica), RawSpan(), &reaction)
    }
}
