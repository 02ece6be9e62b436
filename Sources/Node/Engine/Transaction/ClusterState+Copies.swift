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
    package var isWaitingForMember: Bool { engine.kernel.cluster.awayMembers.contains { member($0.replica) != nil } }

    /// Whether more than half of the members are present. Without that, `Coverage` waits for `--forget-after`.
    package var areMostMembersPresent: Bool {
        2 * engine.kernel.cluster.awayMembers.count < engine.kernel.cluster.roster.members.count
    }

    /// `holders` are the nodes that have confirmed the write.
    package func coverage(by holders: Set<ReplicaID>) -> Coverage {
        let peers = engine.kernel.cluster.roster.members.filter(\.isPresent).map(\.replica)
        guard !isWaitingForMember || areMostMembersPresent, !peers.isEmpty, holders.isSuperset(of: peers + [me]) else {
            return .incomplete
        }
        return !stability.awaitsAbsent && engine.kernel.awayMembers.isEmpty ? .complete : .exceptAbsent
    }
}
