import CRDT
import Engine

/// The cluster state that a document's coordinator needs for a decision.
package struct ClusterView: Sendable {
    package let me: ReplicaID
    /// The log that this node writes.
    package private(set) var log: ReplicaID
    /// Whether this node is the coordinator. Any other node only revokes its own decisions.
    package let decides: Bool
    /// This node and the members that are present.
    package let present: Set<ReplicaID>
    /// The quorum for strict decisions. It is a failed check unless this node is the coordinator and the work is
    /// strict.
    package let majority: Majority
    /// Milliseconds since the Unix epoch.
    package let nowMs: UInt64
    /// See `ClusterState.mayBePartitioned`.
    package var mayBePartitioned = false

    package init(me: ReplicaID, decides: Bool, present: Set<ReplicaID>, majority: Majority, nowMs: UInt64) {
        (self.me, self.decides, self.present) = (me, decides, present)
        (self.majority, self.nowMs, log) = (majority, nowMs, me)
    }

    /// `dueMs` is a deadline that has fired. It is used as the current time if the clock is slightly behind it.
    package init(_ tx: inout Transaction, decides: Bool, isStrict: Bool, dueMs: UInt64? = nil) {
        self.init(
            me: tx.cluster.me, decides: decides, present: tx.cluster.presentNodes,
            majority: decides && isStrict ? tx.cluster.leasedMajority() : Majority(reachable: 0, needed: 1),
            nowMs: max(dueMs ?? 0, tx.nowMs))
        (log, mayBePartitioned) = (tx.cluster.myLog, decides && tx.cluster.mayBePartitioned)
    }
}
