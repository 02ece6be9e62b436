import CRDT
import Engine
import Gossip

/// One queue group at this node: what its document says, this node's part in handing out events, and the consumers
/// here.
struct QueueGroup: Sendable {
    /// An entry may be stamped so long before the group was made and belong to it, in milliseconds, because clocks
    /// differ.
    private static let clockDifferenceMs: UInt64 = 60_000
    /// Progress is written at most this often, in milliseconds, and at most so many bytes of it in each of them.
    static let writeMs: UInt64 = 100
    static let writeBytesPerMs = 32

    /// How far a node had read all logs when it made the group. Later entries belong to the group.
    struct Since: Equatable, Sendable {
        let read: VersionVector
        let stamp: HybridTimestamp
    }

    var options: GroupOptions
    var filter: Filter
    /// By the log that made the group. Two sides of a partition, or a node and its disk image, may both have done so.
    var since: [ReplicaID: Since] = [:] { didSet { decider.makersRead = since.values.map(\.read) } }
    var decider: GroupDecider
    var consumers = LocalConsumers()
    /// The log has to be looked through from this position on; nil if it was.
    var backlog: Int?
    /// Events assigned to consumers here that were not sent yet, because this node has not read them.
    var undelivered: [EntryKey] = []
    /// When progress may be written next.
    var mayWrite = Instant(microseconds: 0)
    /// Since when the group has had no consumer anywhere, for temporary groups.
    var idleSince: Instant?

    init(name: String, options: GroupOptions, filter: Filter, view: ClusterView) {
        (self.options, self.filter) = (options, filter)
        decider = GroupDecider(group: name, options: options, view: view)
    }

    /// When the group was made.
    var created: HybridTimestamp? { since.values.map(\.stamp).min() }

    /// Whether an entry came after the group was made, as far as the node could know that made it.
    func includes(_ key: EntryKey, timeMs: UInt64) -> Bool {
        since.values.contains {
            key.sequence > $0.read[key.log] && timeMs + Self.clockDifferenceMs >= $0.stamp.milliseconds
        }
    }

    /// Extends the backlog to include a position of the log.
    mutating func scan(from position: Int) { backlog = min(backlog ?? position, position) }

    /// When progress has to be written; nil if there is none.
    var writeDue: Instant? {
        guard !decider.dirty.isEmpty else { return nil }
        return decider.isUrgent ? Instant(microseconds: 0) : mayWrite
    }

    /// Whether there is more of the log to look through, and room for what is found.
    var isScanning: Bool { backlog != nil && decider.hasRoom }

    /// When something is due; may be in the past.
    func wake(now: Instant) -> Instant? {
        let scanDue = isScanning ? now.advanced(milliseconds: 1) : nil
        return .earliest(.earliest(writeDue, scanDue), .earliest(decider.wake, consumers.wake))
    }
}
