import CRDT
import Gossip

/// Who decides about what only one node may decide: who gets a message, who speaks, who does a task.
extension Engine {
    /// The node that decides: the preferred one, or the writer of the preferred log, while that is present and healthy.
    /// Otherwise all nodes that see the same members choose the
    /// same one by rendezvous hashing (Thaler, Ravishankar, 1998). So a node that joins takes nothing over, and one that is
    /// found dead is followed at once.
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

    /// Whether this node may decide anything now. One that has not read everything, cannot write, is about to go or is
    /// in safe mode must not.
    package var canDecide: Bool { !settings.isSafeMode && !isCatchingUp && !isStale && (try? checkWritable()) != nil }

    /// How a node is shown to people.
    package func shownName(_ node: ReplicaID) -> String {
        let member = cluster.membership.member(node) ?? cluster.membership.absentMembers.first { $0.replica == node }
        return member?.name ?? node.description
    }
}
