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

extension Engine {
    /// Reports the purged or erased events that a peer has spilled, and that this node has not archived yet. Its archive reports the others.
    mutating func noteUnarchivedDrops(among positions: Set<Int>) {
        guard let archived = history.archive?.storedThrough, !spilledEntries.isEmpty else { return }
        var drops: [BacklogDrop] = []
        for position in positions.sorted() where position >= archived && holds(position) {
            guard let event = ArchivedEvent(at: position, in: self),
                history.archive?.contents?.covered.contains(event.name.log, event.name.sequence) != true
            else { continue }
            drops.add(event, history.holds)
        }
        if !drops.isEmpty { notifications.occurrences.append(.backlogsDropped(drops)) }
    }

    /// The entries that this node has applied and cannot read, in memory or in its archive.
    func unreadableEntries(among entries: EntrySet) -> EntrySet { entries.intersection(missingHistory) }

    /// The spilled entries that some queue group has not finished.
    var spilledEntries: EntrySet {
        history.holds.values.reduce(into: EntrySet()) { $0.formUnion($1.spilledEntries) }
    }

    /// Starts reading a page with the oldest of these entries. The result is an `Occurrence.backlogRead`.
    mutating func readBacklog(_ entries: EntrySet, for reader: BacklogReader, _ reaction: inout Reaction) {
        guard history.archive?.contents?.covered.intersects(entries) == true else {
            var page = pageInLog(entries)
            let isOpening = history.archive != nil && history.archive?.contents == nil
            if isOpening, page.covered.isEmpty || !unreadableEntries(among: entries).isEmpty {
                // The archive may have older entries than the log.
                page = BacklogPage(.failure)
            } else if page.covered.isEmpty {
                page = keptPage(entries, abandoning: EntrySet(), reader.filter)
            }
            return finishBacklogRead(page, for: reader)
        }
        guard history.archive?.acceptsReads == true else {
            return finishBacklogRead(BacklogPage(.failure), for: reader)
        }
        history.archive?.reads += 1
        submit(.backlog(entries, reader.filter), for: .backlog(reader), &reaction)
    }

    mutating func finishBacklogRead(_ page: consuming BacklogPage, for reader: BacklogReader) {
        complete(&page, reader.filter)
        notifications.occurrences.append(.backlogRead(page, for: reader))
    }

    /// A page without events that covers the first of these entries in the log. A peer with a shorter log has spilled them.
    private func pageInLog(_ entries: EntrySet) -> BacklogPage {
        var (page, count, bytes) = (BacklogPage(), 0, 0)
        for (log, from, to) in entries.list {
            guard let slot = cluster.log.knownSlot(of: log) else { continue }
            var sequence = max(from, cluster.log.floor(of: slot))
            while sequence <= to, count < BacklogPage.events, bytes < BacklogPage.bytes,
                let position = cluster.log.position(slot: slot, sequence: sequence), position < index.end
            {
                page.covered.insert(log, sequence...sequence)
                (sequence, count, bytes) = (
                    sequence + 1, count + 1, bytes + Int(cluster.log.record(at: position).length)
                )
            }
        }
        return page
    }

    /// A page with the oldest kept events that are among these entries and match a filter. Other entries may be events that
    /// this node lacks, so it covers only those that are `abandoned`.
    func keptPage(_ entries: EntrySet, abandoning abandoned: EntrySet, _ filter: Filter) -> BacklogPage {
        var (page, bytes, position) = (BacklogPage(.kept), 0, cluster.log.nextStored(from: 0))
        page.covered = abandoned
        // The kept events of a snapshot are in the log's blocks at first.
        while position < min(index.end, max(cluster.log.start, cluster.log.unorderedEnd)) {
            defer { position = cluster.log.nextStored(from: position + 1) }
            guard cluster.log.holds(position), case let name = entryName(at: position),
                entries.contains(name.log, name.sequence), let event = event(at: position, matching: filter)
            else { continue }
            page.events.append(event)
            page.covered.insert(name.log, name.sequence...name.sequence)
            bytes += event.json.count
            guard page.events.count >= BacklogPage.events || bytes >= BacklogPage.bytes else { continue }
            let read = page.events.reduce(into: VersionVector()) { $0.advance($1.name.log, to: $1.name.sequence) }
            page.covered = page.covered.intersection(EntrySet(after: VersionVector(), through: read))
            break
        }
        meter.charge(steps: page.events.count)
        page.events.sort(by: ArchivedEvent.isOrdered)
        return page
    }

    /// A copy of the event at a position, if it is held, is no mere duplicate, and matches a filter.
    private func event(at position: Int, matching filter: Filter) -> ArchivedEvent? {
        guard position < index.end, holds(position), index.isCanonicalOrStandIn(position),
            withAddress(at: position, { filter.kind == $0 && filter.address?.matches($1) != false }) == true,
            let event = ArchivedEvent(at: position, in: self), event.isDelivered(by: filter)
        else { return nil }
        return event
    }

    /// Adds the events in memory that a page covers but lacks, and removes those that were deleted since it was
    /// read. An archive lacks a pending event if it has deleted it before it knew the group.
    func complete(_ page: inout BacklogPage, _ filter: Filter) {
        page.events.removeAll {
            history.rules.isErased($0) || history.archive?.dropped.contains($0.name.log, $0.name.sequence) == true
        }
        let (known, count) = (Set(page.events.map(\.name)), page.events.count)
        for position in heldPositions(among: page.covered) where !known.contains(entryName(at: position)) {
            if let event = event(at: position, matching: filter) { page.events.append(event) }
        }
        meter.charge(steps: page.events.count)
        if page.events.count > count { page.events.sort(by: ArchivedEvent.isOrdered) }
    }

    /// Looks up each entry, or scans the memory if that is cheaper.
    private func heldPositions(among entries: EntrySet) -> [Int] {
        var found: [Int] = []
        guard entries.count > cluster.log.heldEntries + cluster.log.keptCount else {
            for (log, from, to) in entries.list {
                found += (from...to).compactMap { cluster.log.heldPosition(of: log, $0) }
            }
            return found
        }
        var position = cluster.log.nextStored(from: 0)
        while position < index.end {
            let name = entryName(at: position)
            if entries.contains(name.log, name.sequence) { found.append(position) }
            position = cluster.log.nextStored(from: position + 1)
        }
        return found
    }
}
