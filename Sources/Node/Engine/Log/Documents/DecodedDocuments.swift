import CRDT
import JSON

/// A cache that lets a service decode each version of a document only once.
///
///     guard let version = tx.documents.version(of: name) else { throw … }
///     if let known = decoded[name, version] { return known }
package struct DecodedDocuments<Value: Sendable>: Sendable {
    /// Only the most recent document above this size is cached, which limits memory use.
    private static var maximumBytes: Int { 32 << 10 }

    private var known = Cache<String, (version: UInt64, value: Value)>(maximumCount: 4_096)
    private var large: (name: String, version: UInt64, value: Value)?

    package init() {}

    package subscript(name: String, version: UInt64) -> Value? {
        if let large, large.version == version, large.name == name { return large.value }
        return known[name].flatMap { $0.version == version ? $0.value : nil }
    }

    package mutating func note(_ name: String, _ version: UInt64, _ value: Value, bytes: Int) {
        guard bytes <= Self.maximumBytes else { return large = (name, version, value) }
        known[name] = (version, value)
    }

    /// Frees the entry of a deleted document.
    package mutating func remove(_ name: String) {
        known.remove(name)
        if large?.name == name { large = nil }
    }
}

extension [DocumentMap.Field] {
    /// The wall time in milliseconds of the put with this stamp. Falls back to the stamp's own time if the put wrote
    /// none of these fields.
    package func wallMs(of stamp: HybridTimestamp) -> UInt64 {
        first { $0.stamp == stamp }?.wallMs ?? stamp.milliseconds
    }

    /// The cost in work units (`Meter` steps) of parsing all values.
    package var parseSteps: Int { reduce(0) { $0 + Meter.steps(toParse: $1.value.span.bytes) } }
    /// The total size of all names and values.
    package var byteCount: Int { reduce(0) { $0 + $1.name.utf8.count + $1.value.count } }
}
