import Engine
import JSON

/// The pending events that this node no longer pins, because their consumers are behind and may not refuse publishers.
///
/// Such an event is not deleted, or a reader could destroy the history of a topic. It leaves the memory as if no consumer
/// waited for it, so each node decides for itself and nothing is written to the log.
struct Losses: Sendable {
    /// The groups that must stop offering the events.
    private(set) var groups: Set<Name> = []
    /// The losses that this node has to announce.
    private(set) var counts: [Consumer: Int] = [:]

    /// Call it while the event is still in memory.
    mutating func add(_ position: Int, of consumers: [Consumer], _ tx: borrowing Transaction) {
        // An execution finds its events in the archive.
        for consumer in consumers where consumer.kind == .group || !tx.retention.hasArchives {
            if consumer.kind == .group { groups.insert(consumer.name) }
            if Sweep.reportsDeletion(of: tx.events.stamp(at: position), tx) { counts[consumer, default: 0] += 1 }
        }
    }
}
