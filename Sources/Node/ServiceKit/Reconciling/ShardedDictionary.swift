import CRDT
import JSON

/// A dictionary for up to millions of names, in no particular order.
///
/// A growing `Dictionary` rehashes all of its entries at once, which blocks the event loop. Here each shard grows alone.
@usableFromInline package struct ShardedDictionary<Value: Sendable>: Sendable {
    @usableFromInline var shards = [[Name: Value]](repeating: [:], count: Name.shardCount)
    @usableFromInline var total = 0

    package init() {}

    @inlinable package var count: Int { total }
    package var keys: some Sequence<Name> { shards.lazy.flatMap { $0.keys } }
    package var values: some Sequence<Value> { shards.lazy.flatMap { $0.values } }

    @inlinable package subscript(key: Name) -> Value? {
        get { shards[key.shard][key] }
        set {
            guard let newValue else { return _ = removeValue(forKey: key) }
            if shards[key.shard].updateValue(newValue, forKey: key) == nil { total += 1 }
        }
    }

    @inlinable package mutating func removeValue(forKey key: Name) -> Value? {
        let removed = shards[key.shard].removeValue(forKey: key)
        if removed != nil { total -= 1 }
        return removed
    }
}

extension Name {
    fileprivate static let shardCount = 32

    /// The index of its shard in a `ShardedDictionary`.
    @usableFromInline var shard: Int {
        var text = text
        return Int(text.withUTF8 { XXH64.hash(UnsafeRawBufferPointer($0).bytes) } % UInt64(Self.shardCount))
    }
}
