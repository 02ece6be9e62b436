import CRDT
import Engine
import Gossip

/// Keeps a node without the majority's lease from handing out the events of `Takeover.majorityOnly` groups.
///
/// The lease ends before any peer can declare this node dead, and so before a successor delivers its events.
struct DeliveryGate: Sendable {
    /// How long a node that has regained its majority waits, in probe intervals. Its successor may not be among the
    /// members that have granted the lease, and delivers until it learns of the return.
    private static let returnIntervals: UInt64 = 3

    private var wasCutOff = false
    /// The end of that wait.
    private(set) var opensAt: Instant?
    /// The groups that it has refused.
    private var waiting: Set<String> = []

    mutating func follow(_ view: ClusterView, _ tx: borrowing Transaction) {
        guard view.hasMajority else { return wasCutOff = wasCutOff || tx.cluster.mayBePartitioned }
        guard exchange(&wasCutOff, with: false) else { return }
        opensAt = tx.now.advanced(milliseconds: Self.returnIntervals * tx.settings.profile.probeIntervalMs)
    }

    mutating func admits(_ group: String, _ tx: inout Transaction) -> Bool {
        if tx.cluster.leasedMajority().isHere, opensAt == nil { return true }
        waiting.insert(group)
        return false
    }

    /// The groups that should ask again. Call it at `opensAt`, and after `Occurrence.membersChanged`.
    mutating func release(at now: Instant) -> Set<String> {
        if let opensAt, opensAt <= now { self.opensAt = nil }
        return exchange(&waiting, with: [])
    }
}
