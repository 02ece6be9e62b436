/// A dictionary with a limit on the number and the total cost of its entries.
///
/// An insertion evicts only as many entries as it needs, and never the new one, even if that exceeds the limit on cost
/// by itself. The victims are pseudo-random. Unlike least-recently-used eviction, this needs no write for a lookup, and
/// a loop over slightly more keys than fit still finds most of them. The choice depends only on the sequence of
/// operations, so a simulation is repeatable.
@usableFromInline package struct Cache<Key: Hashable, Value> {
    @usableFromInline var positions: [Key: Int] = [:]
    @usableFromInline var entries: [(key: Key, value: Value, cost: Int)] = []
    private var evictions: UInt64 = 0
    @usableFromInline let maximumCount: Int
    @usableFromInline let maximumCost: Int
    /// The sum of the costs of all entries, in the caller's unit.
    @inlinable package var cost: Int { totalCost }
    @usableFromInline var totalCost = 0

    package init(maximumCount: Int, maximumCost: Int = .max) {
        (self.maximumCount, self.maximumCost) = (maximumCount, maximumCost)
    }

    @inlinable package var count: Int { entries.count }
    @inlinable package var isEmpty: Bool { entries.isEmpty }

    /// A value that is set in this way has no cost.
    @inlinable package subscript(key: Key) -> Value? {
        get { positions[key].map { entries[$0].value } }
        set { if let newValue { insert(newValue, for: key, cost: 0) } else { remove(key) } }
    }

    @inlinable package mutating func insert(_ value: Value, for key: Key, cost added: Int) {
        remove(key)
        while !isEmpty, count >= maximumCount || added > maximumCost - cost { remove(entries[nextVictim()].key) }
        positions[key] = count
        entries.append((key, value, added))
        totalCost += added
    }

    @usableFromInline mutating func nextVictim() -> Int {
        evictions += 1
        return Int(XXH64.avalanche(evictions) % UInt64(count))
    }

    /// Changes a value in place, and leaves its cost as it is. Returns nil if the key is not cached.
    @inlinable package mutating func update<Result>(_ key: Key, _ change: (inout Value) -> Result) -> Result? {
        guard let at = positions[key] else { return nil }
        return change(&entries[at].value)
    }

    @discardableResult
    @inlinable package mutating func remove(_ key: Key) -> Value? {
        guard let at = positions.removeValue(forKey: key) else { return nil }
        entries.swapAt(at, count - 1)
        let removed = entries.removeLast()
        if at < count { positions[entries[at].key] = at }
        totalCost -= removed.cost
        return removed.value
    }

    @inlinable package mutating func removeAll(where isInvalid: (Value) -> Bool) {
        for entry in entries where isInvalid(entry.value) { remove(entry.key) }
    }

    @inlinable package mutating func removeAll() { (positions, entries, totalCost) = ([:], [], 0) }
}

extension Cache: Sendable where Key: Sendable, Value: Sendable {}
