import CRDT
import Gossip
import JSON

/// Chooses the one node that makes an exclusive decision, such as assigning a message, a turn or a task.
extension Handover {
    /// The coordinator of a key. A key that has passed to this node stays with its predecessor until that has handed
    /// over (`Handover`), so `coordinator == replica` is the only test that a service or the dispatcher needs.
    /// `Occurrence.membersChanged` follows when the key arrives.
    func coordinator(of key: [UInt8], preferred: ReplicaID?, _ kernel: borrowing Kernel) -> ReplicaID {
        let chosen = chosenNode(for: key, preferred: preferred, kernel)
        guard chosen == kernel.settings.replica, !self.waits.isEmpty else { return chosen }
        let (hash, preferred) = (XXH64.hash(key.span.bytes), preferred.map(kernel.cluster.log.node(of:)))
        func rank(_ node: ReplicaID, _ standing: Handover.Standing) -> (Handover.Standing, Int, UInt64, ReplicaID) {
            (standing, standing == .healthy && node == preferred ? 1 : 0, Self.weight(of: node, for: hash), node)
        }
        let own = rank(chosen, kernel.cluster.membership.me.standing)
        let predecessor = self.waits.first { wait in
            if case .outranked(let standing) = wait.keys { rank(wait.peer, standing) > own } else { true }
        }
        return predecessor?.peer ?? chosen
    }

    /// The node that a key belongs to: the preferred node, or the writer of the preferred log, while it is present and
    /// healthy. Otherwise all nodes that see the same members choose the same one by rendezvous hashing (Thaler,
    /// Ravishankar, 1998). So a joining node does not displace a preferred one, and a dead node is replaced
    /// immediately.
    private func chosenNode(for key: [UInt8], preferred: ReplicaID?, _ kernel: borrowing Kernel) -> ReplicaID {
        if let node = preferred.map(kernel.cluster.log.node(of:)), let member = kernel.cluster.membership.member(node),
            node == kernel.settings.replica || member.isPresent, !member.isImpaired
        {
            return node
        }
        let hash = XXH64.hash(key.span.bytes)
        var best = (isHealthy: 0, weight: UInt64(0), replica: kernel.settings.replica)
        for member in kernel.cluster.membership.members
        where member.isPresent || member.replica == kernel.settings.replica {
            let rank = (member.isImpaired ? 0 : 1, Self.weight(of: member.replica, for: hash), member.replica)
            if rank > best { best = rank }
        }
        return best.replica
    }

    private static func weight(of node: ReplicaID, for keyHash: UInt64) -> UInt64 {
        XXH64.avalanche(keyHash ^ node.rawValue)
    }
}
