import CRDT
import JSON

/// A dictionary for up to millions of names, in no particular order.
///
/// A growing `Dictionary` rehashes all of its entries at once, which blocks the event loop. Here each shard grows alone.
package struct ShardedDictionary<Value: Sendable>: Sendable {
    private var shards = [[Name: Value]](repeating: [:], count: 32)
    package private(set) var count = 0

    package init() {}

    package var keys: some Sequence<Name> { shards.lazy.flatMap { $0.keys } }
    package var values: some Sequence<Value> { shards.lazy.flatMap { $0.values } }

    package subscript(key: Name) -> Value? {
        get { shards[shard(of: key)][key] }
        set {
            guard let newValue else { return _ = removeValue(forKey: key) }
            if shards[shard(of: key)].updateValue(newValue, forKey: key) == nil { count += 1 }
        }
    }

    package mutating func removeValue(forKey key: Name) -> Value? {
        let removed = shards[shard(of: key)].removeValue(forKey: key)
        if removed != nil { count -= 1 }
        return removed
    }

    private func shard(of key: Name) -> Int {
        var text = key.text
        return Int(text.withUTF8 { XXH64.hash(UnsafeRawBufferPointer($0).bytes) } % UInt64(shards.count))
    }
}
