import CRDT
import Engine
import Gossip
import JSON

/// Removes receipts for logs that have ended and whose entries retention has dropped.
///
/// Queue groups and mailboxes keep a receipt for each log, and each start of a node writes another log. A node that was
/// away, or an old backup, may still hold the entries, and would deliver them again without their receipts. So a log is
/// declared expired first, and no node delivers its entries from then on.
extension Engine {
    /// Has a field for each expired log: a varint of its last number.
    private static let expiredLogs = "logs/expired"
    /// The most fields that one write removes.
    package static let mostForgotten = 64
    /// The most earlier receipts that a new one removes.
    package static let mostReplaced = 3

    /// Whether an entry belongs to a log that was declared expired.
    package func isExpired(_ log: ReplicaID, _ sequence: UInt64) -> Bool {
        guard cluster.log.isRetired(log), let value = documents.value(of: log.description, in: Self.expiredLogs) else {
            return false
        }
        var cursor = ByteCursor(value.span.bytes)
        return sequence <= (try? cursor.varint(value.span.bytes)) ?? 0
    }

    /// Declares the logs expired that have receipts in a document and of which nothing is held. Returns the changes that
    /// remove some of these receipts. The name of a receipt is the prefix, the id of its log, and anything after a slash.
    package mutating func expireReceipts(
        in document: String, prefix: String, _ reaction: inout Reaction
    ) -> (logs: [ReplicaID], changes: [DocumentMap.Change]) {
        guard cluster.log.hasFreedLogs else { return ([], []) }
        let receipts = fields(of: document, prefix: prefix) { cluster.log.isFreed($0) }
        let logs = Set(receipts.map(\.id)).sorted()
        let declarations = logs.filter { !isExpired($0, cluster.log.head(of: $0)) }.map { log in
            var last: [UInt8] = []
            last.append(varint: cluster.log.head(of: log))
            return DocumentMap.Change.set(field: log.description, value: last)
        }
        guard declarations.isEmpty || (try? putOrCreate(Self.expiredLogs, declarations, &reaction)) != nil else {
            return ([], [])
        }
        return (logs, receipts.map { .unset(field: $0.name) })
    }

    /// This node's receipt for a log: the join of the fields that its own logs have written.
    package func receipt(for log: ReplicaID, in document: String, prefix: String) -> Settled {
        documents.fields(of: document, prefix: "\(prefix)\(log)/\(replica)").reduce(into: Settled()) { joined, field in
            if let part = try? Settled(field.value.span.bytes) { joined.merge(part) }
        }
    }

    /// The changes that replace this node's receipt for a log, or remove it. `settled` must include the present one.
    ///
    /// Each log of a node writes a field of its own, and expires those writes of the node's other logs that it has read. So
    /// a disk image or a clone, which has the node's id, cannot overwrite newer receipts.
    package func changes(
        storing settled: Settled?, for log: ReplicaID, in document: String, prefix: String
    ) -> [DocumentMap.Change] {
        let shared = "\(prefix)\(log)/\(replica)"
        let own = cluster.log.me == replica ? shared : "\(shared)/\(cluster.log.me)"
        var value: [UInt8] = []
        settled?.encode(into: &value)
        return [settled == nil ? .unset(field: own) : .set(field: own, value: value)]
            + expiries(in: document, prefix: shared, but: own)
    }

    /// The changes that remove the fields which `own` replaces. Writes to them that this node has not read stay.
    package func expiries(in document: String, prefix: String, but own: String) -> [DocumentMap.Change] {
        documents.fields(of: document, prefix: prefix).filter { $0.name != own }.prefix(Self.mostReplaced).map {
            .expire(field: $0.name, written: $0.stamp)
        }
    }

    /// The changes that remove some fields of nodes which are gone for good, and of whose logs nothing is held. The name
    /// of such a field is the prefix and the id of its node.
    package func forgettable(_ document: String, prefix: String) -> [DocumentMap.Change] {
        fields(of: document, prefix: prefix) { node in
            node != replica && !isPresent(node) && cluster.log.allLogs(of: node).allSatisfy(cluster.log.isFreed)
        }.map { .unset(field: $0.name) }
    }

    private func fields(
        of document: String, prefix: String, where isWanted: (ReplicaID) -> Bool
    ) -> [(name: String, id: ReplicaID)] {
        let all = documents.fields(of: document, prefix: prefix).compactMap { field in
            let text = field.name.utf8.dropFirst(prefix.utf8.count).prefix { $0 != UInt8(ascii: "/") }
            return ReplicaID(text: String(decoding: text, as: UTF8.self)).map { (name: field.name, id: $0) }
        }
        return Array(all.filter { isWanted($0.id) }.prefix(Self.mostForgotten))
    }
}
