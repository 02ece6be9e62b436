import CRDT
import Engine
import JSON

extension DocumentKind {
    /// The one document that holds the `ExpiredLogs`.
    package static let logs = DocumentKind(rawValue: "logs")
}

/// The delivery receipts in one document. For each log, they record which entries a queue group or a mailbox has
/// finished with (`Settled`).
///
/// Each start of a node begins a new log, so receipts have to be removed once a log has ended and retention has dropped
/// its entries. A node that was away, or an old backup, may still hold the entries, and would deliver them again
/// without their receipts. So a log is declared expired first, and no node delivers its entries from then on.
package struct Receipts {
    private let document: String
    /// A receipt's name is this prefix, the id of its log, and an optional suffix after a slash.
    private let prefix: String

    package init(in document: String, prefix: String) { (self.document, self.prefix) = (document, prefix) }

    /// Whether an entry belongs to a log that was declared expired.
    package static func isExpired(_ log: ReplicaID, _ sequence: UInt64, _ tx: borrowing Transaction) -> Bool {
        tx.events.isRetired(log) && ExpiredLogs.last(of: log, tx.documents).map { sequence <= $0 } == true
    }

    /// Marks logs as expired if they have receipts here but no retained entries. Returns the changes that remove some
    /// of these receipts.
    package func expire(_ tx: inout Transaction) -> (logs: [ReplicaID], changes: [DocumentMap.Change]) {
        // The other side of a partition may have a new queue group that needs these logs.
        guard tx.events.hasFreedLogs, tx.cluster.isWholeRosterAlive else { return ([], []) }
        let receipts = NodeFields(in: document, prefix: prefix).named(tx) { tx.events.isFreed($0) }
        let logs = Set(receipts.map(\.id)).sorted()
        let new = logs.filter { !Self.isExpired($0, tx.events.head(of: $0), tx) }
        guard new.isEmpty || (try? ExpiredLogs.add(new, &tx)) != nil else {
            return ([], [])
        }
        return (logs, receipts.map { .unset(field: $0.name) })
    }

    /// Which entries of `log` this node has finished delivering. The node writes a separate receipt field after each
    /// restart, so this merges all of them.
    package func own(for log: ReplicaID, _ tx: borrowing Transaction) -> Settled {
        let fields = tx.documents.fields(of: document, prefix: "\(prefix)\(log)/\(tx.cluster.me)")
        return fields.reduce(into: Settled()) { joined, field in
            if let part = try? Settled(field.value.span.bytes) { joined.merge(part) }
        }
    }

    /// The changes that replace this node's delivery receipt for `log`, or remove it if `settled` is nil. `settled`
    /// must include the current receipt.
    ///
    /// Each run of a node writes a field of its own, and removes only those versions of earlier runs' fields that it
    /// has read. So a node that was started from a disk image, or a clone, cannot overwrite newer receipts although it
    /// has the same node id.
    package func changes(
        storing settled: Settled?, for log: ReplicaID, _ tx: borrowing Transaction
    ) -> [DocumentMap.Change] {
        let shared = "\(prefix)\(log)/\(tx.cluster.me)"
        let own = tx.cluster.myLog == tx.cluster.me ? shared : "\(shared)/\(tx.cluster.myLog)"
        return replacing(shared, with: settled, in: own, tx)
    }

    /// The changes that write the union of each log's receipts again, so that it survives a concurrent expiry of the
    /// document. They replace earlier copies.
    package func changes(copying unions: [ReplicaID: Settled], _ tx: borrowing Transaction) -> [DocumentMap.Change] {
        unions.sorted { $0.key < $1.key }.flatMap { log, union in
            let copies = "\(prefix)\(log)/all/"
            return replacing(copies, with: union, in: "\(copies)\(tx.cluster.myLog)", tx)
        }
    }

    /// The changes that replace the fields with the prefix `shared` by the field `own`.
    private func replacing(
        _ shared: String, with settled: Settled?, in own: String, _ tx: borrowing Transaction
    ) -> [DocumentMap.Change] {
        var value: [UInt8] = []
        settled?.encode(into: &value)
        return [settled == nil ? .unset(field: own) : .set(field: own, value: value)]
            + NodeFields(in: document, prefix: shared).expiring(allBut: own, tx)
    }
}

/// The expired logs with their last sequence numbers. They are kept forever, so they are packed into about 10 bytes each.
///
/// A field `<bucket>/<writer's log>` is a list of log ids and varints, and the union of all fields counts. A writer
/// replaces the versions of a bucket's fields that it has read, so concurrent additions survive.
private enum ExpiredLogs {
    private static let document = DocumentKind.logs.name("expired")

    private static func bucket(of log: ReplicaID) -> String { "\(log.rawValue % 16)/" }

    private static func forEach(in fields: [DocumentMap.Field], _ visit: (ReplicaID, _ last: UInt64) -> Void) {
        for field in fields {
            let value = field.value
            var cursor = ByteCursor(value.span.bytes)
            while let log = try? cursor.replica(value.span.bytes), let last = try? cursor.varint(value.span.bytes) {
                visit(log, last)
            }
        }
    }

    static func last(of log: ReplicaID, _ documents: borrowing DocumentMap) -> UInt64? {
        var last: UInt64?
        forEach(in: documents.fields(of: document, prefix: bucket(of: log))) {
            if $0 == log { last = max(last ?? 0, $1) }
        }
        return last
    }

    static func add(_ logs: [ReplicaID], _ tx: inout Transaction) throws(NodeError) {
        for (bucket, new) in Dictionary(grouping: logs, by: bucket).sorted(by: { $0.key < $1.key }) {
            var all: [ReplicaID: UInt64] = [:]
            for log in new { all[log] = tx.events.head(of: log) }
            forEach(in: tx.documents.fields(of: document, prefix: bucket)) { all[$0] = max(all[$0] ?? 0, $1) }
            var value: [UInt8] = []
            for (log, last) in all.sorted(by: { $0.key < $1.key }) {
                value.append(replica: log)
                value.append(varint: last)
            }
            let own = "\(bucket)\(tx.cluster.myLog)"
            let replaced = NodeFields(in: document, prefix: bucket).expiring(allBut: own, tx)
            try tx.putOrCreate(document, [.set(field: own, value: value)] + replaced)
        }
    }
}

/// The fields of a document in which each node or log writes under its own id, after a prefix.
package struct NodeFields {
    /// The maximum number of fields that one write removes.
    package static let maximumRemoved = 64
    /// The maximum number of fields that `expiring(allBut:)` removes in one write.
    package static let maximumReplaced = 3

    private let document: String
    private let prefix: String

    package init(in document: String, prefix: String) { (self.document, self.prefix) = (document, prefix) }

    /// The changes that remove the fields with this prefix other than `own`, which replaces them. They remove only the
    /// versions that this node has read, so concurrent writes survive.
    package func expiring(allBut own: String, _ tx: borrowing Transaction) -> [DocumentMap.Change] {
        tx.documents.fields(of: document, prefix: prefix).filter { $0.name != own }.prefix(Self.maximumReplaced).map {
            .expire(field: $0.name, written: $0.stamp)
        }
    }

    /// The changes that remove the fields of absent nodes whose logs have all ended and have no stored entries left. At
    /// most `maximumRemoved` fields are removed at a time.
    package func forgettable(_ tx: borrowing Transaction) -> [DocumentMap.Change] {
        named(tx) { tx.cluster.isAbsentWithoutEntries($0) }.map { .unset(field: $0.name) }
    }

    fileprivate func named(
        _ tx: borrowing Transaction, where isWanted: (ReplicaID) -> Bool
    ) -> [(name: String, id: ReplicaID)] {
        let all = tx.documents.fields(of: document, prefix: prefix).compactMap { field in
            let text = field.name.utf8.dropFirst(prefix.utf8.count).prefix { $0 != UInt8(ascii: "/") }
            return ReplicaID(text: String(decoding: text, as: UTF8.self)).map { (name: field.name, id: $0) }
        }
        return Array(all.filter { isWanted($0.id) }.prefix(Self.maximumRemoved))
    }
}
