/// An array in chunks of 2,048 elements. Growing copies no old elements, so every append costs the same.
struct ChunkedArray<Element: BitwiseCopyable & Sendable>: Sendable {
    private static var shift: Int { 11 }
    private static var mask: Int { 1 << shift - 1 }
    private var chunks: ContiguousArray<ContiguousArray<Element>> = []
    /// The number of elements.
    private(set) var count = 0

    /// Memory used, in bytes.
    var byteCount: Int { (chunks.count << Self.shift) * MemoryLayout<Element>.stride }

    subscript(index: Int) -> Element {
        @inline(__always) get { chunks[index >> Self.shift][index & Self.mask] }
        @inline(__always) _modify { yield &chunks[index >> Self.shift][index & Self.mask] }
    }

    /// Adds an element at the end.
    mutating func append(_ element: Element) {
        if count >> Self.shift == chunks.count {
            var chunk = ContiguousArray<Element>()
            chunk.reserveCapacity(1 << Self.shift)
            chunks.append(chunk)
        }
        chunks[count >> Self.shift].append(element)
        count += 1
    }

    /// Removes the last element. An empty chunk is freed when the one before it is no longer full, so a count that
    /// changes around a boundary allocates nothing.
    mutating func removeLast() {
        count -= 1
        chunks[count >> Self.shift].removeLast()
        if chunks.count > count >> Self.shift + 1 { chunks.removeLast() }
    }
}
