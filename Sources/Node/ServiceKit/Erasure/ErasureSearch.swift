import CRDT
import Engine
import JSON

/// Selects the events that belong to some deleted items.
package protocol ErasureCriteria: Sendable {
    /// The keys that lead to all of these events. The memory has an index only for addresses and correlation ids.
    var lookups: [SearchKey] { get }

    /// No event of a lookup before this stamp is selected. It may rise during the search.
    func floor(of lookup: SearchKey) -> HybridTimestamp

    /// A cheap test that spares parsing most other events. The address is canonical text.
    func mayInclude(_ kind: EventKind, _ address: RawSpan) -> Bool

    mutating func selects(_ event: EventView, _ json: RawSpan, at stamp: HybridTimestamp, _ tx: borrowing Transaction)
        -> Bool
}

/// One search for the events of deleted items. It deletes them at every node as it finds them, and takes many turns.
///
/// It reads the memory first and then the archive, so it cannot miss an event that is evicted meanwhile. It also deletes
/// the events that repeat the content of a deleted one: its dead letters, and the replies of a chat's processor. Both have
/// its id as their correlation id.
package struct ErasureSearch<Criteria: ErasureCriteria>: Sendable {
    package enum Scope: Sendable {
        /// This node's archive or, if it has none, those of its peers.
        case anyArchive
        case ownArchive
    }

    private static var eventsPerPage: Int { 1_000 }

    package internal(set) var criteria: Criteria
    /// Set while a page of the archive is awaited.
    package private(set) var ticket: Int?
    private let scope: Scope
    /// The lookups that have yet to be made in the memory's indexes, and in the archive.
    private var inMemory: ArraySlice<SearchKey> = [], inArchive: ArraySlice<SearchKey> = []
    /// The unread positions of the current lookup in memory, the newest first.
    private var candidates: (lookup: SearchKey, positions: ArraySlice<Int>)?
    /// The next position in the scan for lookups without an index, and their lowest floor.
    private var scan: (position: Int, floor: HybridTimestamp)?
    /// The lookups that the archive is being read for, and the stamp before which its next page begins.
    private var batch: [SearchKey] = [], cursor: HybridTimestamp?
    /// The stamps of the deleted bus events, by the lookup for their copies.
    private var originals: [SearchKey: HybridTimestamp] = [:]
    private var found: [EntryName] = []

    package init(_ criteria: Criteria, in scope: Scope) {
        self.criteria = criteria
        self.scope = scope
        for lookup in criteria.lookups {
            inArchive.append(lookup)
            switch lookup {
            case .address, .correlation: inMemory.append(lookup)
            case .ids, .trace, .filter, .blob, .addresses, .any:
                let floor = criteria.floor(of: lookup)
                scan = (0, min(scan?.floor ?? floor, floor))
            }
        }
    }

    /// Does the work of one turn, and returns whether the search is complete.
    package mutating func advance(_ tx: inout Transaction) -> Bool {
        let slice = tx.meter.slice()
        var hasMore = true
        while hasMore, !tx.meter.isOver(slice) {
            tx.meter.charge(steps: 1)
            hasMore = readIndexed(tx) || readScanned(tx)
        }
        tx.retention.deleteEverywhere(exchange(&found, with: []), freesIDs: tx.cluster.has(.erasedValues))
        guard !hasMore, ticket == nil else { return false }
        guard scope == .anyArchive || tx.retention.archivedThrough != nil else { return true }
        while batch.isEmpty, !inArchive.isEmpty {
            let next = inArchive.prefix(SearchKey.maximumAlternatives)
            inArchive.removeFirst(next.count)
            for lookup in next where tx.retention.mayFind(from: floor(of: lookup).time) { batch.append(lookup) }
        }
        guard !batch.isEmpty else { return true }
        ticket = tx.retention.search(ArchiveQuery(.any(batch), before: cursor, most: Self.eventsPerPage))
        return false
    }

    /// Without a page, the read has failed, and the next `advance` repeats it.
    package mutating func receive(_ page: ArchivePage?, _ tx: borrowing Transaction) {
        ticket = nil
        guard let page else { return }
        for event in page.events {
            let json = event.json
            if selects(event.view, json.span.bytes, at: event.stamp, tx) { found.append(event.name) }
        }
        batch = page.next.map { next in batch.filter { floor(of: $0) < next } } ?? []
        cursor = batch.isEmpty ? nil : page.next
    }

    private func floor(of lookup: SearchKey) -> HybridTimestamp { originals[lookup] ?? criteria.floor(of: lookup) }

    /// Takes one step in the memory's indexes. Returns false if none is left.
    private mutating func readIndexed(_ tx: borrowing Transaction) -> Bool {
        if let position = candidates?.positions.popFirst(), let lookup = candidates?.lookup {
            read(at: position, from: floor(of: lookup), isCopy: originals[lookup] != nil, tx)
            return true
        }
        guard let lookup = inMemory.popFirst() else { return false }
        var positions: [Int] = []
        if case .address(let kind, let text) = lookup {
            positions = tx.events.index.candidates(kind, address: text.span.bytes)
        } else if case .correlation(let text) = lookup {
            positions = tx.events.index.candidates(trace: text.span.bytes)
        }
        tx.meter.charge(steps: positions.count / 8)
        candidates = (lookup, positions[...])
        return true
    }

    /// Takes one step of the scan. Returns false if none is left.
    private mutating func readScanned(_ tx: borrowing Transaction) -> Bool {
        guard let (start, floor) = scan, case let next = tx.events.nextStored(from: start), next < tx.events.index.end
        else {
            scan = nil
            return false
        }
        scan = (next + 1, floor)
        read(at: next, from: floor, isCopy: false, tx)
        return true
    }

    private mutating func read(at position: Int, from floor: HybridTimestamp, isCopy: Bool, _ tx: borrowing Transaction)
    {
        guard tx.events.holds(position), case let stamp = tx.events.stamp(at: position), floor <= stamp,
            tx.retention.withAddress(at: position, { isCopy || criteria.mayInclude($0, $1) }) == true,
            let json = tx.events.readHistory(at: position, for: .node, { $0.array }),
            let event = EventView(json.span.bytes), selects(event, json.span.bytes, at: stamp, tx)
        else { return }
        for copy in [position] + tx.events.copies(of: position) where tx.events.holds(copy) {
            found.append(tx.events.name(ofEntryAt: copy))
        }
    }

    private mutating func selects(
        _ event: EventView, _ json: RawSpan, at stamp: HybridTimestamp, _ tx: borrowing Transaction
    ) -> Bool {
        tx.meter.charge(steps: 10, bytes: json.byteCount)
        let isCopy =
            (event.isDeadLetter(json) || event.isChatReview(json))
            && originals[.correlation(json.extracting(event.correlation).array)] != nil
        guard isCopy || criteria.selects(event, json, at: stamp, tx) else { return false }
        let copies = SearchKey.correlation(Array(event.id.text.utf8))
        if event.kind == .bus, originals.updateValue(stamp, forKey: copies) == nil {
            inMemory.append(copies)
            inArchive.append(copies)
        }
        return true
    }
}
