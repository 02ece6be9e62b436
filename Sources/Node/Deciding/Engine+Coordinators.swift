import CRDT
import Engine
import Gossip
import JSON

/// Who decides about what only one node may decide: who gets a message, who speaks, who does a task.
extension Engine {
    /// The node that decides: the preferred one, or the writer of the preferred log, while that is present.
    /// Otherwise all nodes that see the same members choose the
    /// same one by rendezvous hashing (Thaler, Ravishankar, 1998). So a node that joins takes nothing over, and one that is
    /// found dead is followed at once.
    package func coordinator(of key: [UInt8], preferred: ReplicaID?) -> ReplicaID {
        if let node = preferred.map(cluster.log.node(of:)), node == settings.replica || isPresent(node) { return node }
        let hash = XXH64.hash(key.span.bytes)
        var best = (weight: XXH64.avalanche(hash ^ settings.replica.rawValue), replica: settings.replica)
        for member in cluster.membership.members where member.isPresent {
            let weight = XXH64.avalanche(hash ^ member.replica.rawValue)
            if (weight, member.replica) > best { best = (weight, member.replica) }
        }
        return best.replica
    }

    /// Whether this node may decide anything now. One that has not read everything, cannot write, is about to go or is
    /// in safe mode must not.
    package var canDecide: Bool { !settings.isSafeMode && !isCatchingUp && (try? checkWritable()) != nil }

    /// This node and the members that are present.
    package var presentNodes: Set<ReplicaID> {
        Set(cluster.membership.members.filter(\.isPresent).map(\.replica)).union([settings.replica])
    }

    /// How many members this side of the cluster reaches, and how many are more than half.
    package var majority: Majority {
        let members = cluster.membership.members
        // Whoever does not answer is not seen, long before it is found dead and the other side goes on without this
        // one.
        let others = members.count { $0.state == .alive && $0.replica != settings.replica }
        return Majority(
            reachable: others + 1, needed: max(settings.clusterSize, cluster.expected.count) / 2 + 1)
    }

    /// How a node is shown to people.
    package func shownName(_ node: ReplicaID) -> String {
        node == settings.replica ? settings.name : cluster.membership.member(node)?.name ?? node.description
    }
}

/// Whether this side of a partition is the larger.
package struct Majority: Equatable, Sendable {
    /// Members that are alive, suspected ones not, this node included.
    package let reachable: Int
    /// More than half of what the cluster is meant to have, or of the members that may come back if those are more.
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
