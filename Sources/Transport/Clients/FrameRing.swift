import Glibc

/// The frames of one channel, made once for all members: a ring of bytes, in which each member has a position.
///
/// Positions count bytes since the channel began and never wrap. The ring holds `tail ..< head`. The pointer is safe:
/// only this object has the memory, positions are checked against `tail` and `head`, and an address is the position
/// modulo the capacity, a power of two.
struct FrameRing: ~Copyable {
    private var base: UnsafeMutableRawPointer
    private(set) var capacity: Int
    private let smallest: Int
    /// How messages are framed.
    let framing: Framing
    private var ends = FrameEnds()
    /// The end of the newest frame.
    private(set) var head: UInt64 = 0
    /// The position of the oldest byte in the ring.
    private(set) var tail: UInt64 = 0

    /// Takes `smallest` bytes of memory (a power of two) until more are needed.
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

    /// Bytes held.
    var held: Int { Int(head - tail) }

    /// How many frames are in the ring, wholly or partly.
    var heldFrames: Int { ends.count }

    /// Whether a message fits into the present memory.
    func hasCapacity(forMessage length: Int) -> Bool { held + framing.size(ofMessage: length) <= capacity }

    /// Frames a message, as text if the framing has kinds. Takes more memory if needed.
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
            // Up to the end of either ring.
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

    /// Drops the bytes that every member has got.
    @inline(__always)
    mutating func release(upTo position: UInt64) {
        precondition(position >= tail && position <= head, "a ring is released within what it holds")
        tail = position
        ends.release(upTo: position)
    }

    /// Frees memory that only slow members needed.
    mutating func shrink() {
        guard tail == head, capacity > smallest else { return }
        resize(to: smallest)
        ends.shrink()
    }

    /// The bytes from `position` to `end`, in one piece or two.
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

    /// The end of the frame that holds the byte before `position`: `position` itself if it is a boundary.
    func frameEnd(around position: UInt64) -> UInt64 { ends.end(around: position) }

    /// The mark of the frame that ends at `boundary`, which is not before `tail`; nil if none ends there.
    func mark(endingAt boundary: UInt64) -> UInt64? { ends.mark(endingAt: boundary) }
}

/// The position of one member of a channel.
struct FrameReader: Equatable {
    /// The socket has taken all bytes before this position.
    private(set) var position: UInt64
    /// The end of the frame that was sent in part, if it is above `position`. Else `position` is between two frames.
    private(set) var frameEnd: UInt64

    /// A member that gets the frames from now on.
    init(at ring: borrowing FrameRing) {
        position = ring.head
        frameEnd = ring.head
    }

    var isInsideFrame: Bool { frameEnd > position }
    /// The end of the last frame that was sent wholly or partly.
    var boundary: UInt64 { max(position, frameEnd) }

    /// Everything up to `head` was sent.
    @inline(__always)
    mutating func sentAll(to head: UInt64) { position = head }

    /// Only `count` bytes were sent.
    mutating func sent(_ count: Int, of ring: borrowing FrameRing) {
        position += UInt64(count)
        frameEnd = ring.frameEnd(around: position)
    }

    /// Skips the rest of the partly sent frame, which the caller has taken over.
    mutating func skipFrame() { position = boundary }
}
