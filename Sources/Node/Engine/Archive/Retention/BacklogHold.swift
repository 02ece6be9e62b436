import CRDT
import Gossip
import JSON

/// A queue group's claim on its unfinished events, which the archive must not delete (docs/internals/archive.md,
/// "Backlogs"). A hold that is out of date claims too much, because a group's progress only grows.
package struct BacklogHold: Equatable, Sendable {
    let filter: Filter
    /// The entries that precede the group, or that it has finished.
    let settled: EntrySet
    /// Unfinished events up to this vector are *spilled*: nodes may have them only in their archives.
    let spilled: VersionVector
    /// A group that drops claims only the events that it had spilled before it was set to.
    let whenFull: RetentionPolicy.WhenFull

    package init(
        _ filter: Filter, settled: EntrySet, spilled: VersionVector, whenFull: RetentionPolicy.WhenFull = .refuse
    ) {
        (self.filter, self.settled, self.spilled, self.whenFull) = (filter, settled, spilled, whenFull)
    }

    /// The spilled entries that the group has not finished.
    var spilledEntries: EntrySet { EntrySet(after: VersionVector(), through: spilled).subtracting(settled) }

    func isSpilled(_ name: EntryName) -> Bool { name.sequence <= spilled[name.log] }

    func isUnfinished(_ event: ArchivedEvent) -> Bool {
        event.isCanonical && !settled.contains(event.name.log, event.name.sequence) && event.isDelivered(by: filter)
    }
}

/// A part of a queue group's backlog.
package struct BacklogPage: Equatable, Sendable {
    package enum Kind: UInt8, Sendable {
        /// From the archive or the log, which have every entry of a range.
        case complete
        /// From the kept events, between which the node lacks entries.
        case kept
        /// The node cannot read the entries now, although it may have them.
        case failure
    }

    /// The limits at which a page ends. It can exceed them by one block of the archive.
    static let events = 2_048, bytes = 1 << 20

    /// The entries that were examined. Empty if the node has none of the requested ones, or cannot read them now.
    package var covered = EntrySet()
    /// All canonical events among them that match the group's filter, in stamp order.
    package var events: [ArchivedEvent] = []
    package let kind: Kind

    package init(_ kind: Kind = .complete) { self.kind = kind }

    /// Those of the entries that the page does not cover, although it covers a later one of their log.
    package func skipped(among entries: EntrySet) -> EntrySet {
        entries.intersection(EntrySet(after: VersionVector(), through: covered.ends)).subtracting(covered)
    }

    /// Ends the page, in each log, before the first of these entries.
    package mutating func truncate(before entries: EntrySet) {
        guard !entries.isEmpty else { return }
        for (log, from, _) in entries.list where from <= covered.end(of: log) {
            covered.remove(log, from...covered.end(of: log))
        }
        events = events.filter { covered.contains($0.name.log, $0.name.sequence) }
    }

    /// Ends the page with the event that reaches one of the limits.
    mutating func truncateToLimits() {
        var (bytes, excess) = (0, EntrySet())
        for (count, event) in events.enumerated() {
            if count >= Self.events || bytes >= Self.bytes {
                excess.insert(event.name.log, event.name.sequence...event.name.sequence)
            }
            bytes += event.json.count
        }
        truncate(before: excess)
    }

    package func encode(into out: inout [UInt8]) {
        out.append(kind.rawValue)
        covered.encode(into: &out)
        out.append(varint: UInt64(events.count))
        for event in events { event.encode(into: &out) }
    }

    package init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        guard let kind = Kind(rawValue: try cursor.u8(bytes)) else { throw .badValue(field: "kind of page") }
        self.kind = kind
        covered = try EntrySet(&cursor, bytes)
        for _ in 0..<(try cursor.count(bytes, limit: bytes.byteCount)) {
            events.append(try ArchivedEvent(&cursor, bytes))
        }
    }
}

/// Identifies the reader of a `BacklogPage`.
package struct BacklogReader: Sendable {
    package let group: String
    package let node: ReplicaID
    package let filter: Filter

    package init(group: String, node: ReplicaID, filter: Filter) {
        (self.group, self.node, self.filter) = (group, node, filter)
    }
}

/// Events of one log that a purge or an erasure has removed from a spilled backlog.
package struct BacklogDrop: Sendable {
    package let group: String
    package let log: ReplicaID
    package var count: Int
}

extension [BacklogDrop] {
    /// Counts an event for each group that has spilled it and not finished it.
    mutating func add(_ event: ArchivedEvent, _ holds: [String: BacklogHold]) {
        for name in holds.filter({ $1.isSpilled(event.name) && $1.isUnfinished(event) }).keys.sorted() {
            if let at = firstIndex(where: { $0.group == name && $0.log == event.name.log }) {
                self[at].count += 1
            } else {
                append(BacklogDrop(group: name, log: event.name.log, count: 1))
            }
        }
    }
}
