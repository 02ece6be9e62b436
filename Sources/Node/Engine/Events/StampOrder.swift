import CRDT
import Gossip

/// Positions in stamp order. The stamps of one log rise, so each log has a queue that is only appended to, and reading merges
/// the queues.
package struct StampOrder: Sendable {
    /// A position and the stamp it sorts by.
    package struct Key: Comparable, Sendable {
        package let stamp: HybridTimestamp
        package let position: Int

        package static func < (a: Self, b: Self) -> Bool { a.stamp < b.stamp }
    }

    /// By the slot of the log.
    private var queues: ContiguousArray<ChunkedQueue<Int>> = []

    /// Adds the next position of the log in a slot.
    mutating func append(_ position: Int, slot: Int) {
        while queues.count <= slot { queues.append(ChunkedQueue()) }
        queues[slot].append(position)
    }

    /// Forgets the positions below `floor`.
    mutating func drop(before floor: Int) {
        for slot in queues.indices { queues[slot].drop(before: firstIndex(in: slot) { $0 >= floor }) }
    }

    /// Calls `body` with the positions stamped before `limit` (nil: all), the newest first, until it returns false.
    func descending(before limit: HybridTimestamp?, stamp: (Int) -> HybridTimestamp, _ body: (Int) -> Bool) {
        // The newest unvisited position of each queue, by rising stamp.
        var heads: [(stamp: HybridTimestamp, slot: Int, index: Int)] = []
        for slot in queues.indices {
            let end = limit.map { limit in firstIndex(in: slot) { stamp($0) >= limit } } ?? queues[slot].end
            if end > queues[slot].start { heads.append((stamp(queues[slot][end - 1]), slot, end - 1)) }
        }
        heads.sort { $0.stamp < $1.stamp }
        while let (_, slot, index) = heads.popLast(), body(queues[slot][index]) {
            guard index > queues[slot].start else { continue }
            let next = stamp(queues[slot][index - 1])
            heads.insert((next, slot, index - 1), at: (heads.lastIndex { $0.stamp < next } ?? -1) + 1)
        }
    }

    /// The first index of a queue whose position `isPast`, if all that follow it are.
    private func firstIndex(in slot: Int, _ isPast: (Int) -> Bool) -> Int {
        (queues[slot].start..<queues[slot].end).partitionPoint { isPast(queues[slot][$0]) }
    }
}
