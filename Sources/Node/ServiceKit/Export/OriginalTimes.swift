import CRDT

/// The times at which the fields of an imported task or execution were first written.
///
/// Deadlines, durations and outcomes depend on those times, but an import writes with new stamps. So it adds a table
/// that has, for each of its puts, 8 bytes of the new hybrid time and 8 bytes of the original wall time in milliseconds.
package struct OriginalTimes {
    /// A table that exceeds one put continues in the fields `imported/OFFSET`.
    private static let field = "imported", bytesPerField = 1 << 20

    package static func isTable(_ name: String) -> Bool { name.utf8.starts(with: field.utf8) }

    /// Whether an import has written a document. False once its details have moved to a blob.
    package static func exist(in document: String, _ documents: borrowing DocumentMap) -> Bool {
        documents.value(of: field, in: document) != nil
    }

    private var bytes: [UInt8] = []

    package init() {}

    /// The writes of the table. A continuation leaves the first field to another table, since entries have no order.
    package func changes(asContinuation: Bool = false) -> [DocumentMap.Change] {
        stride(from: 0, to: bytes.count, by: Self.bytesPerField).map { start in
            let name = start == 0 && !asContinuation ? Self.field : "\(Self.field)/\(start)"
            return .set(field: name, value: Array(bytes[start...].prefix(Self.bytesPerField)))
        }
    }

    package mutating func add(_ stamp: HybridTimestamp, _ wallMs: UInt64) {
        bytes.append(littleEndian: stamp.time)
        bytes.append(littleEndian: wallMs)
    }

    /// The other fields of a document, with their original times.
    package static func applied(to fields: [DocumentMap.Field]) -> [DocumentMap.Field] {
        guard let table = fields.first(where: { $0.name == field }) else { return fields }
        let bytes = fields.filter { isTable($0.name) }.flatMap(\.value)
        var (cursor, times) = (ByteCursor(bytes.span.bytes), [HybridTimestamp: UInt64]())
        while let time = try? cursor.u64(bytes.span.bytes), let wallMs = try? cursor.u64(bytes.span.bytes) {
            times[HybridTimestamp(time: time, replica: table.stamp.replica)] = wallMs
        }
        return fields.filter { !isTable($0.name) }.map {
            DocumentMap.Field(name: $0.name, value: $0.value, stamp: $0.stamp, wallMs: times[$0.stamp] ?? $0.wallMs)
        }
    }
}
