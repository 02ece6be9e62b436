import CRDT
import Gossip
import JSON

/// Applies deletions, purges and erasures to the events in memory.
extension RetainedEvents {
    mutating func apply(
        deletion position: Int, _ body: Range<Int>, _ history: inout History, _ blobs: inout BlobStore,
        _ kernel: inout Kernel
    ) {
        let (entries, dropped, freesIDs) = deletion(at: position, body, kernel)
        if let dropped, !dropped.isEmpty {
            history.noteDropped(dropped)
            kernel.notifications.occurrences.append(.eventsDropped(dropped))
        }
        var (positions, budget) = ([Int](), RetainedEvents.eventsPerDeletion)
        for (log, from, to) in entries?.list ?? [] {
            var sequence = from
            while sequence <= to, budget > 0 {
                if let found = kernel.cluster.log.heldPosition(of: log, sequence), found < position,
                    kernel.holds(found),
                    kernel.index.jsonOffset(at: found) != nil
                {
                    positions.append(found)
                }
                (sequence, budget) = (sequence + 1, budget - 1)
            }
        }
        delete(positions, freesIDs: freesIDs, &blobs, &kernel)
        if freesIDs, let entries { freeEvictedIDs(of: entries, &kernel) }
    }

    /// Whether the entry at a position is the dead letter of a purged or erased event. It parses no other event.
    func enclosesErased(_ position: Int, _ kernel: borrowing Kernel) -> Bool {
        guard kernel.index.isDeadLetter(position), kernel.holds(position) else { return false }
        return kernel.readEvent(at: position) { json in EventView(json).map { rules.enclosesErased($0, json) } ?? false
        }
    }
}
