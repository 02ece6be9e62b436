import CRDT
import Engine
import JSON

/// A field of a document that holds JSON of one shape, such as the `terms` of a task.
///
/// Reading throws `NodeError.unreadable` for a value of another shape. The core counts that error when it reaches a
/// client or a reconciler; code that cannot throw passes it to `Transaction.report`.
package struct Stored<Value: Sendable>: Sendable {
    package let kind: DocumentKind
    package let name: String
    private let type: JSONType<Value>

    package init(_ kind: DocumentKind, _ name: String, _ type: JSONType<Value>) {
        (self.kind, self.name, self.type) = (kind, name, type)
    }

    /// Decodes this field from a document's fields; nil if it is not set.
    package func value(in fields: [DocumentMap.Field]) throws(NodeError) -> Value? {
        try fields.first { $0.name.isSame(as: name) }.map { (field) throws(NodeError) in try read(field.value) }
    }

    package func value(of id: Name, _ tx: borrowing Transaction) throws(NodeError) -> Value? {
        guard let bytes = tx.value(of: name, in: kind, id) else { return nil }
        tx.meter.charge(steps: Meter.steps(toParse: bytes.span.bytes))
        return try read(bytes)
    }

    package func set(_ value: Value) -> DocumentMap.Change { .set(field: name, value: type.encoded(value)) }

    /// A field of the same shape with a longer name.
    package func suffixed(_ suffix: String) -> Self { Self(kind, name + suffix, type) }

    package var unset: DocumentMap.Change { .unset(field: name) }

    private func read(_ bytes: [UInt8]) throws(NodeError) -> Value {
        try type.read(stored: bytes, at: "\(name) of a \(kind.rawValue)")
    }
}

/// The fields of a document that share a prefix and a shape, such as `ballot/<agent>`.
///
/// The last write to a field wins. A table in which each writer has its own key therefore keeps the writes from both
/// sides of a partition.
package struct Table<Value: Sendable>: Sendable {
    package struct Entry: Sendable {
        package let key: Name
        package let value: Value
        /// The field as it is stored, with its stamp and time.
        package let field: DocumentMap.Field
    }

    package let kind: DocumentKind
    package let prefix: String
    private let type: JSONType<Value>

    package init(_ kind: DocumentKind, _ name: String, _ type: JSONType<Value>) {
        (self.kind, prefix, self.type) = (kind, name + "/", type)
    }

    /// The field that stores the entry for a key.
    package subscript(key: Name) -> Stored<Value> { Stored(kind, prefix + key.text, type) }

    /// Decodes this table's entries from a document's fields, keeping their order.
    package func entries(in fields: [DocumentMap.Field]) throws(NodeError) -> [Entry] {
        var entries: [Entry] = []
        for field in fields {
            guard let key = field.name.dropping(prefix: prefix) else { continue }
            let value = try type.read(stored: field.value, at: "\(field.name) of a \(kind.rawValue)")
            entries.append(Entry(key: Name(key), value: value, field: field))
        }
        return entries
    }

    /// Decodes this table's entries in one document, sorted by key.
    package func entries(of id: Name, _ tx: borrowing Transaction) throws(NodeError) -> [Entry] {
        let fields = tx.documents.fields(of: kind.name(id), prefix: prefix)
        tx.meter.charge(steps: fields.parseSteps)
        return try entries(in: fields)
    }
}

extension JSONType<UInt64> {
    /// A value of the hybrid clock (`HybridTimestamp.time`), which is too large for a JSON number.
    package static let hybridTime = JSONType<String>.text(bytes: 16...16).converting(
        expecting: "16 hexadecimal digits", read: { UInt64($0, radix: 16) },
        write: { time in
            var digits: [UInt8] = []
            digits.append(hex: time, digits: 16)
            return Name(bytes: digits).text
        })
}

extension Transaction {
    /// Writes one field of a document, which is created if it does not exist. Returns the stamp of the write.
    @discardableResult
    package mutating func set<Value>(
        _ field: Stored<Value>, in id: Name, to value: Value
    ) throws(NodeError) -> HybridTimestamp { try putOrCreate(field.kind.name(id), [field.set(value)]) }
}
