import CRDT
import Engine
import JSON

/// The cluster state that a document's coordinator needs for a decision.
package struct ClusterView: Sendable {
    package let me: ReplicaID
    /// The log that this node writes.
    package private(set) var log: ReplicaID
    /// Whether this node is the document's coordinator, which makes all new decisions about it. Any other node may only
    /// revoke decisions that it made earlier.
    package let decides: Bool
    /// This node and the members that are present.
    package let present: Set<ReplicaID>
    /// Whether this node has the majority that it needs to grant strict work, which must never have two holders. It is
    /// computed only if this node is the coordinator and the work is strict; otherwise it reports no majority.
    package let majority: Majority
    /// Since when this node has had that majority without a break, in milliseconds since the Unix epoch.
    package var majoritySinceMs: UInt64 = 0
    /// Milliseconds since the Unix epoch.
    package let nowMs: UInt64
    /// Whether a member that was declared dead may still be serving clients on the other side of a partition. It is set
    /// only at the coordinator.
    package var mayBePartitioned = false
    private var isClockFarAhead = false

    package init(me: ReplicaID, decides: Bool, present: Set<ReplicaID>, majority: Majority, nowMs: UInt64) {
        (self.me, self.decides, self.present) = (me, decides, present)
        (self.majority, self.nowMs, log) = (majority, nowMs, me)
    }

    /// `dueMs` is a deadline that has fired. It is used as the current time if the clock is slightly behind it.
    package init(
        _ tx: inout Transaction, decides: Bool, isStrict: Bool, about document: DocumentID? = nil,
        dueMs: UInt64? = nil
    ) {
        self.init(
            me: tx.cluster.me, decides: decides, present: tx.cluster.presentNodes,
            majority: decides && isStrict
                ? tx.cluster.leasedMajority(for: document) : Majority(reachable: 0, needed: 1),
            nowMs: max(dueMs ?? 0, tx.nowMs))
        (log, mayBePartitioned) = (tx.cluster.myLog, decides && tx.cluster.mayBePartitioned)
        majoritySinceMs = tx.cluster.leasedSinceMs
        isClockFarAhead = tx.cluster.isClockFarAhead
    }

    /// Refuses a request that arrives after a deadline. A handler cannot rely on the deadline's timer, which does not
    /// fire in safe mode, during a takeover, or while the coordinator is cut off. The refusal writes nothing, so a request
    /// that another node has accepted in time still counts.
    ///
    /// - Throws: 409, or 503 if this node's clock is far ahead, so that the client retries at another node.
    package func checkDeadline(_ deadlineMs: UInt64?, of subject: String) throws(NodeError) {
        guard let deadlineMs, deadlineMs <= nowMs else { return }
        guard !isClockFarAhead else {
            throw .unavailable(
                "the clock of this node is far ahead, so it cannot check the deadline of \(subject); use another node")
        }
        throw .conflict("the deadline of \(subject) has passed")
    }
}
