import CRDT
import Gossip
import JSON

extension Kernel {
    package var admission: Admission { cluster.membership.me.admission }

    /// Whether an operator has removed this node from the roster.
    var isRemoved: Bool {
        !cluster.removed.isEmpty && cluster.removed.contains(replica) || settings.hosts?.isRemoved == true
    }

    /// Whether this node has reached the cluster that it is configured to join; true for a node that founds one.
    var hasJoined: Bool { admission.hasState && (!settings.joins || cluster.membership.hasJoined) }

    /// Whether this node is configured to join a cluster, and has never met a member of it.
    var isAwaitingJoin: Bool { cluster.membership.me.isPending && !hasJoined }

    /// The minimum cluster size for majorities. A node that has never met its cluster is not a majority by itself.
    var leastClusterSize: Int {
        max(settings.clusterSize, isAwaitingJoin ? 2 : 1, settings.hosts?.roster.electorate.count ?? 0)
    }

    /// Whether a node is a member that is alive or suspect.
    package func isPresent(_ node: ReplicaID) -> Bool { cluster.membership.member(node)?.isPresent ?? false }

    /// This node's roster, for the cores of its tenants.
    package var hostRoster: HostRoster {
        HostRoster(
            cluster.roster, isRemoved: isRemoved, version: cluster.memberChanges, clusterVersion: cluster.version.active
        )
    }

    /// The members that may have entries of this core's logs, and cannot be asked for them now.
    var awayMembers: [Member] {
        let away = cluster.awayMembers
        guard let hosts = settings.hosts else { return away }
        return away + hosts.members(without: cluster.roster.members)
    }

    /// Whether a peer can be expected to respond to the frames that it was sent: it is not impaired, and it is present
    /// or is leaving and still has its link.
    package func isResponsive(_ peer: ReplicaID) -> Bool {
        guard let member = cluster.membership.member(peer), !member.isImpaired else { return false }
        return member.isPresent || cluster.mesh.link(to: peer) != nil
    }

    /// The name of a node, or its id if no known member has it.
    package func shownName(_ node: ReplicaID) -> String {
        let member = cluster.membership.member(node) ?? cluster.membership.absentMembers.first { $0.replica == node }
        return member?.name ?? node.description
    }

    /// The quorum according to the failure detector. Suspect members do not count as reachable.
    var majority: Majority { majority { $0.state == .alive || $0.replica == settings.replica } }

    /// Whether only an operator can restore a majority. A new node needs the table of a member to know that.
    var hasLostMajority: Bool {
        if let hosts = settings.hosts { return hosts.roster.hasLostMajority }
        return (admission == .voter || cluster.hasTableOfMember) && cluster.roster.hasLostMajority
    }

    /// Checks whether the members that satisfy `isReachable` form a majority, both of the roster's voters and of
    /// `--cluster-size`, and in a tenant also of the cluster. If they do not, the result has the counts of a check that failed.
    func majority(of isReachable: (Member) -> Bool) -> Majority {
        var result = countVotes(of: isReachable)
        if !result.isHere { result.isLost = hasLostMajority }
        return result
    }

    private func countVotes(of isReachable: (Member) -> Bool) -> Majority {
        let roster = cluster.roster
        if let ofHosts = settings.hosts?.majority(of: roster.members.filter(isReachable)), !ofHosts.isHere {
            return ofHosts
        }
        let (reachable, needed) = roster.votes(where: isReachable)
        let nodes = Majority(reachable: roster.members.count(where: isReachable), needed: leastClusterSize / 2 + 1)
        return nodes.isHere || reachable < needed && needed >= nodes.needed
            ? Majority(reachable: reachable, needed: needed) : nodes
    }

    /// Whether a member that is not among `exhausted` may still have history for this node. That includes one that is
    /// alive and has no link yet.
    func awaitsHistory(besides exhausted: Set<ReplicaID>) -> Bool {
        guard admission != .voter else { return false }
        return cluster.roster.members.contains { member in
            guard member.replica != replica, !exhausted.contains(member.replica) else { return false }
            guard member.isPresent else { return conditions.historySources.contains(member.replica) }
            return member.isDurable && member.admission.hasState
        }
    }
}
