import CRDT
import Gossip
import JSON

/// An index lookup that narrows a search for events.
package enum SearchKey: Hashable, Sendable {
    case ids(Set<UUID>)
    /// A scope, topic, receiver or chat, as canonical text.
    case address(EventKind, [UInt8])
    /// The correlation id of a bus event or message, or the trace id of a SEMP event, as canonical text.
    case correlation([UInt8])
    /// Like `correlation`, and also the `trace_id` of a bus event.
    case trace([UInt8])
    case filter(Filter)
    /// The events that refer to a blob.
    case blob(BlobDigest)
    /// Several addresses, each within its own range of hybrid times.
    case addresses(EventKind, [[UInt8]: ClosedRange<UInt64>])
    /// The events that match any of up to `maximumAlternatives` keys. A request that needs several keys must use this, because
    /// the result of its first search may expire while it waits for the next.
    case any([SearchKey])

    package static let maximumAlternatives = 256

    func matches(_ view: EventView, _ json: RawSpan, at time: UInt64) -> Bool {
        switch self {
        case .ids(let ids): ids.contains(view.id)
        case .address(let kind, let text): view.kind == kind && json.extracting(view.address).isEqual(to: text)
        case .correlation(let text): json.extracting(view.traceOrCorrelation).isEqual(to: text)
        case .trace(let text):
            json.extracting(view.trace).isEqual(to: text) || json.extracting(view.correlation).isEqual(to: text)
        case .filter(let filter): filter.lists(view, json)
        case .blob(let digest): BlobDigest.references(in: json).contains(digest)
        case .addresses(let kind, let times):
            view.kind == kind && times[json.extracting(view.address).array]?.contains(time) == true
        case .any(let keys): keys.contains { $0.matches(view, json, at: time) }
        }
    }
}

extension EventView {
    var traceOrCorrelation: Range<Int> { kind == .semp ? trace : correlation }
}

/// A search result. `LogReader.read` gives its JSON.
package struct FoundEvent: Sendable {
    enum Source: Sendable {
        case memory(position: Int)
        case archive(ArchivedEvent)
    }

    package let stamp: HybridTimestamp
    let source: Source

    package init(at position: Int, _ log: borrowing LogReader) {
        self.init(stamp: log.stamp(at: position), source: .memory(position: position))
    }

    package init(_ event: ArchivedEvent) { self.init(stamp: event.stamp, source: .archive(event)) }

    fileprivate init(stamp: HybridTimestamp, source: Source) { (self.stamp, self.source) = (stamp, source) }
}

/// Recognizes the copies of an event among search results. An id that is used again after the deduplication window is a new event.
struct SeenEvents {
    private var timesMs: [EventKey: [UInt64]] = [:]

    /// Returns false for a copy of an event that was inserted before.
    @discardableResult mutating func insert(_ key: EventKey, _ stamp: HybridTimestamp) -> Bool {
        let ms = stamp.milliseconds
        if timesMs[key]?.contains(where: { max($0, ms) - min($0, ms) <= EventIndex.sameEventMs }) == true {
            return false
        }
        timesMs[key, default: []].append(ms)
        return true
    }
}

/// One page of search results, normally newest first.
package struct EventPage {
    /// The step limit of one search. The rest of the request's budget is left for the response.
    static let searchSteps = Meter.stepsPerUnit * 3 / 4

    package var events: [FoundEvent] = []
    /// Set if the search ran out of steps. The next page continues with the events before this stamp.
    package var next: HybridTimestamp?

    package init() {}
}

/// Searches in memory and in the archive. A search that has to wait for the archive throws, and the core runs the
/// request's handler again when the result has arrived. A handler must therefore search before it writes.
extension Transaction {
    /// Returns up to `most` events that match `key` and `matches` and that the caller may read, newest first.
    package func search(
        _ key: SearchKey, before: HybridTimestamp?, most: Int,
        where matches: (EventView, RawSpan) -> Bool = { _, _ in true }
    ) throws(NodeError) -> EventPage {
        let page = engine.searchMemory(key, before: before, most: most, where: matches)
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
            guard case .memory(let position) = event.source, let key = engine.index.key(at: position) else { continue }
            seen.insert(key, event.stamp)
        }
        for event in query.isAscending ? older.events : older.events.reversed() {
            let json = event.json
            guard matches(event.view, json.span.bytes), engine.mayRead(event.view, json.span.bytes, for: caller),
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
        return try engine.archived(query, &reaction)
    }

    /// The stamp under which lists show an event whose id the index has at a position.
    ///
    /// After an eviction, the index may remember one copy of the event while the archive lists another. A page that
    /// continued at the remembered stamp would then repeat or skip events.
    package func listedStamp(of id: UUID, at position: Int) throws(NodeError) -> HybridTimestamp {
        let remembered = events.stamp(at: position)
        if events.holds(position) { return remembered }
        let key = engine.index.key(at: position)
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
        if let stamp = HybridTimestamp(stampOrTime: text, engine.cluster.log.leads) { return stamp }
        throw .badQuery("before", "expected an event's id, stamp or timestamp, found \"\(text.prefix(64))\"")
    }
}

extension Engine {
    fileprivate func searchMemory(
        _ key: SearchKey, before: HybridTimestamp?, most: Int, where matches: (EventView, RawSpan) -> Bool
    ) -> EventPage {
        var found = EventPage()
        let slice = meter.slice(steps: EventPage.searchSteps)
        /// Returns whether to continue.
        func visit(_ position: Int) -> Bool {
            let stamp = cluster.log.stamp(at: position)
            let isWanted = readEvent(at: position, for: currentRequest.caller) { json in
                EventView(json).map { key.matches($0, json, at: stamp.time) && matches($0, json) }
            }
            if isWanted == true { found.events.append(FoundEvent(stamp: stamp, source: .memory(position: position))) }
            if found.events.count < most, meter.isOver(slice) { found.next = stamp }
            return found.events.count < most && found.next == nil
        }
        guard key != .filter(.everySEMPEvent) else {
            index.descending(before: before, log: cluster.log, visit)
            return found
        }
        var (end, size) = (before, most)
        while true {
            let batch = newest(size, for: key, before: end)
            guard batch.allSatisfy({ visit($0.position) }), batch.count == size else { return found }
            // Each round passes the newer candidates again, so grow the batch quickly to keep the rounds few.
            (end, size) = (batch.last?.stamp, size * 8)
        }
    }

    /// The positions of the canonical events that may match a key.
    func candidates(for key: SearchKey) -> [Int] {
        switch key {
        case .ids(let ids): return ids.sorted().flatMap(index.positions(withID:)).filter(index.isCanonical)
        case .address(let kind, let text): return index.candidates(kind, address: text.span.bytes)
        case .correlation(let text): return index.candidates(trace: text.span.bytes)
        case .trace(let text):
            return Set(index.candidates(trace: text.span.bytes) + index.candidates(busTrace: text.span.bytes)).sorted()
        case .filter(let filter):
            meter.charge(steps: cluster.log.heldEntries / 16)
            return index.positions(from: 0, wanting: [filter]).filter(index.isCanonical)
        case .blob(let digest): return history.blobs.positions(referringTo: digest).filter(index.isCanonical)
        case .addresses(let kind, let times): return candidates(for: .any(times.keys.map { .address(kind, $0) }))
        case .any(let keys): return Set(keys.flatMap { candidates(for: $0) }).sorted()
        }
    }

    /// The candidates with the highest stamps, the newest first. For addresses, it reads hardly any older ones.
    private func newest(_ most: Int, for key: SearchKey, before: HybridTimestamp?) -> [StampOrder.Key] {
        var newest = NewestEvents(most, before: before)
        switch key {
        case .address(let kind, let text): index.select(kind, address: text.span.bytes, into: &newest, log: cluster.log)
        case .filter(let filter) where !filter.kind.isForMembers:
            meter.charge(steps: index.select(matching: filter, into: &newest, log: cluster.log))
        default: for position in candidates(for: key) { newest.offer(position, cluster.log.stamp(at: position)) }
        }
        meter.charge(steps: newest.offered / 16)
        return newest.selected
    }
}
