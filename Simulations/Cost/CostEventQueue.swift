/// An event of the cost simulation. It holds only indices of peers, link ends and pooled buffers, so that it needs no
/// reference counting.
enum CostEvent {
    /// A peer's timer fires. Ignored if the peer has since requested a different time.
    case wake(peer: Int32, life: Int32)
    /// A datagram arrives at machine `to`.
    case datagram(from: Int32, to: Int32, bytes: Int32)
    /// The SYN from the dialling `end` arrives at the other machine.
    case connectionAttempt(end: Int32)
    /// One end completes the handshake.
    case opened(end: Int32)
    /// A connection attempt fails.
    case refused(end: Int32)
    /// A frame written at `end` arrives at the other machine.
    case arrival(end: Int32, bytes: Int32)
    /// The send buffer at `end` has drained.
    case drained(end: Int32)
    /// TCP_USER_TIMEOUT expires at `end`.
    case timeoutLimit(end: Int32, token: Int32)
    /// The kernel at `end` retransmits after the partition has changed.
    case retransmit(end: Int32)
    /// The end learns that the other end closed.
    case closed(end: Int32)
    /// The process at `end` is notified that its own close has completed.
    case buried(end: Int32)
}

/// A binary heap of events, ordered by time and then by insertion. It allocates only when it grows.
struct CostEventQueue {
    private struct Entry {
        let time: UInt64
        let order: UInt64
        let due: CostEvent

        @inline(__always)
        func comes(before other: Entry) -> Bool { time != other.time ? time < other.time : order < other.order }
    }

    private var heap: ContiguousArray<Entry> = []
    private var inserted: UInt64 = 0

    var nextTime: UInt64? { heap.first?.time }

    mutating func add(_ due: CostEvent, at time: UInt64) {
        let entry = Entry(time: time, order: inserted, due: due)
        inserted += 1
        heap.append(entry)
        var child = heap.count - 1
        while child > 0 {
            let parent = (child - 1) / 2
            guard entry.comes(before: heap[parent]) else { break }
            heap[child] = heap[parent]
            child = parent
        }
        heap[child] = entry
    }

    /// Removes and returns the earliest event. The queue must not be empty.
    mutating func removeFirst() -> (time: UInt64, due: CostEvent) {
        let first = heap[0]
        let last = heap.removeLast()
        let count = heap.count
        guard count > 0 else { return (first.time, first.due) }
        var parent = 0
        while true {
            var child = 2 * parent + 1
            guard child < count else { break }
            if child + 1 < count, heap[child + 1].comes(before: heap[child]) { child += 1 }
            guard heap[child].comes(before: last) else { break }
            heap[parent] = heap[child]
            parent = child
        }
        heap[parent] = last
        return (first.time, first.due)
    }
}

/// Reusable buffers for the payloads in transit, addressed by index.
struct BytePool {
    /// Buffers with a larger capacity are freed instead of reused.
    private static let kept = 4_096
    private var buffers: ContiguousArray<[UInt8]> = []
    private var free: [Int32] = []

    /// The number of buffers in use.
    var used: Int { buffers.count - free.count }

    /// Copies `bytes[range]` into a buffer and returns its index.
    mutating func put(_ bytes: borrowing [UInt8], _ range: Range<Int>) -> Int32 {
        if let place = free.popLast() {
            buffers[Int(place)].append(contentsOf: bytes[range])
            return place
        }
        buffers.append(Array(bytes[range]))
        return Int32(buffers.count - 1)
    }

    func count(_ place: Int32) -> Int { buffers[Int(place)].count }

    /// Moves a buffer out of the pool. Return it with `release`.
    mutating func take(_ place: Int32) -> [UInt8] {
        var bytes: [UInt8] = []
        swap(&bytes, &buffers[Int(place)])
        return bytes
    }

    /// Returns a buffer from `take` to the pool for reuse.
    mutating func release(_ place: Int32, _ bytes: consuming [UInt8]) {
        var bytes = bytes
        if bytes.capacity > Self.kept { bytes = [] } else { bytes.removeAll(keepingCapacity: true) }
        swap(&bytes, &buffers[Int(place)])
        free.append(place)
    }

    mutating func drop(_ place: Int32) { release(place, take(place)) }
}
