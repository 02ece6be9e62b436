import CRDT
import Gossip

/// The events that a node must have received to count as a copy of a write. Its version vector does not show that,
/// because a snapshot includes the effects of evicted entries, but not their events.
struct RequiredEvents: Sendable {
    /// The oldest stored event of one log that a request has posted again.
    struct Repeat: Sendable {
        let log: ReplicaID
        var sequence: UInt64
        /// Whether this node's log has evicted the event. Only an archive can then still obtain it, and a node without
        /// one is not expected to keep it.
        let isEvicted: Bool
    }

    /// Whether the request itself has written the entry that it waits for.
    var isNew = false
    var repeats: [Repeat] = []

    /// Whether a node that has applied `entries` may lack one of the events.
    func isAffected(by skipped: SkippedEntries, _ entries: VersionVector) -> Bool {
        if isNew, entries.entries.contains(where: { $0.sequence <= skipped.through[$0.replica] }) { return true }
        return repeats.contains { $0.sequence <= skipped.through[$0.log] && (skipped.hasArchive || !$0.isEvicted) }
    }
}

extension Engine {
    /// Records that the current request has posted a stored event again.
    mutating func noteRepeat(_ log: ReplicaID, _ sequence: UInt64) {
        var isEvicted = true
        if let slot = cluster.log.knownSlot(of: log) { isEvicted = sequence < cluster.log.floor(of: slot) }
        guard let at = acks.repeats.firstIndex(where: { $0.log == log && $0.isEvicted == isEvicted }) else {
            return acks.repeats.append(RequiredEvents.Repeat(log: log, sequence: sequence, isEvicted: isEvicted))
        }
        if sequence < acks.repeats[at].sequence { acks.repeats[at].sequence = sequence }
    }
}
