import CRDT
import Engine
import Gossip
import JSON

/// Who decides about what only one node may decide: who gets a message, who speaks, who does a task.
extension Engine {
    /// The node that decides: the preferred one, or the writer of the preferred log, while that is present and healthy.
    /// Otherwise all nodes that see the same members choose the
    /// same one by rendezvous hashing (Thaler, Ravishankar, 1998). So a node that joins takes nothing over, and one that is
    /// found dead is followed at once.
    package func coordinator(of key: [UInt8], preferred: ReplicaID?) -> ReplicaID {
        if let node = preferred.map(cluster.log.node(of:)), let member = cluster.membership.member(node),
            node == settings.replica || member.isPresent, !member.isImpaired
        {
            return node
        }
        let hash = XXH64.hash(key.span.bytes)
        var best = (isHealthy: 0, weight: UInt64(0), replica: settings.replica)
        for member in cluster.membership.members where member.isPresent || member.replica == settings.replica {
            let rank = (member.isImpaired ? 0 : 1, XXH64.avalanche(hash ^ member.replica.rawValue), member.replica)
            if rank > best { best = rank }
        }
        return best.replica
    }

    /// Whether this node may decide anything now. One that has not read everything, cannot write, is about to go or is
    /// in safe mode must not.
    package var canDecide: Bool { !settings.isSafeMode && !isCatchingUp && !isStale && (try? checkWritable()) != nil }

    /// This node and the members that are present.
    package var presentNodes: Set<ReplicaID> {
        Set(cluster.membership.members.filter(\.isPresent).map(\.replica)).union([settings.replica])
    }

    /// How many members this side of the cluster reaches, and how many are more than half.
    package var majority: Majority {
        // A suspect does not count, long before it is found dead and the other side goes on without this one.
        majority { $0.state == .alive || $0.replica == settings.replica }
    }

    /// The same for a strict request: a node that may be cut off counts only the members that it has just heard from.
    package func majority(at now: Instant) -> Majority {
        let mayBeCutOff = cluster.membership.mayBeCutOff(at: now)
        return majority {
            $0.replica == settings.replica
                || $0.state == .alive && !isHearsay($0, at: now)
                    && (!mayBeCutOff || cluster.membership.hasHeard(from: $0.replica, at: now))
        }
    }

    /// Probe intervals after which a member that cannot be reached is suspected again.
    private static let hearsayIntervals: UInt64 = 20

    /// Whether a member has just been called alive and has no link yet. One late datagram from the other side of a
    /// partition is enough for that.
    private func isHearsay(_ member: Member, at now: Instant) -> Bool {
        now.milliseconds(since: member.since) < Self.hearsayIntervals * settings.profile.probeIntervalMs
            && cluster.mesh.isFull && cluster.mesh.link(to: member.replica) == nil
    }

    /// The votes of these members, or their number if they are too few for `--cluster-size`.
    package func majority(of isReachable: (Member) -> Bool) -> Majority {
        let roster = cluster.roster
        let (reachable, needed) = roster.votes(where: isReachable)
        let nodes = Majority(
            reachable: roster.members.count(where: isReachable),
            needed: leastClusterSize / 2 + 1)
        return nodes.isHere || reachable < needed && needed >= nodes.needed
            ? Majority(reachable: reachable, needed: needed) : nodes
    }

    /// How a node is shown to people.
    package func shownName(_ node: ReplicaID) -> String {
        let member = cluster.membership.member(node) ?? cluster.membership.absentMembers.first { $0.replica == node }
        return member?.name ?? node.description
    }
}

/// Whether this side of a partition is the larger.
package struct Majority: Equatable, Sendable {
    /// The voters that are alive and not suspected.
    package let reachable: Int
    /// More than half of the voters of the roster.
    package let needed: Int

    package init(reachable: Int, needed: Int) { (self.reachable, self.needed) = (reachable, needed) }

    /// Refuses on the smaller side.
    package func check(_ what: String) throws(NodeError) {
        guard reachable >= needed else {
            throw NodeError(
                status: 503,
                message:
                    "\(what) is strict: this side reaches \(reachable) \(reachable == 1 ? "node" : "nodes") and needs "
                    + "\(needed); ask a node of the larger side, or wait until the cluster has healed")
        }
    }

    package var isHere: Bool { reachable >= needed }
}
