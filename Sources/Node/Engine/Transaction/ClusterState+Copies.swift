import CRDT
import Gossip

extension ClusterState {
    /// The members that have confirmed a write and its blobs (`BlobView.requestCopies`).
    package enum Coverage: Sendable {
        case incomplete
        /// All that are present. The others may return with older writes.
        case exceptAbsent
        /// All of them. This node therefore has every write with an earlier stamp.
        case complete
    }

    /// Whether a member is away, but not yet for `--forget-after`.
    package var isWaitingForMember: Bool { engine.cluster.awayMembers.contains { member($0.replica) != nil } }

    /// Whether more than half of the members are present. Without that, `Coverage` waits for `--forget-after`.
    package var areMostMembersPresent: Bool {
        2 * engine.cluster.awayMembers.count < engine.cluster.roster.members.count
    }

    /// `holders` have confirmed the write with this stamp. A large cluster asks only the linked peers for copies, and
    /// learns from `stability` that the other members have the write.
    package func coverage(by holders: Set<ReplicaID>, ofWriteAt stamp: HybridTimestamp) -> Coverage {
        let stability = stability
        let peers =
            stability.isLargeCluster ? linkedPeers : engine.cluster.roster.members.filter(\.isPresent).map(\.replica)
        guard !isWaitingForMember || areMostMembersPresent, !peers.isEmpty, holders.isSuperset(of: peers + [me]) else {
            return .incomplete
        }
        guard !stability.awaitsAbsent, engine.awayMembers.isEmpty else { return .exceptAbsent }
        return !stability.isLargeCluster || stamp.milliseconds <= stability.settledMs && hasAllWrites(through: stamp)
            ? .complete : .incomplete
    }
}
