import CRDT
import Engine
import Events
import JSON
import ServiceKit

extension Queues {
    package static let exports = [
        ExportRule(.group) { try decide($0, $1, $2) }.with {
            var events = EventRule()
            events.pending = { pendingGroups(in: $0) }
            events.begin = { events, tx in try tx.with(Self.self) { try $0.begin(importing: events, &$1) } }
            $0.events = events
        }
    ]

    /// A group starts at the end of the log, and its backlog follows as imported events. In its own cluster those events
    /// still exist, so there `redeliver` restores its progress instead.
    private static func decide(
        _ document: ExportedDocument, _ options: ImportOptions, _ tx: borrowing Transaction
    ) throws -> ImportDecision {
        guard let wanted = try storedOptions.value(in: document.stored), GroupName.isValid(document.key.text) else {
            throw NodeError.invalid("the group has no options or an invalid name; export it again")
        }
        if let known = try storedOptions.value(of: document.key, tx) {
            return known.json == wanted.json
                ? options.decide(existingConsumer: document, start: "since/", tx)
                : .omitted(reason: "the group exists with other options; delete it first")
        }
        var group = document.filter { [storedOptions.name, sponsor.name].contains($0.name) }
        guard options.redelivers, options.isFromThisCluster(document) else {
            return .write { tx in
                var since: [UInt8] = []
                QueueGroup.startingPoint(tx).encode(into: &since)
                try group.write(&tx)
                try tx.put(group.name, [.set(field: "since/\(tx.cluster.myLog)", value: since)], for: group.owner)
            }
        }
        group = document
        for (at, field) in group.contents.enumerated() {
            let parts = field.name.split(separator: "/")
            if parts.count == 2, parts[0] == "since" { group.contents[at].name += "/\(field.stamp)" }
        }
        return .write { try group.write(&$0) }
    }

    private static func pendingGroups(in documents: DocumentMap) -> (ExportedEvent) -> [Name] {
        let groups = documents.names(prefix: DocumentKind.group.prefix).compactMap {
            key -> (Name, Filter, Positions)? in
            let fields = documents.fields(of: DocumentKind.group.name(Name(bytes: key)))
            guard let options = try? storedOptions.value(in: fields),
                let filter = try? Filter(JSONValue(options.filter))
            else { return nil }
            return (Name(bytes: key), filter, positions(in: fields))
        }
        return { event in
            let (json, key) = (event.json, EntryKey(log: event.stamp.replica, sequence: event.sequence))
            return groups.filter { _, filter, positions in
                filter.matches(event.view, json.span.bytes)
                    && positions.since.values.contains { $0.precedes(key, timeMs: event.stamp.milliseconds) }
                    && positions.progress[key.log]?.values.contains { $0.isSettled(key.sequence) } != true
                    && !Receipts.isExpired(key.log, key.sequence, in: documents)
            }.map(\.0)
        }
    }

    private mutating func begin(importing events: [ExportedEvent], _ tx: inout Transaction) throws -> EventRule.Finish {
        followNodeID(tx)
        if !stale.isEmpty { readGroups(&tx) }
        func isFinished(_ event: ExportedEvent, by name: String, _ filter: Filter) -> Bool {
            let json = event.json
            return filter.matches(event.view, json.span.bytes) && !event.isPending(for: Name(name), of: .group)
        }
        var affected: [(name: String, filter: Filter, progress: ImportedProgress)] = []
        for (name, filter) in groups.mapValues(\.filter).sorted(by: { $0.key < $1.key })
        where events.contains(where: { isFinished($0, by: name, filter) }) {
            let progress = ImportedProgress(of: tx.cluster.myLog, in: Self.document(name), tx)
            try progress.checkCapacity()
            affected.append((name, filter, progress))
        }
        return { written, tx in
            for case (let name, let filter, var progress) in affected {
                let finished = written.filter { isFinished($0.event, by: name, filter) }
                try progress.add(finished.map(\.position), &tx) { filter.matches($0, $1) }
            }
        }
    }
}
