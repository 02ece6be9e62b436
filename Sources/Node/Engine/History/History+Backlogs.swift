import CRDT
import Gossip
import JSON

extension History {
    /// Reports the purged or erased events that a peer has spilled, and that this node has not archived yet. Its archive reports the others.
    func noteUnarchivedDrops(among positions: Set<Int>, _ retained: RetainedEvents, _ kernel: inout Kernel) {
        guard let archived = archive?.storedThrough, !retained.spilledEntries.isEmpty else { return }
        var drops: [BacklogDrop] = []
        for position in positions.sorted() where position >= archived && kernel.holds(position) {
            guard let event = ArchivedEvent(at: position, in: kernel),
                archive?.contents?.covered.contains(event.name.log, event.name.sequence) != true
            else { continue }
            drops.add(event, retained.holds)
        }
        if !drops.isEmpty { kernel.notifications.occurrences.append(.backlogsDropped(drops)) }
    }

    /// The entries that this node has applied and cannot read, in memory or in its archive.
    func unreadableEntries(among entries: EntrySet, _ kernel: borrowing Kernel) -> EntrySet {
        entries.intersection(missing(kernel))
    }

    /// Starts reading a page with the oldest of these entries. The result is an `Occurrence.backlogRead`.
    mutating func readBacklog(
        _ entries: EntrySet, for reader: BacklogReader, _ retained: RetainedEvents, _ kernel: inout Kernel,
        _ reaction: inout Reaction
    ) {
        guard archive?.contents?.covered.intersects(entries) == true else {
            var page = pageInLog(entries, kernel)
            let isOpening = archive != nil && archive?.contents == nil
            if isOpening, page.covered.isEmpty || !unreadableEntries(among: entries, kernel).isEmpty {
                // The archive may have older entries than the log.
                page = BacklogPage(.failure)
            } else if page.covered.isEmpty {
                page = keptPage(entries, abandoning: EntrySet(), reader.filter, kernel)
            }
            return finishBacklogRead(page, for: reader, retained, &kernel)
        }
        guard archive?.acceptsReads == true else {
            return finishBacklogRead(BacklogPage(.failure), for: reader, retained, &kernel)
        }
        archive?.reads += 1
        submit(.backlog(entries, reader.filter), for: .backlog(reader), retained, &kernel, &reaction)
    }

    func finishBacklogRead(
        _ page: consuming BacklogPage, for reader: BacklogReader, _ retained: RetainedEvents, _ kernel: inout Kernel
    ) {
        complete(page: &page, reader.filter, retained, kernel)
        kernel.notifications.occurrences.append(.backlogRead(page, for: reader))
    }

    /// A page without events that covers the first of these entries in the log. A peer with a shorter log has spilled them.
    private func pageInLog(_ entries: EntrySet, _ kernel: borrowing Kernel) -> BacklogPage {
        var (page, count, bytes) = (BacklogPage(), 0, 0)
        for (log, from, to) in entries.list {
            guard let slot = kernel.cluster.log.knownSlot(of: log) else { continue }
            var sequence = max(from, kernel.cluster.log.floor(of: slot))
            while sequence <= to, count < BacklogPage.events, bytes < BacklogPage.bytes,
                let position = kernel.cluster.log.position(slot: slot, sequence: sequence), position < kernel.index.end
            {
                page.covered.insert(log, sequence...sequence)
                (sequence, count, bytes) = (
                    sequence + 1, count + 1, bytes + Int(kernel.cluster.log.record(at: position).length)
                )
            }
        }
        return page
    }

    /// A page with the oldest kept events that are among these entries and match a filter. Other entries may be events that
    /// this node lacks, so it covers only those that are `abandoned`.
    func keptPage(_ entries: EntrySet, abandoning abandoned: EntrySet, _ filter: Filter, _ kernel: borrowing Kernel)
        -> BacklogPage
    {
        var (page, bytes, position) = (BacklogPage(.kept), 0, kernel.cluster.log.nextStored(from: 0))
        page.covered = abandoned
        // The kept events of a snapshot are in the log's blocks at first.
        while position < min(kernel.index.end, max(kernel.cluster.log.start, kernel.cluster.log.unorderedEnd)) {
            defer { position = kernel.cluster.log.nextStored(from: position + 1) }
            guard kernel.cluster.log.holds(position), case let name = kernel.entryName(at: position),
                entries.contains(name.log, name.sequence), let event = event(at: position, matching: filter, kernel)
            else { continue }
            page.events.append(event)
            page.covered.insert(name.log, name.sequence...name.sequence)
            bytes += event.json.count
            guard page.events.count >= BacklogPage.events || bytes >= BacklogPage.bytes else { continue }
            let read = page.events.reduce(into: VersionVector()) { $0.advance($1.name.log, to: $1.name.sequence) }
            page.covered = page.covered.intersection(EntrySet(after: VersionVector(), through: read))
            break
        }
        kernel.meter.charge(steps: page.events.count)
        page.events.sort(by: ArchivedEvent.isOrdered)
        return page
    }

    /// A copy of the event at a position, if it is held, is no mere duplicate, and matches a filter.
    private func event(at position: Int, matching filter: Filter, _ kernel: borrowing Kernel) -> ArchivedEvent? {
        guard position < kernel.index.end, kernel.holds(position), kernel.index.isCanonicalOrStandIn(position),
            kernel.withAddress(at: position, { filter.kind == $0 && filter.address?.matches($1) != false }) == true,
            let event = ArchivedEvent(at: position, in: kernel), event.isDelivered(by: filter)
        else { return nil }
        return event
    }

    /// Adds the events in memory that a page covers but lacks, and removes those that were deleted since it was
    /// read. An archive lacks a pending event if it has deleted it before it knew the group.
    func complete(page: inout BacklogPage, _ filter: Filter, _ retained: RetainedEvents, _ kernel: borrowing Kernel) {
        page.events.removeAll {
            retained.rules.isErased($0) || archive?.dropped.contains($0.name.log, $0.name.sequence) == true
        }
        let (known, count) = (Set(page.events.map(\.name)), page.events.count)
        for position in heldPositions(among: page.covered, kernel) where !known.contains(kernel.entryName(at: position))
        {
            if let event = event(at: position, matching: filter, kernel) { page.events.append(event) }
        }
        kernel.meter.charge(steps: page.events.count)
        if page.events.count > count { page.events.sort(by: ArchivedEvent.isOrdered) }
    }

    /// Looks up each entry, or scans the memory if that is cheaper.
    private func heldPositions(among entries: EntrySet, _ kernel: borrowing Kernel) -> [Int] {
        var found: [Int] = []
        guard entries.count > kernel.cluster.log.heldEntries + kernel.cluster.log.keptCount else {
            for (log, from, to) in entries.list {
                found += (from...to).compactMap { kernel.cluster.log.heldPosition(of: log, $0) }
            }
            return found
        }
        var position = kernel.cluster.log.nextStored(from: 0)
        while position < kernel.index.end {
            let name = kernel.entryName(at: position)
            if entries.contains(name.log, name.sequence) { found.append(position) }
            position = kernel.cluster.log.nextStored(from: position + 1)
        }
        return found
    }
}
