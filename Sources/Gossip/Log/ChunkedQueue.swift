/// A queue whose elements keep their numbers: it appends at the end and drops at the front without moving the rest.
///
/// Elements lie in chunks of 4,096, so growing copies no old elements, and dropping returns memory. The functions are
/// inlinable because each event reads and appends records several times.
@usableFromInline package struct ChunkedQueue<Element: BitwiseCopyable & Sendable>: Sendable {
    @inlinable static var shift: Int { 12 }
    @inlinable static var mask: Int { 1 << shift - 1 }
    /// The full chunks, and the one that is being filled. That one stands apart because most reads and all appends go there.
    @usableFromInline var chunks: ContiguousArray<ContiguousArray<Element>> = []
    @usableFromInline var tail: ContiguousArray<Element> = []
    /// The number of the first chunk's first element.
    @usableFromInline var base: Int
    @usableFromInline var first: Int
    @usableFromInline var next: Int

    /// An empty queue whose first element will have the number `start`.
    @inlinable package init(start: Int = 0) {
        base = start
        first = start
        next = start
    }

    /// The number of the oldest element.
    @inlinable package var start: Int { first }
    /// One past the number of the newest element.
    @inlinable package var end: Int { next }
    /// The number of elements.
    @inlinable package var count: Int { next - first }

    /// The element with this number, which must be from `start` on and below `end`.
    @inlinable package subscript(index: Int) -> Element {
        get {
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

    /// Adds an element and returns its number.
    @discardableResult @inlinable package mutating func append(_ element: Element) -> Int {
        tail.append(element)
        if tail.count > Self.mask { beginChunk() }
        next &+= 1
        return next &- 1
    }

    /// Only the first chunk grows as needed: every log has a queue, and most logs are short.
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
