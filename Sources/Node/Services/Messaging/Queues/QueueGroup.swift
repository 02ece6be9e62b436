import CRDT
import Engine
import Gossip

/// The local state of one queue group: the contents of its document, its `GroupDecider`, and its local consumers.
struct QueueGroup: Sendable {
    /// The allowance for clock skew: an entry stamped up to this long before the group's creation can still belong to
    /// it.
    private static let clockDifferenceMs: UInt64 = 60_000
    /// Limits on writing the group's progress to its document: the minimum interval in milliseconds, and the maximum
    /// average bytes per millisecond.
    static let writeMs: UInt64 = 100
    static let writeBytesPerMs = 32

    /// A node's version vector at the time it created the group. Later entries belong to the group.
    struct Since: Equatable, Sendable {
        let read: VersionVector
        let stamp: HybridTimestamp

        func precedes(_ key: EntryKey, timeMs: UInt64) -> Bool {
            key.sequence > read[key.log] && timeMs + QueueGroup.clockDifferenceMs >= stamp.milliseconds
        }
    }

    /// The entries that precede a group which is created now. Unlike the ordinary version vector, it lists the logs that have
    /// ended, except for freed ones whose stamps already exclude them.
    static func startingPoint(_ tx: borrowing Transaction) -> VersionVector {
        var read = tx.events.vectorWithEndedLogs
        for (last, stampMs) in tx.events.lastOfFreedLogs where stampMs + clockDifferenceMs >= tx.cluster.stampMs {
            read.advance(last.log, to: last.sequence)
        }
        return read
    }

    var options: GroupOptions
    var filter: Filter
    /// Its creator, to whom its backlog is charged.
    var owner = Owner.operator
    var sponsorship = Sponsorship.unneeded
    /// The group's starting points, keyed by the log that created it. There are several if both sides of a partition,
    /// or a node and its clone, each created the group.
    var since: [ReplicaID: Since] = [:] { didSet { decider.creatorVectors = since.values.map(\.read) } }
    var decider: GroupDecider
    var consumers = LocalConsumers()
    /// The log position from which scanning must continue; nil if the scan is complete.
    var backlog: Int?
    /// Events that are assigned to local consumers but not sent yet, for example because this node has not replicated
    /// them.
    var undelivered: [EntryKey] = []

    /// The entries up to this vector had left the log before this node knew the group, or it has skipped them for a snapshot.
    /// Nothing guarantees that the group's events among them are pinned.
    var unchecked = VersionVector()
    /// The logs in whose unchecked entries a page has revealed an event that is not in memory.
    var logsToMark: Set<ReplicaID> = []
    /// Nil if this node has no entries to read in pages.
    var paging: BacklogPaging?
    /// A page may skip unread entries up to this vector, because no reachable node has provided them in order.
    var skippable = VersionVector()
    /// The earliest time for the next progress write.
    var mayWrite = Instant(microseconds: 0)
    /// For temporary groups: the time since which the group has had no consumer on any node.
    var idleSince: Instant?

    init(name: String, options: GroupOptions, filter: Filter, view: ClusterView) {
        (self.options, self.filter) = (options, filter)
        decider = GroupDecider(group: name, options: options, view: view)
    }

    var created: HybridTimestamp? { since.values.map(\.stamp).min() }

    /// Whether an entry came after the group's creation, from the creating node's point of view.
    func includes(_ key: EntryKey, timeMs: UInt64) -> Bool {
        since.values.contains { $0.precedes(key, timeMs: timeMs) }
    }

    func awaits(_ key: EntryKey, timeMs: UInt64) -> Bool { !decider.isSettled(key) && includes(key, timeMs: timeMs) }

    /// Schedules a scan that starts at this log position or earlier.
    mutating func scan(from position: Int) { backlog = min(backlog ?? position, position) }

    /// The time of the next progress write; nil if there is nothing to write.
    var writeDue: Instant? {
        guard !decider.dirty.isEmpty else { return nil }
        return decider.isUrgent ? Instant(microseconds: 0) : mayWrite
    }

    /// Whether more entries from memory can be buffered. Paged entries are older, and go first.
    var acceptsEntries: Bool { decider.hasCapacity && paging?.stage != .reading }

    /// Whether there is a backlog to scan, and capacity for more entries.
    var isScanning: Bool { backlog != nil && acceptsEntries }

    /// The time of the group's next work; may be in the past.
    func wake(now: Instant) -> Instant? {
        let scanDue = Instant.earliest(isScanning ? now.advanced(milliseconds: 1) : nil, paging?.due)
        return .earliest(.earliest(writeDue, scanDue), .earliest(decider.wake, consumers.wake))
    }
}
