import CRDT
import Engine
import JSON
import ServiceKit

extension Imports {
    /// The most pages of the archive that one request reads to find the events that are still stored.
    private static let maximumPages = 32

    func importEvents(_ lines: [JSONValue], _ options: ImportOptions, _ tx: inout Transaction) throws -> [ImportResult]
    {
        let parsed = lines.map { json in
            Result {
                let line = try ImportRequest.Event(json: json)
                var event = try ExportedEvent(Array(line.text.utf8))
                event.pending = line.pending
                return event
            }
        }
        let events = parsed.compactMap { try? $0.get() }
        let archived = try Self.archived(among: events.map(\.key).filter { !Self.isHeld($0, tx) }, tx)
        let restamped = events.compactMap { event -> (event: ExportedEvent, stamp: HybridTimestamp)? in
            let position = Self.isHeld(event.key, tx) ? tx.events.position(of: event.key) : nil
            guard let stamp = position.map({ tx.events.stamp(at: $0) }) ?? archived[event.key] else { return nil }
            return stamp == event.stamp ? nil : (event, stamp)
        }
        for rule in rules { try rule.events?.adopt?(restamped, &tx) }
        let missing = events.filter { archived[$0.key] == nil && !Self.isHeld($0.key, tx) }
        let finishers = try rules.compactMap { try $0.events?.begin?(missing, &tx) }
        var written: [(event: ExportedEvent, position: Int)] = []
        let results = try Self.each(parsed, &tx) { line, tx in
            let event = try line.get()
            if archived[event.key] != nil || Self.isHeld(event.key, tx) { return .present }
            if let reason = try omission(of: event, options, &tx) { return .omitted(reason) }
            // The nodes' notifications do not keep blobs alive.
            do throws(NodeError) { try Self.admitBlobs(in: event.json, tx) } catch {
                guard event.isNotification(tx) else { throw error }
            }
            guard try event.post(&tx) == 201, let position = tx.events.position(of: event.key) else {
                return .refused(
                    "it was deleted, but still counts as a duplicate; import it again in ten minutes, or erase its id first"
                )
            }
            written.append((event, position))
            return .imported
        }
        for finish in finishers { try finish(written, &tx) }
        var last: [Backlog: HybridTimestamp] = [:]
        for (event, _) in written { for backlog in backlogs(of: event, tx) { last[backlog] = event.stamp } }
        for (backlog, stamp) in last.sorted(by: { $0.key < $1.key }) where try !backlog.includes(stamp, tx) {
            try tx.set(backlog.stored, in: backlog.kind, to: stamp)
        }
        return results
    }

    /// The events of one log in the backlog of one consumer.
    private struct Backlog: Hashable, Comparable {
        let kind: Name, consumer: Name, log: ReplicaID

        var stored: Stored<HybridTimestamp> { Stored(.imported, "\(log)/\(consumer)", .stamp) }

        func includes(_ stamp: HybridTimestamp, _ tx: borrowing Transaction) throws -> Bool {
            try stored.value(of: kind, tx).map { stamp <= $0 } ?? false
        }

        static func < (a: Self, b: Self) -> Bool { (a.kind, a.consumer, a.log) < (b.kind, b.consumer, b.log) }
    }

    /// The backlogs of this cluster that an event would enter.
    private func backlogs(of event: ExportedEvent, _ tx: borrowing Transaction) -> [Backlog] {
        guard !event.pending.isEmpty else { return [] }
        return rules.filter { $0.events?.isWork == true }.map(\.kind).flatMap { kind in
            (event.pending[Name(kind.rawValue)] ?? []).filter { tx.documents.exists(kind.name($0)) }
                .map { Backlog(kind: Name(kind.rawValue), consumer: $0, log: event.stamp.replica) }
        }
    }

    private func omission(of event: ExportedEvent, _ options: ImportOptions, _ tx: inout Transaction) throws -> String?
    {
        let isFromThisCluster = options.applied.covers(event.stamp)
        if event.isNotification(tx) {
            if [SystemTopic.audit, SystemTopic.cluster].contains(event.address.text) {
                return "only the cluster itself writes this record"
            }
            if isFromThisCluster, !options.redelivers {
                return "subscribers would take the notification for a new change; --redeliver imports it"
            }
        }
        for rule in rules { if let reason = try rule.events?.omission?(event, &tx) { return reason } }
        for backlog in backlogs(of: event, tx) where !options.redelivers {
            if try isFromThisCluster || backlog.includes(event.stamp, tx) {
                return "\(backlog.kind) \(backlog.consumer.shown) may have finished it since the export; "
                    + "--redeliver imports it into the backlog"
            }
            try tx.checkAllMembersArePresent()
        }
        return nil
    }

    private static func isHeld(_ key: EventKey, _ tx: borrowing Transaction) -> Bool {
        tx.events.position(of: key).map { tx.events.holds($0) } ?? false
    }

    /// Throws to wait for the archive.
    private static func archived(among keys: [EventKey], _ tx: borrowing Transaction) throws -> [EventKey:
        HybridTimestamp]
    {
        guard !keys.isEmpty else { return [:] }
        if tx.retention.archivedThrough == nil, tx.retention.hasArchives, tx.events.hasEvicted(after: VersionVector()) {
            throw NodeError.conflict("this node does not know the archived events; import at a node with --data")
        }
        var (found, start) = ([EventKey: HybridTimestamp](), HybridTimestamp?.none)
        for _ in 0..<maximumPages {
            let page = try tx.archived(ArchiveQuery(.ids(Set(keys.map(\.id))), before: start, most: 2 * keys.count))
            found.merge(page.events.map { ($0.key, $0.stamp) }) { newest, _ in newest }
            start = page.next
            if start == nil || keys.allSatisfy({ found[$0] != nil }) { return found }
        }
        throw NodeError(.tooMuchWork, "the search of the archive takes too long; send fewer events")
    }
}
