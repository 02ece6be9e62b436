import Glibc

/// A growable FIFO byte buffer for unsent output and incomplete input. It frees its memory whenever it becomes empty,
/// so idle connections hold no buffers.
///
/// Memory safety: the value is noncopyable and the sole owner of `base`, and `0 <= start <= end <= capacity` always
/// holds.
struct ByteBuffer: ~Copyable {
    private var base: UnsafeMutableRawPointer?
    private var capacity = 0
    private var start = 0
    private var end = 0

    init() {}

    deinit { free(base) }

    var count: Int { end - start }
    var isEmpty: Bool { end == start }
    /// The allocated capacity.
    var reserved: Int { capacity }

    /// The buffered bytes. The pointer is valid until the next mutation.
    var readable: UnsafeMutableRawBufferPointer {
        UnsafeMutableRawBufferPointer(start: base.map { $0 + start }, count: count)
    }

    @inline(__always) mutating func reserve(_ extra: Int) { if capacity &- end < extra { grow(by: extra) } }

    /// Like `reserve`, for a buffer that is not expected to grow any further.
    mutating func reserve(exactly extra: Int) { if capacity - end < extra { grow(by: extra, isFinal: true) } }

    private mutating func grow(by extra: Int, isFinal: Bool = false) {
        // Moving the bytes to the front is enough only if that frees as much as it copies, which bounds the copying.
        let hasRoom = start >= count && capacity - count >= extra
        if start > 0 { memmove(base!, base! + start, count) }
        (start, end) = (0, count)
        guard !hasRoom else { return }
        // Allocate the exact size at first, because most buffers are filled only once. Add 50 % when a buffer grows
        // again. `realloc` can often do that in place.
        let wanted = max(256, count + extra + (capacity == 0 || isFinal ? 0 : (count + extra) / 2))
        guard let grown = realloc(base, wanted) else { fatalError("out of memory: \(wanted) bytes for a buffer") }
        (base, capacity) = (grown, wanted)
        // Filling megabytes at once stalls the event loop, mostly in page faults. Huge pages need far fewer.
        if extra >= 4 << 20 {
            let offset = Int(bitPattern: grown) % Int(getpagesize())
            _ = madvise(grown - offset, wanted + offset, MADV_HUGEPAGE)
        }
    }

    @inline(__always) mutating func append(_ bytes: UnsafeRawBufferPointer) {
        guard let source = bytes.baseAddress, bytes.count > 0 else { return }
        reserve(bytes.count)
        memcpy(base! + end, source, bytes.count)
        end += bytes.count
    }

    @inline(__always) mutating func append(_ bytes: borrowing RawSpan) { bytes.withUnsafeBytes { append($0) } }

    @inline(__always) mutating func append(_ text: StaticString) {
        append(UnsafeRawBufferPointer(start: text.utf8Start, count: text.utf8CodeUnitCount))
    }

    @inline(__always) mutating func append(_ header: FrameHeader, _ payload: borrowing RawSpan) {
        reserve(FrameHeader.maximumBytes + payload.byteCount)
        let space = base! + end
        payload.withUnsafeBytes { header.write(before: $0, to: space) }
        end += header.count + payload.byteCount
    }

    mutating func append(_ byte: UInt8) {
        reserve(1)
        base!.storeBytes(of: byte, toByteOffset: end, as: UInt8.self)
        end += 1
    }

    /// Appends a non-negative number as decimal digits.
    mutating func append(decimal number: Int) {
        reserve(20)
        var (rest, digits, limit) = (UInt(number), 1, UInt(10))
        while rest >= limit { (digits, limit) = (digits &+ 1, limit &* 10) }
        let buffer = base! + end
        end += digits
        while digits > 0 {
            digits &-= 1
            buffer.storeBytes(of: UInt8(truncatingIfNeeded: 48 &+ rest % 10), toByteOffset: digits, as: UInt8.self)
            rest /= 10
        }
    }

    /// Removes the first `count` bytes.
    mutating func consume(_ count: Int) {
        precondition(count <= self.count, "cannot consume more bytes than are buffered")
        start += count
        if start == end { clear() }
    }

    /// Removes `range`, which is relative to the first buffered byte, and closes the gap.
    mutating func remove(_ range: Range<Int>) {
        precondition(range.upperBound <= count, "the range to remove is out of bounds")
        guard let base, !range.isEmpty else { return }
        memmove(base + start + range.lowerBound, base + start + range.upperBound, count - range.upperBound)
        end -= range.count
        if start == end { clear() }
    }

    mutating func clear() {
        free(base)
        base = nil
        capacity = 0
        start = 0
        end = 0
    }
}
