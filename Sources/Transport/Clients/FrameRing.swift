import Glibc

/// A ring buffer of framed messages, shared by all members of a channel.
///
/// Positions count bytes since the channel was created and never wrap. The ring holds `tail..<head`, and a position
/// maps to memory modulo the capacity, which is a power of two. The value is the sole owner of its memory, and every
/// read is checked against `tail` and `head`.
struct FrameRing: ~Copyable {
    private var base: UnsafeMutableRawPointer
    private(set) var capacity: Int
    private let smallest: Int
    let framing: Framing
    private var ends = FrameEnds()
    /// The end of the newest frame.
    private(set) var head: UInt64 = 0
    /// The position of the oldest byte in the ring.
    private(set) var tail: UInt64 = 0

    /// `smallest` is the initial capacity in bytes and must be a power of two.
    init(_ framing: Framing = .frames, smallest: Int = 64 << 10) {
        precondition(smallest.nonzeroBitCount == 1, "the size of a ring is a power of two")
        self.framing = framing
        self.smallest = smallest
        capacity = smallest
        base = Self.memory(smallest)
    }

    deinit { free(base) }

    private static func memory(_ size: Int) -> UnsafeMutableRawPointer {
        guard let memory = malloc(size) else { fatalError("out of memory: \(size) bytes for a ring of frames") }
        return memory
    }

    var held: Int { Int(head - tail) }

    /// How many frames are in the ring, wholly or partly.
    var heldFrames: Int { ends.count }

    @inline(__always) func hasCapacity(forMessage length: Int) -> Bool {
        held + framing.size(ofMessage: length) <= capacity
    }

    /// Frames and appends a message, growing the ring if necessary. WebSocket messages are framed as text.
    mutating func append(_ payload: borrowing RawSpan, mark: UInt64 = 0) {
        let length = payload.byteCount
        if !hasCapacity(forMessage: length) { grow(toHold: held + framing.size(ofMessage: length)) }
        switch framing {
        case .frames:
            FrameHeader(WebSocketFrame.Opcode.text.rawValue, length).withBytes { put($0) }
            payload.withUnsafeBytes { put($0) }
        case .chunks:
            precondition(length > 0, "an empty chunk would end the stream")
            FrameHeader(chunk: length).withBytes { put($0) }
            payload.withUnsafeBytes { put($0) }
            let lineEnd: StaticString = "\r\n"
            put(UnsafeRawBufferPointer(start: lineEnd.utf8Start, count: 2))
        case .bare: payload.withUnsafeBytes { put($0) }
        }
        ends.append(end: head, mark: mark)
    }

    @inline(__always)
    private mutating func put(_ bytes: UnsafeRawBufferPointer) {
        guard let source = bytes.baseAddress else { return }
        let at = Int(truncatingIfNeeded: head) & (capacity - 1)
        let first = min(bytes.count, capacity - at)
        memcpy(base + at, source, first)
        if first < bytes.count { memcpy(base, source + first, bytes.count - first) }
        head += UInt64(bytes.count)
    }

    private mutating func grow(toHold wanted: Int) {
        var larger = capacity
        while larger < wanted { larger *= 2 }
        resize(to: larger)
    }

    private mutating func resize(to size: Int) {
        let fresh = Self.memory(size)
        var at = tail
        while at < head {
            // Copy up to the point where either ring wraps around.
            let from = Int(truncatingIfNeeded: at) & (capacity - 1)
            let to = Int(truncatingIfNeeded: at) & (size - 1)
            let count = min(Int(head - at), capacity - from, size - to)
            memcpy(fresh + to, base + from, count)
            at += UInt64(count)
        }
        free(base)
        base = fresh
        capacity = size
    }

    /// Discards the bytes before `position`.
    @inline(__always)
    mutating func release(upTo position: UInt64) {
        precondition(position >= tail && position <= head, "the release position is outside the ring")
        tail = position
        ends.release(upTo: position)
    }

    /// The bytes allocated beyond the initial capacity.
    var growth: Int { capacity - smallest }

    /// Returns to the smallest capacity that holds the remaining frames.
    mutating func shrink() {
        var size = smallest
        while size < held { size *= 2 }
        guard size < capacity else { return }
        resize(to: size)
        ends.shrink()
    }

    /// Returns the bytes from `position` to `end`. The second piece is empty unless the range wraps around.
    @inline(__always)
    func pieces(_ position: UInt64, to end: UInt64) -> (UnsafeRawBufferPointer, UnsafeRawBufferPointer) {
        precondition(position >= tail && end <= head && position <= end, "a position is not in the ring")
        let at = Int(truncatingIfNeeded: position) & (capacity - 1)
        let count = Int(end - position)
        let first = min(count, capacity - at)
        return (
            UnsafeRawBufferPointer(start: base + at, count: first),
            UnsafeRawBufferPointer(start: base, count: count - first)
        )
    }

    /// Rounds `position` up to the next frame boundary.
    func frameEnd(around position: UInt64) -> UInt64 { ends.end(around: position) }

    /// Returns the sender's tag for the frame that ends at `boundary`, or nil if none does. `boundary` must not be
    /// before `tail`.
    func mark(endingAt boundary: UInt64) -> UInt64? { ends.mark(endingAt: boundary) }
}

/// One member's read position in a `FrameRing`.
struct FrameReader: Equatable {
    /// All bytes before this position have been written to the socket.
    private(set) var position: UInt64
    /// The end of a partly sent frame. If this is not above `position`, the reader is at a frame boundary.
    private(set) var frameEnd: UInt64

    /// Starts at the end of the ring, so that the member receives only future frames.
    init(at ring: borrowing FrameRing) {
        position = ring.head
        frameEnd = ring.head
    }

    var isInsideFrame: Bool { frameEnd > position }
    /// The end of the last frame that was sent wholly or partly.
    var boundary: UInt64 { max(position, frameEnd) }

    /// Records that everything up to `head` was sent.
    @inline(__always)
    mutating func sentAll(to head: UInt64) { position = head }

    /// Records a partial write of `count` bytes.
    mutating func sent(_ count: Int, of ring: borrowing FrameRing) {
        position += UInt64(count)
        frameEnd = ring.frameEnd(around: position)
    }

    /// Skips the rest of a partly sent frame, after the caller has copied it.
    mutating func skipFrame() { position = boundary }
}
