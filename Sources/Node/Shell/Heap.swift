import CEpoll
import Glibc

/// Tunes how glibc's allocator gets memory from the system.
struct Heap {
    /// `MADV_POPULATE_WRITE`. Linux before 5.14 refuses it, which does no harm.
    private static let populate: Int32 = 23
    /// Mapping more at once would hold up the next turn.
    private static let bytesPerCall = 256 << 10
    /// Where the mapped pages end.
    private var end = Heap.currentEnd

    private static var currentEnd: Int { Int(bitPattern: sbrk(0)) & -Int(getpagesize()) }

    /// What a turn frees, the next one needs again: giving it back to the system each time costs up to half of the deliveries.
    static func keepFreedMemory() {
        mallopt(M_TRIM_THRESHOLD, 32 << 20)
        mallopt(M_MMAP_THRESHOLD, 4 << 20)
    }

    /// Maps some of the pages by which the heap has grown. The log is about to fill them, and one system call costs
    /// a third less than a fault for each page.
    mutating func mapNewPages() {
        let start = end
        end = min(Self.currentEnd, start + Self.bytesPerCall)
        if end > start { madvise(UnsafeMutableRawPointer(bitPattern: start), end - start, Self.populate) }
    }
}
