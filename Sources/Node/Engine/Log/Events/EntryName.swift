import CRDT
import Gossip

/// The cluster-wide identifier of a log entry.
package struct EntryName: Hashable, Sendable {
    package let log: ReplicaID
    package let sequence: UInt64

    package init(log: ReplicaID, sequence: UInt64) { (self.log, self.sequence) = (log, sequence) }
}

extension Engine {
    package func name(ofEntryAt position: Int) -> EntryName {
        let record = cluster.log.record(at: position)
        return EntryName(log: cluster.log.replica(in: Int(record.slot)), sequence: record.sequence)
    }
}
