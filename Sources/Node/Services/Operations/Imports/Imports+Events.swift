import CRDT
import Engine
import JSON
import ServiceKit

extension Imports {
    /// The most pages of the archive that one request reads to find the events that are still stored.
    private static let maximumPages = 32

    /// Writes the missing events as history (`ImportedEvent`).
    func importEvents(_ lines: [JSONValue], _ tx: inout Transaction) throws -> [ImportResult] {
        let parsed = lines.map { json in Result { try ExportedEvent(Array(ImportRequest.Event(json: json).text.utf8)) }
        }
        let keys = parsed.compactMap { try? $0.get().key }
        let archived = try Self.archived(among: keys.filter { !Self.isHeld($0, tx) }, tx)
        return try Self.each(parsed, &tx) { line, tx in
            let event = try line.get()
            if archived.contains(event.key) || Self.isHeld(event.key, tx) { return .present }
            if let reason = try omission(of: event, &tx) { return .omitted(reason) }
            // The nodes' notifications do not keep blobs alive.
            do throws(NodeError) { try Self.admitBlobs(in: event.json, tx) } catch {
                guard event.isNotification(tx) else { throw error }
            }
            guard try event.post(&tx) == 201 else {
                return .refused(
                    "it was deleted, but still counts as a duplicate; import it again in ten minutes, or erase its id first"
                )
            }
            return .imported
        }
    }

    private func omission(of event: ExportedEvent, _ tx: inout Transaction) throws -> String? {
        if event.view.kind == .bus, [SystemTopic.audit, SystemTopic.cluster].contains(event.address.text) {
            return "only the cluster itself writes this record"
        }
        for rule in rules { if let reason = try rule.eventOmission?(event, &tx) { return reason } }
        return nil
    }

    private static func isHeld(_ key: EventKey, _ tx: borrowing Transaction) -> Bool {
        tx.events.position(of: key).map { tx.events.holds($0) } ?? false
    }

    /// Throws to wait for the archive.
    private static func archived(among keys: [EventKey], _ tx: borrowing Transaction) throws -> Set<EventKey> {
        guard !keys.isEmpty else { return [] }
        if tx.retention.archivedThrough == nil, tx.retention.hasArchives, tx.events.hasEvicted(after: VersionVector()) {
            throw NodeError.conflict("this node does not know the archived events; import at a node with --data")
        }
        var (found, start) = (Set<EventKey>(), HybridTimestamp?.none)
        for _ in 0..<maximumPages {
            let page = try tx.archived(ArchiveQuery(.ids(Set(keys.map(\.id))), before: start, most: 2 * keys.count))
            found.formUnion(page.events.map(\.key))
            start = page.next
            if start == nil || found.isSuperset(of: keys) { return found }
        }
        throw NodeError(.tooMuchWork, "the search of the archive takes too long; send fewer events")
    }
}
