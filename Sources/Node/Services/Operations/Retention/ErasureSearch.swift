import CRDT
import Engine
import Gossip
import JSON
import Mailboxes
import ServiceKit
import Work

/// One search for the events and messages of deleted work. It deletes them as it finds them, and takes many turns.
///
/// It reads the memory first and then the archive, so it cannot miss an event that is evicted meanwhile. No index leads
/// from work to its messages or steps, so it reads all candidates since the creation of the oldest work.
struct ErasureSearch: Sendable {
    struct Target: Sendable {
        let record: WorkErasure
        let field: String
        let deleted: HybridTimestamp
        /// Whether this is the last search for the record.
        let isFinal: Bool
    }

    private static let eventsPerPage = 1_000
    private static let systemPrefix = Array("hypha.".utf8)

    let targets: [Target]
    /// Set while a page of the archive is awaited.
    private(set) var ticket: Int?
    private let byDocument: [String: [Target]]
    private let stamps: ClosedRange<HybridTimestamp>
    private let candidates: SearchKey
    /// The next position in memory; nil once the memory has been read.
    private var position: Int? = 0
    /// The stamp after which the next page of the archive begins; nil after the last.
    private var cursor: HybridTimestamp?
    private var found: [EntryName] = []

    /// Nil without targets.
    init?(_ targets: [Target]) throws(NodeError) {
        guard let first = targets.map(\.record.created).min(), let last = targets.map(\.deleted).max() else {
            return nil
        }
        var messages = Filter.everySEMPEvent
        messages.kind = .message
        var keys = [SearchKey.filter(messages)]
        for topic in Workflows.workTopics { keys.append(.filter(try Filter(scope: nil, topic: topic))) }
        self.targets = targets
        byDocument = Dictionary(grouping: targets, by: \.record.document)
        stamps = first...max(first, last)
        candidates = .any(keys)
        cursor = first
    }

    /// Does the work of one turn, and returns whether the search is complete.
    mutating func advance(_ tx: inout Transaction) -> Bool {
        readMemory(tx)
        tx.retention.deleteEverywhere(exchange(&found, with: []))
        guard position == nil, ticket == nil else { return false }
        guard let cursor, tx.retention.mayFind(from: cursor.time) else { return true }
        ticket = tx.retention.search(ArchiveQuery(candidates, after: cursor, most: Self.eventsPerPage))
        return false
    }

    /// Without a page, the read has failed, and the next `advance` repeats it.
    mutating func receive(_ page: ArchivePage?, _ tx: borrowing Transaction) {
        ticket = nil
        guard let page else { return }
        for event in page.events {
            let json = event.json
            if isErased(event.view, json.span.bytes, at: event.stamp, tx) { found.append(event.name) }
        }
        cursor = page.next.flatMap { stamps.contains($0) ? $0 : nil }
    }

    private mutating func readMemory(_ tx: borrowing Transaction) {
        let slice = tx.meter.slice()
        while let start = position {
            let next = tx.events.nextStored(from: start)
            guard next < tx.events.index.end else {
                position = nil
                return
            }
            position = next + 1
            if isErased(at: next, tx) { found.append(tx.events.name(ofEntryAt: next)) }
            tx.meter.charge(steps: 1)
            if tx.meter.isOver(slice) { return }
        }
    }

    private func isErased(at position: Int, _ tx: borrowing Transaction) -> Bool {
        guard tx.events.holds(position), case let stamp = tx.events.stamp(at: position), stamps.contains(stamp) else {
            return false
        }
        let prefix = Self.systemPrefix
        let isCandidate = tx.retention.withAddress(at: position) { kind, address in
            kind == .message
                || kind == .bus && address.byteCount > prefix.count
                    && address.extracting(0..<prefix.count).isEqual(to: prefix)
        }
        guard isCandidate == true else { return false }
        let isFound = tx.events.readHistory(at: position, for: .node) { json in
            EventView(json).map { isErased($0, json, at: stamp, tx) }
        }
        return isFound == true
    }

    private func isErased(_ event: EventView, _ json: RawSpan, at stamp: HybridTimestamp, _ tx: borrowing Transaction)
        -> Bool
    {
        tx.meter.charge(steps: 10, bytes: json.byteCount)
        guard event.kind == .message else {
            guard let document = Workflows.document(reportedBy: event, json) else { return false }
            return !records(of: document, at: stamp, tx).isEmpty
        }
        guard let run = Mailboxes.run(ofMessage: json) else { return false }
        let sender = Name(canonical: json.extracting(event.agent))
        for kind in Workflows.workKinds {
            let deleted = records(of: kind.name(run), at: stamp, tx)
            guard deleted.contains(where: { $0.agents?.contains { $0 == sender } ?? true }) else { continue }
            // A task and an execution can have the same id, and a `run_id` does not say which one it means.
            return !Workflows.workKinds.contains { $0 != kind && tx.documents.exists($0.name(run)) }
        }
        return false
    }

    /// The deleted work that had this document at a stamp.
    private func records(of document: String, at stamp: HybridTimestamp, _ tx: borrowing Transaction) -> [WorkErasure] {
        guard let targets = byDocument[document] else { return [] }
        // If two nodes delete the same work, new work can take its id before the second deletion.
        let current = tx.documents.created(document) ?? .never
        return targets.filter { target in
            let created = target.record.created
            return created <= stamp && stamp <= target.deleted && (current <= created || stamp < current)
        }.map(\.record)
    }
}
