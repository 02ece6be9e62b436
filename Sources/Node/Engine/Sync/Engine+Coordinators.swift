import CRDT
import Gossip

/// Chooses the one node that makes an exclusive decision, such as assigning a message, a turn or a task.
extension Engine {
    /// The coordinator of a key: the preferred node, or the writer of the preferred log, while it is present and
    /// healthy. Otherwise all nodes that see the same members choose the same one by rendezvous hashing (Thaler,
    /// Ravishankar, 1998). So a joining node does not displace a preferred one, and a dead node is replaced
    /// immediately.
    func coordinator(of key: [UInt8], preferred: ReplicaID?) -> ReplicaID {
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

    /// The name of a node, or its id if no known member has it.
    package func shownName(_ node: ReplicaID) -> String {
        let member = cluster.membership.member(node) ?? cluster.membership.absentMembers.first { $0.replica == node }
        return member?.name ?? node.description
    }
}
