/// A set of logs, stored as a bit set of their indices in `ReplicatedLog.logs`.
struct SlotSet: Sendable {
    private var words: [UInt64] = []

    var isEmpty: Bool { words.allSatisfy { $0 == 0 } }

    func contains(_ slot: Int) -> Bool { slot >> 6 < words.count && words[slot >> 6] >> UInt64(slot & 63) & 1 == 1 }

    /// Adds a log's index, and returns whether it was not in the set before.
    @discardableResult mutating func insert(_ slot: Int) -> Bool {
        guard !contains(slot) else { return false }
        while words.count <= slot >> 6 { words.append(0) }
        words[slot >> 6] |= 1 << UInt64(slot & 63)
        return true
    }

    mutating func remove(_ slot: Int) {
        if contains(slot) { words[slot >> 6] &= ~(1 << UInt64(slot & 63)) }
    }
}
