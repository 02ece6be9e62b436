import CRDT
import Engine
import JSON
import ServiceKit

/// The change events that hold values of deleted or expired keys.
///
/// These are the key's earlier changes, and each later one whose `old_value` is from before the deletion. A node writes
/// such a change if it has not received the deletion. The event of a deletion has no value, and stays. The search for a
/// key ends at the previous such event, because that deletion has had a search of its own.
package struct DeletedValues: ErasedValues {
    package struct Record: JSONRecord {
        var namespace: Name = "", keys: [Name] = []
        /// Later than all deleted writes. In a batch, it is provisional like the `old_stamp` of the batch's changes.
        var through = HybridTimestamp.never

        package static let fields: [JSONField<Self>] = [
            .required("namespace", \.namespace, .anyName), .required("keys", \.keys, .list(of: .anyName)),
            .required("through", \.through, .stamp),
        ]

        package init() {}
    }

    /// All deletions of one key in this search.
    private struct Target: Sendable {
        let key: Contexts.Key
        var first: HybridTimestamp, last: HybridTimestamp, through: HybridTimestamp
        var floor = HybridTimestamp.never
    }

    package static let name = "keys"
    private static let clusterTopic = Array(SystemTopic.cluster.utf8), healed = "cluster.healed"

    package private(set) var lookups: [SearchKey] = []
    /// By the key's name and the namespace's topic, both as canonical text.
    private var targets: [[UInt8]: [[UInt8]: Target]] = [:]
    /// For each key's name, the lowest floor of its targets.
    private var floors: [[UInt8]: HybridTimestamp] = [:]
    private var topics: Set<[UInt8]> = []
    /// The erased changes whose writes have survived the deletion.
    private var survivors: [(key: Contexts.Key, written: HybridTimestamp, event: UUID)] = []
    /// The erased reports of heals and lost writes, without the deleted values.
    private var reports: [(event: UUID, type: String, source: Name, readers: EventReaders?, data: JSONValue)] = []

    /// Has the values of keys erased. Call it between their deletion and its events.
    static func erase(_ keys: [Name], in namespace: Name, _ tx: inout Transaction) throws(NodeError) {
        var record = Record()
        (record.namespace, record.keys, record.through) = (namespace, keys, tx.cluster.uniqueStamp())
        try erase(record, &tx)
        for document in keys.map({ Contexts.Key(namespace, $0).patchesDocument }) where tx.documents.exists(document) {
            try tx.put(document, [.remove])
        }
    }

    package init(_ deletions: [(record: Record, stamp: HybridTimestamp)]) {
        lookups.append(.address(.bus, Self.clusterTopic))
        topics.insert(Self.clusterTopic)
        for (record, stamp) in deletions {
            let topic = JSONText.canonical(Contexts.topic(of: record.namespace))
            topics.insert(topic)
            for key in record.keys {
                let name = key.canonical
                if targets[name] == nil { lookups.append(.correlation(name)) }
                let known = targets[name]?[topic]
                targets[name, default: [:]][topic] = Target(
                    key: Contexts.Key(record.namespace, key), first: min(known?.first ?? stamp, stamp),
                    last: max(known?.last ?? stamp, stamp), through: max(known?.through ?? .never, record.through))
            }
        }
    }

    package func floor(of lookup: SearchKey) -> HybridTimestamp {
        guard case .correlation(let name) = lookup else { return .never }
        return floors[name] ?? .never
    }

    package func mayInclude(_ kind: EventKind, _ address: RawSpan) -> Bool {
        kind == .bus && topics.contains(address.array)
    }

    package mutating func selects(
        _ event: EventView, _ json: RawSpan, at stamp: HybridTimestamp, _ tx: borrowing Transaction
    ) -> Bool {
        let (name, topic) = (json.extracting(event.correlation).array, json.extracting(event.address).array)
        if topic == Self.clusterTopic { return selects(report: event, json, at: stamp, tx) }
        guard event.kind == .bus, let target = targets[name]?[topic], let data = tx.meter.parse(json)?["data"] else {
            return false
        }
        if case .bool(true)? = data["erased"] {
            if target.floor < stamp, stamp < target.first, !event.isImported {
                targets[name]?[topic]?.floor = stamp
                floors[name] = targets[name]?.values.map(\.floor).min()
            }
            return false
        }
        let replaced = event.isImported ? nil : data["old_stamp"]?.string.flatMap { HybridTimestamp(text: $0) }
        guard stamp <= target.last || replaced.map({ $0 <= target.through }) == true else { return false }
        if let written = target.key.stamp(tx), written.replica == stamp.replica, written < stamp {
            survivors.append((target.key, written, event.id))
        }
        return true
    }

    /// Selects a report that shows a value from before the deletion of its key.
    private mutating func selects(
        report event: EventView, _ json: RawSpan, at stamp: HybridTimestamp, _ tx: borrowing Transaction
    ) -> Bool {
        guard let report = tx.meter.parse(json), let type = report["type"]?.string, let data = report["data"] else {
            return false
        }
        var cleaned = data
        if type == Self.healed, let conflicts = data["conflicts"]?.elements {
            let shown = conflicts.map { conflict in
                isDeleted(conflict, at: stamp) && conflict["kept"] != "removed"
                    ? conflict.overwritten(by: ["kept": "erased", "lost": "erased"]) : conflict
            }
            cleaned = data.overwritten(by: ["conflicts": .array(shown)])
        } else if type == Conflict.eventType,
            let written = data["stamp"]?.string.flatMap({ HybridTimestamp(text: $0) }), isDeleted(data, at: written),
            data["lost"] != "removed"
        {
            cleaned = data.overwritten(by: ["lost": "erased"])
        }
        guard !cleaned.means(data) else { return false }
        reports.append((event.id, type, Name(report["source"]?.plain ?? ""), EventReaders(of: json), cleaned))
        return true
    }

    /// Whether a conflict is about a key that was deleted after a stamp.
    private func isDeleted(_ conflict: JSONValue, at stamp: HybridTimestamp) -> Bool {
        guard let namespace = conflict["subject"]?.string?.dropping(prefix: DocumentKind.context.name("")),
            let key = conflict["detail"]?.string?.dropping(prefix: Contexts.entries.prefix),
            let target = targets[Name(key).canonical]?[JSONText.canonical(Contexts.topic(of: Name(namespace)))]
        else { return false }
        return stamp <= target.last
    }

    /// Publishes the reports and the surviving writes again without the deleted values, so that the other conflicts stay
    /// known, and a key's last change shows its value.
    package mutating func replaceErased(_ tx: inout Transaction) throws(NodeError) {
        for (event, type, source, readers, data) in exchange(&reports, with: []) {
            tx.meter.beginUnit()
            try tx.publish(
                topic: SystemTopic.cluster, type, source: source, id: Self.successor(of: event), readers: readers, data)
        }
        for (key, written, event) in exchange(&survivors, with: []) where key.stamp(tx) == written {
            tx.meter.beginUnit()
            guard let entry = try key.entry(tx) else { continue }
            try ContextChange(.set, key, from: .erased, to: entry.value, by: entry.agent)
                .publish(as: Self.successor(of: event), &tx)
        }
    }

    /// Each node that has found an event computes the same id for its replacement.
    private static func successor(of event: UUID) -> UUID {
        let text = Array(event.text.utf8)
        return UUID(computed: XXH64.hash(text.span.bytes), XXH64.hash(text.span.bytes, seed: 1))
    }
}

extension Conflict {
    /// A heal's report does not show the value of a key whose deletion has won.
    var withoutDeletedValue: Conflict {
        guard kept == "removed" else { return self }
        return Conflict(kind: kind, subject: subject, detail: detail, kept: kept, lost: "erased")
    }
}
