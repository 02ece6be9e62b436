import CRDT
import Gossip

extension Cluster {
    /// Whether this node has peers, and none of them stores its writes, for example because their disks are full.
    ///
    /// A stalled peer calls itself impaired, and lacks an entry that this node wrote over `limitMs` ago. Neither sign is
    /// enough: a node in safe mode stores everything, and a healthy one that is silent may be about to confirm.
    func hasOnlyStalledPeers(limitMs: UInt64, now: Instant) -> Bool {
        let peers = membership.members.filter { $0.isPresent && $0.replica != membership.me.replica }
        guard !peers.isEmpty else { return false }
        return peers.allSatisfy { peer in
            guard peer.state == .alive, peer.isImpaired else { return false }
            let read = replication.lastRead(by: peer.replica)?[log.me] ?? 0
            guard read < log.head(of: log.me) else { return false }
            guard let oldest = log.heldPosition(of: log.me, read + 1) else { return true }
            return log.stamp(at: oldest).milliseconds + limitMs < stampMs(now)
        }
    }
}
