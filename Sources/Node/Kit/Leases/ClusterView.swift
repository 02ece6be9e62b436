import CRDT
import Engine
import Gossip

/// What the coordinator of a document has to know of the cluster when it decides.
package struct ClusterView: Sendable {
    package let me: ReplicaID
    /// The log that this node writes.
    package private(set) var log: ReplicaID
    /// Whether this node is the coordinator. Any other node only takes back what it decided itself.
    package let decides: Bool
    /// This node and the members that are present.
    package let present: Set<ReplicaID>
    /// Never reached unless this node is the coordinator of something strict.
    package let majority: Majority
    /// In milliseconds since the Unix epoch.
    package let nowMs: UInt64
    /// See `ClusterState.mayBePartitioned`.
    package var mayBePartitioned = false

    package init(me: ReplicaID, decides: Bool, present: Set<ReplicaID>, majority: Majority, nowMs: UInt64) {
        (self.me, self.decides, self.present) = (me, decides, present)
        (self.majority, self.nowMs, log) = (majority, nowMs, me)
    }

    /// `dueMs` is a time that has come, though the clock may be a little behind it.
    package init(_ tx: inout Transaction, decides: Bool, isStrict: Bool, dueMs: UInt64? = nil) {
        self.init(
            me: tx.cluster.me, decides: decides, present: tx.cluster.presentNodes,
            majority: decides && isStrict ? tx.cluster.leasedMajority() : Majority(reachable: 0, needed: 1),
            nowMs: max(dueMs ?? 0, tx.nowMs))
        (log, mayBePartitioned) = (tx.cluster.myLog, decides && tx.cluster.mayBePartitioned)
    }
}
