import CRDT
import Engine
import JSON

/// One node's fields of a replicated sum, such as a balance. Their names start with `<name>/<node>`.
///
/// Each log writes its own field, so that a disk image cannot overwrite the original's amounts. To keep the number of
/// fields bounded, the node replaces those of its old logs with one subtotal, `<name>/<node>/sum-<count>`. `count` is
/// the number of fields that it includes. Two copies of a node both replace the oldest fields first, so the subtotal
/// with the higher count includes the other, and only it is read.
///
/// A field must not change after it was replaced. A node cannot know that an earlier log has ended, because it may run
/// on an image of the disk of that log's writer. It therefore waits until `keptFields` later fields are old too.
package struct Subtotals {
    private static let marker = "sum-"
    private static let keptFields = 4
    /// The maximum number of fields that one write replaces.
    private static let maximumReplaced = 256

    private let prefix: String
    private let fields: [DocumentMap.Field]
    /// Fields are old if they were written before this time on the hybrid logical clock, in milliseconds.
    private let horizonMs: UInt64

    init(prefix: String, fields: [DocumentMap.Field], horizonMs: UInt64) {
        (self.prefix, self.fields, self.horizonMs) = (prefix, fields, horizonMs)
    }

    /// This node's fields of a sum. A field is old once all members have applied the writes of `keptDays` after it.
    package init(_ name: String, in document: String, keptDays: UInt64 = 30, _ tx: borrowing Transaction) {
        let (prefix, settledMs) = ("\(name)/\(tx.cluster.me)", tx.cluster.stability.settledMs)
        self.init(
            prefix: prefix, fields: tx.documents.fields(of: document, prefix: prefix),
            horizonMs: settledMs - min(settledMs, keptDays * 86_400_000))
    }

    /// The fields that a reader adds up: all except the subtotals that another one includes.
    package static func counted(_ fields: [DocumentMap.Field]) -> [DocumentMap.Field] {
        let subtotals = fields.compactMap(subtotal)
        guard subtotals.count > 1 else { return fields }
        return fields.filter { field in
            guard let own = subtotal(field) else { return true }
            return !subtotals.contains { $0.prefix == own.prefix && $0.count > own.count }
        }
    }

    /// Parses the name of a subtotal; nil for any other field.
    private static func subtotal(_ field: DocumentMap.Field) -> (prefix: Substring, count: Int)? {
        guard let slash = field.name.utf8.lastIndex(of: UInt8(ascii: "/")) else { return nil }
        let last = field.name.utf8[slash...].dropFirst()
        guard last.starts(with: marker.utf8),
            let count = UInt32(String(decoding: last.dropFirst(marker.utf8.count), as: UTF8.self))
        else { return nil }
        return (field.name[..<slash], Int(count))
    }

    /// The changes that replace old fields with a subtotal, which `add` computes. They must be written in one put.
    /// `own` is the field of the current log.
    package func changes(
        keeping own: String, add: ([DocumentMap.Field]) throws(NodeError) -> [UInt8]
    ) throws(NodeError) -> [DocumentMap.Change] {
        let old = fields.filter { $0.stamp.milliseconds < horizonMs && $0.name != own && Self.subtotal($0) == nil }
        let added = old.sorted { $0.stamp < $1.stamp }.dropLast(Self.keptFields).prefix(Self.maximumReplaced)
        guard !added.isEmpty else { return [] }
        let replaced = fields.filter { Self.subtotal($0) != nil } + added
        let count = (fields.compactMap { Self.subtotal($0)?.count }.max() ?? 0) + added.count
        let value = try add(Self.counted(replaced))
        return [.set(field: "\(prefix)/\(Self.marker)\(count)", value: value)]
            + replaced.map { .expire(field: $0.name, written: $0.stamp) }
    }
}
