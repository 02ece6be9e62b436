/// For each frame in a `FrameRing`, oldest first: its end position and its mark, an opaque tag from the sender such as
/// a log position.
///
/// Each frame takes 16 bytes. Released entries are removed in batches, which makes releasing take amortized constant
/// time.
struct FrameEnds {
    private struct Entry {
        let end: UInt64
        let mark: UInt64
    }

    private var entries: [Entry] = []
    private var first = 0
    /// The most recently discarded frame. It is kept so that its tag (`mark`) can still be reported for a subscriber
    /// that has been sent nothing since.
    private var released = Entry(end: 0, mark: 0)

    var count: Int { entries.count - first }

    @inline(__always)
    mutating func append(end: UInt64, mark: UInt64) { entries.append(Entry(end: end, mark: mark)) }

    /// Discards the frames that end at or before `position`.
    @inline(__always)
    mutating func release(upTo position: UInt64) {
        guard first < entries.count, entries[first].end <= position else { return }
        if entries[entries.count - 1].end <= position {
            released = entries[entries.count - 1]
            entries.removeAll(keepingCapacity: true)
            first = 0
            return
        }
        while entries[first].end <= position { first += 1 }
        released = entries[first - 1]
        if first >= 64, first > entries.count / 2 {
            entries.removeFirst(first)
            first = 0
        }
    }

    /// Frees the storage if no frames are held.
    mutating func shrink() {
        if count == 0 {
            entries = []
            first = 0
        }
    }

    /// Rounds `position` up to the next frame boundary.
    func end(around position: UInt64) -> UInt64 {
        let at = index(endingFrom: position)
        // A position that is not inside a stored frame is already a boundary.
        return at < entries.count && released.end < position ? entries[at].end : position
    }

    /// Returns the sender's tag for the frame that ends at `boundary`, or nil if no frame ends there.
    func mark(endingAt boundary: UInt64) -> UInt64? {
        if boundary == released.end { return boundary == 0 ? nil : released.mark }
        let at = index(endingFrom: boundary)
        return at < entries.count && entries[at].end == boundary ? entries[at].mark : nil
    }

    /// Returns the index of the first frame that ends at or after `position`.
    private func index(endingFrom position: UInt64) -> Int {
        var (low, high) = (first, entries.count)
        while low < high {
            let middle = (low + high) / 2
            if entries[middle].end < position { low = middle + 1 } else { high = middle }
        }
        return low
    }
}
