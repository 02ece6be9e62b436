/// A queue with stable indices: an element keeps its index when older elements are dropped.
///
/// Elements are stored in chunks of 4,096, so growing never copies full chunks, and dropping frees memory. The methods
/// are inlinable because every event reads and appends records several times.
@usableFromInline package struct ChunkedQueue<Element: BitwiseCopyable & Sendable>: Sendable {
    @inlinable static var shift: Int { 12 }
    @inlinable static var mask: Int { 1 << shift - 1 }
    /// The full chunks. The last, partial chunk is stored separately in `tail`, because most reads and all appends use
    /// it.
    @usableFromInline var chunks: ContiguousArray<ContiguousArray<Element>> = []
    @usableFromInline var tail: ContiguousArray<Element> = []
    /// The index of the first chunk's first element.
    @usableFromInline var base: Int
    @usableFromInline var first: Int
    @usableFromInline var next: Int

    /// Creates an empty queue whose first element will have the index `start`.
    @inlinable package init(start: Int = 0) {
        base = start
        first = start
        next = start
    }

    /// The index of the oldest element.
    @inlinable package var start: Int { first }
    /// One past the index of the newest element.
    @inlinable package var end: Int { next }
    @inlinable package var count: Int { next - first }

    /// Accesses an element. The index must be in `start..<end`.
    @inlinable package subscript(index: Int) -> Element {
        @inline(__always) get {
            precondition(index >= first && index < next, "no such element in the queue")
            let (chunk, at) = ((index &- base) >> Self.shift, (index &- base) & Self.mask)
            return chunk == chunks.count ? tail[at] : chunks[chunk][at]
        }
        _modify {
            precondition(index >= first && index < next, "no such element in the queue")
            let (chunk, at) = ((index &- base) >> Self.shift, (index &- base) & Self.mask)
            if chunk == chunks.count { yield &tail[at] } else { yield &chunks[chunk][at] }
        }
    }

    /// Appends an element and returns its index.
    @discardableResult @inlinable @inline(__always) package mutating func append(_ element: Element) -> Int {
        tail.append(element)
        if tail.count > Self.mask { beginChunk() }
        next &+= 1
        return next &- 1
    }

    /// Starts a new chunk at full capacity. Only the first chunk grows incrementally, because every log has a queue and
    /// most logs are short.
    @usableFromInline mutating func beginChunk() {
        chunks.append(tail)
        tail = []
        tail.reserveCapacity(1 << Self.shift)
    }

    /// Drops all elements before `index`.
    @inlinable package mutating func drop(before index: Int) {
        first = min(max(first, index), next)
        let whole = (first - base) >> Self.shift
        guard whole > 0 else { return }
        chunks.removeFirst(whole)
        base += whole << Self.shift
    }
}
