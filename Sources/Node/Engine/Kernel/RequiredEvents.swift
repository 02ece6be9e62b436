import CRDT
import Gossip
import JSON

/// The events that a node must have received to count as a copy of a write. Its version vector does not show that,
/// because a snapshot includes the effects of evicted entries, but not their events.
struct RequiredEvents: Sendable {
    /// The stored events of one log that a request has posted again, from the oldest to the newest.
    struct Repeat: Sendable {
        let log: ReplicaID
        var sequences: ClosedRange<UInt64>
        /// Whether this node's log has evicted the events. Only an archive can then still obtain them, and a node
        /// without one is not expected to keep them.
        let isEvicted: Bool
    }

    /// Whether the request itself has written the entry that it waits for.
    var isNew = false
    var repeats: [Repeat] = []

    /// Whether a node that has applied `entries` may lack one of the events.
    func isAffected(by skipped: SkippedEntries, _ entries: VersionVector) -> Bool {
        let missing = skipped.entries
        if isNew, entries.entries.contains(where: { $0.sequence <= missing.end(of: $0.replica) }) { return true }
        return repeats.contains { missing.overlaps($0.log, $0.sequences) && (skipped.hasArchive || !$0.isEvicted) }
    }
}

extension RequestState {
    /// Records that the request has posted a stored event again.
    mutating func noteRepeat(_ log: ReplicaID, _ sequence: UInt64, in logs: borrowing ReplicatedLog) {
        var isEvicted = true
        if let slot = logs.knownSlot(of: log) { isEvicted = sequence < logs.floor(of: slot) }
        guard let at = repeats.firstIndex(where: { $0.log == log && $0.isEvicted == isEvicted }) else {
            let first = RequiredEvents.Repeat(log: log, sequences: sequence...sequence, isEvicted: isEvicted)
            return repeats.append(first)
        }
        let known = repeats[at].sequences
        repeats[at].sequences = min(known.lowerBound, sequence)...max(known.upperBound, sequence)
    }
}
