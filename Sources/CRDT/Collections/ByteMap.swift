/// A hash map with byte strings as keys. Lookups take a span and do not allocate.
///
/// It uses open addressing with linear probing and XXH64. Keys and values are stored in dense arrays, and an index
/// stays valid until the next removal: `remove(at:)` moves the last entry into the gap, and `removeAll(where:)`
/// renumbers all entries.
package struct ByteMap<Value: Sendable>: Sendable {
    private var slots: [Int32] = Array(repeating: -1, count: 8)
    private var hashes: [UInt64] = []
    package private(set) var keys: [[UInt8]] = []
    /// The values, parallel to `keys`. Change them in place, but do not insert or remove elements.
    package var values: [Value] = []

    package init() {}

    package var count: Int { keys.count }

    package func index(of key: RawSpan) -> Int? {
        guard !keys.isEmpty else { return nil }
        let hash = XXH64.hash(key)
        var slot = Int(truncatingIfNeeded: hash) & (slots.count - 1)
        while slots[slot] >= 0 {
            let index = Int(slots[slot])
            if hashes[index] == hash, key.isEqual(to: keys[index]) { return index }
            slot = (slot + 1) & (slots.count - 1)
        }
        return nil
    }

    /// Returns the index of `key`, inserting it with `value` if it is missing.
    package mutating func index(of key: RawSpan, default value: @autoclosure () -> Value) -> Int {
        if let index = index(of: key) { return index }
        keys.append(key.withUnsafeBytes { Array($0) })
        hashes.append(XXH64.hash(key))
        values.append(value())
        if keys.count * 4 > slots.count * 3 { rebuild(slots.count * 2) } else { place(keys.count - 1) }
        return keys.count - 1
    }

    /// Removes an entry in constant expected time, and moves the last entry to its index.
    package mutating func remove(at index: Int) {
        let last = keys.count - 1
        var hole = slot(of: index)
        if index != last { slots[slot(of: last)] = Int32(index) }
        keys.swapAt(index, last)
        hashes.swapAt(index, last)
        values.swapAt(index, last)
        keys.removeLast()
        hashes.removeLast()
        values.removeLast()
        // Shift displaced keys back into the hole, because a probe would otherwise stop there and miss them (Knuth, The
        // Art of Computer Programming, volume 3, section 6.4, algorithm R).
        let mask = slots.count - 1
        var slot = hole
        slots[hole] = -1
        while true {
            slot = (slot + 1) & mask
            guard slots[slot] >= 0 else { return }
            let home = Int(truncatingIfNeeded: hashes[Int(slots[slot])]) & mask
            if (slot &- home) & mask >= (slot &- hole) & mask {
                slots[hole] = slots[slot]
                slots[slot] = -1
                hole = slot
            }
        }
    }

    /// Removes all matching values. The remaining ones get new indices.
    package mutating func removeAll(where matches: (Value) -> Bool) {
        let kept = values.indices.filter { !matches(values[$0]) }
        guard kept.count < values.count else { return }
        keys = kept.map { keys[$0] }
        hashes = kept.map { hashes[$0] }
        values = kept.map { values[$0] }
        rebuild(slots.count)
    }

    private func slot(of index: Int) -> Int {
        var slot = Int(truncatingIfNeeded: hashes[index]) & (slots.count - 1)
        while slots[slot] != Int32(index) { slot = (slot + 1) & (slots.count - 1) }
        return slot
    }

    private mutating func rebuild(_ size: Int) {
        slots = Array(repeating: -1, count: size)
        for index in keys.indices { place(index) }
    }

    private mutating func place(_ index: Int) {
        var slot = Int(truncatingIfNeeded: hashes[index]) & (slots.count - 1)
        while slots[slot] >= 0 { slot = (slot + 1) & (slots.count - 1) }
        slots[slot] = Int32(index)
    }
}

extension RawSpan {
    /// Returns whether the span contains exactly the bytes of `other`.
    package func isEqual(to other: [UInt8]) -> Bool {
        guard byteCount == other.count else { return false }
        return withUnsafeBytes { mine in
            other.withUnsafeBytes { theirs in
                theirs.baseAddress.map { ByteArena.isEqual(mine, $0, mine.count) } ?? true
            }
        }
    }

    package func starts(with prefix: RawSpan) -> Bool {
        guard byteCount >= prefix.byteCount else { return false }
        return prefix.withUnsafeBytes { prefix in
            withUnsafeBytes { mine in mine.baseAddress.map { ByteArena.isEqual(prefix, $0, prefix.count) } ?? true }
        }
    }

    /// Compares the bytes lexicographically.
    package func precedes(_ other: RawSpan) -> Bool {
        withUnsafeBytes { mine in other.withUnsafeBytes { mine.lexicographicallyPrecedes($0) } }
    }
}
