/// An array stored in chunks of 2,048 elements. It never copies elements to grow, which avoids the pauses of a large
/// `Array`.
struct ChunkedArray<Element: BitwiseCopyable & Sendable>: Sendable {
    private static var shift: Int { 11 }
    private static var mask: Int { 1 << shift - 1 }
    private var chunks: ContiguousArray<ContiguousArray<Element>> = []
    private(set) var count = 0

    var byteCount: Int { (chunks.count << Self.shift) * MemoryLayout<Element>.stride }

    subscript(index: Int) -> Element {
        @inline(__always) get { chunks[index >> Self.shift][index & Self.mask] }
        @inline(__always) _modify { yield &chunks[index >> Self.shift][index & Self.mask] }
    }

    mutating func append(_ element: Element) {
        if count >> Self.shift == chunks.count {
            var chunk = ContiguousArray<Element>()
            chunk.reserveCapacity(1 << Self.shift)
            chunks.append(chunk)
        }
        chunks[count >> Self.shift].append(element)
        count += 1
    }

    /// Removes the last element. One empty chunk is kept, so that alternating appends and removals at a chunk boundary
    /// do not allocate.
    mutating func removeLast() {
        count -= 1
        chunks[count >> Self.shift].removeLast()
        if chunks.count > count >> Self.shift + 1 { chunks.removeLast() }
    }
}
