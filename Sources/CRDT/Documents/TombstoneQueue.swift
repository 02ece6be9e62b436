/// A min-heap of tombstones, ordered by hybrid clock time.
///
/// An entry refers to a document or field by its index (slot). Each slot has at most one entry, which is not updated
/// when the record changes. The consumer must therefore check that the slot still holds a tombstone. In return the heap
/// never outgrows the tables, and overwriting a tombstone does not have to search it.
struct TombstoneQueue: Sendable {
    struct Entry: BitwiseCopyable, Sendable {
        /// The hybrid clock time of the removal that created this entry. It is not updated if the same document or
        /// field is removed again later.
        let time: UInt64
        let slot: UInt32
        /// Whether `slot` refers to the table of documents instead of the table of registers.
        let isDocument: Bool
    }

    private var heap = ChunkedArray<Entry>()

    var first: Entry? { heap.count > 0 ? heap[0] : nil }
    var byteCount: Int { heap.byteCount }

    mutating func insert(_ entry: Entry) {
        heap.append(entry)
        var at = heap.count - 1
        while at > 0 {
            let above = (at - 1) / 2
            guard entry.time < heap[above].time else { break }
            heap[at] = heap[above]
            at = above
        }
        heap[at] = entry
    }

    mutating func removeFirst() {
        let last = heap[heap.count - 1]
        heap.removeLast()
        guard heap.count > 0 else { return }
        var at = 0
        while true {
            var below = at * 2 + 1
            guard below < heap.count else { break }
            if below + 1 < heap.count, heap[below + 1].time < heap[below].time { below += 1 }
            guard heap[below].time < last.time else { break }
            heap[at] = heap[below]
            at = below
        }
        heap[at] = last
    }
}
