/// A property of a record. A stored one is accessed by its offset, because the runtime interprets a key path on each
/// use.
final class RecordProperty<Record, Value>: Sendable {
    private let path: any WritableKeyPath<Record, Value> & Sendable
    private let offset: Int?

    init(_ path: any WritableKeyPath<Record, Value> & Sendable) {
        (self.path, offset) = (path, MemoryLayout<Record>.offset(of: path))
    }

    @inline(__always) func value(in record: Record) -> Value {
        guard let offset else { return record[keyPath: path] }
        return withUnsafePointer(to: record) {
            (UnsafeRawPointer($0) + offset).assumingMemoryBound(to: Value.self).pointee
        }
    }

    @inline(__always) func modify(
        in record: inout Record, _ change: (inout Value) throws(NodeError) -> Void
    ) throws(NodeError) {
        guard let offset else { return try change(&record[keyPath: path]) }
        try withUnsafeMutablePointer(to: &record) { (record) throws(NodeError) in
            try change(&(UnsafeMutableRawPointer(record) + offset).assumingMemoryBound(to: Value.self).pointee)
        }
    }
}
