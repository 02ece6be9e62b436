import CRDT
import JSON

/// The decoded values of fields that every model call reads and writes. A value is used only while its field has the same
/// bytes, so it cannot be out of date.
struct DecodedFields<Value: JSONRecord>: Sendable {
    private struct Key: Hashable { let document: Name, field: Name }
    private struct Entry { let bytes: [UInt8], value: Value }

    private let type = Value.jsonType
    private var entries = Cache<Key, Entry>(maximumCount: 1_024)

    mutating func decode(_ bytes: [UInt8], of field: String, in document: String) throws(NodeError) -> Value {
        let key = Key(document: Name(document), field: Name(field))
        if let entry = entries[key], entry.bytes == bytes { return entry.value }
        let value = try type.read(stored: bytes, at: "\(field) of \(document)")
        store(Entry(bytes: bytes, value: value), for: key)
        return value
    }

    mutating func set(_ field: String, in document: String, to value: Value) -> DocumentMap.Change {
        let bytes = type.encoded(value)
        store(Entry(bytes: bytes, value: value), for: Key(document: Name(document), field: Name(field)))
        return .set(field: field, value: bytes)
    }

    private mutating func store(_ entry: Entry, for key: Key) {
        if entries.update(key, { $0 = entry }) == nil { entries[key] = entry }
    }
}
