import CRDT
import Gossip
import JSON

/// Searches in memory and in the archive. A search that has to wait for the archive throws, and the core runs the
/// request's handler again when the result has arrived. A handler must therefore search before it writes.
extension Transaction {
    /// Returns up to `most` events that match `key` and `matches` and that the caller may read, newest first.
    package func search(
        _ key: SearchKey, before: HybridTimestamp?, most: Int,
        where matches: (EventView, RawSpan) -> Bool = { _, _ in true }
    ) throws(NodeError) -> EventPage {
        let page = engine.retained.searchMemory(key, before: before, most: most, engine.kernel, where: matches)
        let end = page.events.count == most ? page.events.last?.stamp : page.next
        guard mayHaveArchived(from: end?.time ?? 0) else { return page }
        return try complete(page, with: ArchiveQuery(key, before: before, most: most), where: matches)
    }

    /// Adds the archived events that the caller may read to a page from memory, which has the query's direction and size.
    package func complete(
        _ held: EventPage, with query: ArchiveQuery, where matches: (EventView, RawSpan) -> Bool
    ) throws(NodeError) -> EventPage {
        let (end, older) = (held.events.count == query.most ? held.events.last?.stamp : held.next, try archived(query))
        var (page, seen) = (held, SeenEvents())
        for event in page.events {
            guard case .memory(let position) = event.source, let key = engine.kernel.index.key(at: position) else {
                continue
            }
            seen.insert(key, event.stamp)
        }
        for event in query.isAscending ? older.events : older.events.reversed() {
            let json = event.json
            guard matches(event.view, json.span.bytes), engine.kernel.mayRead(event.view, json.span.bytes, for: caller),
                seen.insert(event.key, event.stamp)
            else { continue }
            page.events.append(FoundEvent(event))
        }
        // Beyond the point where either search has stopped, the other one's results would be incomplete.
        let limit = [end, older.next].compactMap { $0 }.min(by: query.isOrdered)
        page.events.removeAll { event in limit.map { query.isOrdered($0, event.stamp) } ?? false }
        page.events = Array(page.events.sorted { query.isOrdered($0.stamp, $1.stamp) }.prefix(query.most))
        page.next = page.events.count < query.most ? limit : nil
        return page
    }

    /// The event with an id that the caller may read. If several addresses use the id, it is the oldest one in memory.
    package func event(
        _ id: UUID, where matches: (EventView, RawSpan) -> Bool = { _, _ in true }
    ) throws(NodeError) -> FoundEvent? {
        func isWanted(_ event: FoundEvent) -> Bool {
            events.readHistory(event, for: caller) { json in EventView(json).map { matches($0, json) } } == true
        }
        for position in events.uses(of: id) where events.holds(position) && !meter.isExhausted {
            if case let event = FoundEvent(at: position, events), isWanted(event) { return event }
        }
        return mayHaveArchived(from: 0) ? try archived(withID: id).map { FoundEvent($0) }.first(where: isWanted) : nil
    }

    /// One page of the archived events that have an id at any address, the newest first. No grant is checked.
    package func archived(withID id: UUID) throws(NodeError) -> [ArchivedEvent] {
        try archived(ArchiveQuery(.ids([id]), before: nil, most: 256)).events
    }

    /// Whether the archive may have events from a hybrid time on.
    package func mayHaveArchived(from time: UInt64) -> Bool { max(time, 1) <= engine.history.archive?.newestTime ?? 0 }

    /// Reads from the archive alone, without checking any grant. The page is empty at a node without an archive, and
    /// outside a client's request.
    package func archived(_ query: ArchiveQuery) throws(NodeError) -> ArchivePage {
        guard call.request != nil || call.session != nil else { return ArchivePage() }
        return try engine.history.archived(query, engine.retained, &engine.kernel, &reaction)
    }

    /// The stamp under which lists show an event whose id the index has at a position.
    ///
    /// After an eviction, the index may remember one copy of the event while the archive lists another. A page that
    /// continued at the remembered stamp would then repeat or skip events.
    package func listedStamp(of id: UUID, at position: Int) throws(NodeError) -> HybridTimestamp {
        let remembered = events.stamp(at: position)
        if events.holds(position) { return remembered }
        let key = engine.kernel.index.key(at: position)
        guard let stored = try archived(withID: id).first(where: { $0.key == key })?.stamp else { return remembered }
        // An event from before the deduplication window is an earlier use of the id.
        return stored.milliseconds + EventIndex.sameEventMs < remembered.milliseconds ? remembered : stored
    }

    /// Resolves the query parameter `before`, which may be an event id, a stamp or a time, to a stamp. If several
    /// addresses use the id, the event that matches `list` counts.
    package func stamp(before text: String?, in list: SearchKey? = nil) throws(NodeError) -> HybridTimestamp? {
        guard let text else { return nil }
        if let id = UUID(text) {
            let uses = events.uses(of: id)
            if let list, uses.count != 1, let event = try event(id, where: { list.matches($0, $1, at: 0) }) {
                return event.stamp
            }
            if let position = uses.first { return try listedStamp(of: id, at: position) }
            guard let event = try event(id) else {
                throw .badQuery("before", "no event \(text) is stored at this node; use its stamp or timestamp instead")
            }
            return event.stamp
        }
        if let stamp = HybridTimestamp(stampOrTime: text, engine.kernel.cluster.log.leads) { return stamp }
        throw .badQuery("before", "expected an event's id, stamp or timestamp, found \"\(text.prefix(64))\"")
    }
}

extension FoundEvent {
    package init(at position: Int, _ log: borrowing LogReader) {
        self.init(stamp: log.stamp(at: position), source: .memory(position: position))
    }
}
