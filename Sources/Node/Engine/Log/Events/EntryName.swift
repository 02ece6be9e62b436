import CRDT

/// The cluster-wide identifier of a log entry.
package struct EntryName: Hashable, Sendable {
    package let log: ReplicaID
    package let sequence: UInt64

    package init(log: ReplicaID, sequence: UInt64) { (self.log, self.sequence) = (log, sequence) }
}
