import CRDT
import Gossip

/// Log positions in stamp order. Stamps increase within a log, so each log has an append-only queue, and reading merges
/// the queues.
struct StampOrder: Sendable {
    /// A position and the stamp it sorts by.
    struct Key: Comparable, Sendable {
        let stamp: HybridTimestamp
        let position: Int

        static func < (a: Self, b: Self) -> Bool { a.stamp < b.stamp }
    }

    /// For each replicated log, indexed by its local number (slot): the positions of its events, and the hybrid
    /// timestamp of the last one.
    private var logs: ContiguousArray<(queue: ChunkedQueue<Int>, time: UInt64)> = []
    /// Earlier queues of logs whose stamps went backwards, which can happen if two processes wrote under one id.
    /// Starting a new queue keeps every queue sorted.
    private var ended: [ChunkedQueue<Int>] = []

    /// Appends a position to the queue of its log. `slot` is the log's local number, and `time` is the entry's hybrid
    /// timestamp.
    mutating func append(_ position: Int, slot: Int, time: UInt64) {
        while logs.count <= slot { logs.append((ChunkedQueue(), 0)) }
        if time < exchange(&logs[slot].time, with: time) {
            ended.append(exchange(&logs[slot].queue, with: ChunkedQueue()))
        }
        logs[slot].queue.append(position)
    }

    /// Forgets the positions below `floor`.
    mutating func drop(before floor: Int) {
        func trim(_ queue: inout ChunkedQueue<Int>) { queue.drop(before: queue.firstIndex { $0 >= floor }) }
        for slot in logs.indices { trim(&logs[slot].queue) }
        for at in ended.indices { trim(&ended[at]) }
        ended.removeAll { $0.count == 0 }
    }

    /// Calls `body` with the positions stamped before `limit` (nil: all), the newest first, until it returns false.
    func descending(before limit: HybridTimestamp?, stamp: (Int) -> HybridTimestamp, _ body: (Int) -> Bool) {
        let queues = logs.map(\.queue) + ended
        // The newest unvisited position of each queue, by ascending stamp.
        var heads: [(stamp: HybridTimestamp, queue: Int, index: Int)] = []
        for queue in queues.indices {
            let end = limit.map { limit in queues[queue].firstIndex { stamp($0) >= limit } } ?? queues[queue].end
            if end > queues[queue].start { heads.append((stamp(queues[queue][end - 1]), queue, end - 1)) }
        }
        heads.sort { $0.stamp < $1.stamp }
        while let (_, queue, index) = heads.popLast(), body(queues[queue][index]) {
            guard index > queues[queue].start else { continue }
            let next = stamp(queues[queue][index - 1])
            heads.insert((next, queue, index - 1), at: (heads.lastIndex { $0.stamp < next } ?? -1) + 1)
        }
    }
}

extension ChunkedQueue<Int> {
    /// The first index whose position satisfies `isPast`, which must also hold for all later ones.
    fileprivate func firstIndex(_ isPast: (Int) -> Bool) -> Int { (start..<end).partitionPoint { isPast(self[$0]) } }
}
