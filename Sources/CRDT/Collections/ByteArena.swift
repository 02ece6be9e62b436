/// An arena that stores names and values back to back in 64 KiB chunks, avoiding a heap allocation for each.
///
/// Each block holds an immutable name and a replaceable value. If a new value does not fit, the caller inserts a new
/// block and the old one becomes garbage. Once a third of all bytes are garbage, `compact` moves the live blocks out of
/// the chunks with the most garbage. This copies at most two bytes per byte written, and handles at most four chunks
/// per call.
///
/// | field | bytes | meaning |
/// |---|---|---|
/// | owner | 4 | passed to the callback of `compact`; all ones if the block is garbage |
/// | capacity | 4 | bytes of the whole block, a multiple of 8 |
/// | value's length | 4 | all ones for no value |
/// | name's length | 4 | |
/// | name, value | | |
struct ByteArena: Sendable {
    /// The address of a block: its chunk number times 8,192, plus its offset in units of 8 bytes. This covers 32 GiB.
    typealias Place = UInt32

    private struct Chunk: Sendable {
        var bytes: ContiguousArray<UInt8> = []
        /// The bytes occupied by blocks, including garbage.
        var used = 0
        var garbage = 0
    }

    private static let chunkBytes = 1 << 16
    private static let unitsPerChunk: UInt32 = 1 << 13
    /// Blocks above this size get a dedicated chunk.
    private static let largestShared = chunkBytes / 4
    private static let headerBytes = 16
    private static let noOwner = UInt32.max
    private static let noValue = UInt32.max

    private var chunks: ContiguousArray<Chunk> = [Chunk(bytes: ContiguousArray(repeating: 0, count: Self.chunkBytes))]
    /// The index of the chunk that receives new blocks.
    private var filling = 0
    private var freeChunks: ContiguousArray<Int> = []
    private var usedBytes = 0
    private var garbageBytes = 0
    /// Whether the caller should run `compact`. Recomputed each time a chunk fills up.
    private(set) var isCompactionDue = false

    private(set) var byteCount = Self.chunkBytes

    // MARK: - Reading

    @inline(__always) func isNamed(_ place: Place, _ name: RawSpan) -> Bool {
        block(place) { block in
            let count = Int(Self.word(block, 12))
            guard count == name.byteCount else { return false }
            return name.withUnsafeBytes { Self.isEqual($0, block + Self.headerBytes, count) }
        }
    }

    func name<R>(_ place: Place, _ body: (RawSpan) -> R) -> R {
        block(place) { block in
            body(UnsafeRawBufferPointer(start: block + Self.headerBytes, count: Int(Self.word(block, 12))).bytes)
        }
    }

    /// Calls `body` with the block's value, or with an empty span if it has no value.
    func value<R>(_ place: Place, _ body: (RawSpan) -> R) -> R {
        block(place) { block in
            let start = block + Self.headerBytes + Int(Self.word(block, 12))
            let count = Self.word(block, 8)
            return body(UnsafeRawBufferPointer(start: start, count: count == Self.noValue ? 0 : Int(count)).bytes)
        }
    }

    @inline(__always) private func block<R>(_ place: Place, _ body: (UnsafeRawPointer) -> R) -> R {
        chunks[Int(place / Self.unitsPerChunk)].bytes.withUnsafeBytes {
            body($0.baseAddress.unsafelyUnwrapped + Int(place % Self.unitsPerChunk) * 8)
        }
    }

    @inline(__always) private static func word(_ block: UnsafeRawPointer, _ offset: Int) -> UInt32 {
        block.load(fromByteOffset: offset, as: UInt32.self)
    }

    /// Compares the first `count` bytes of `a` and `b`, eight at a time.
    @inline(__always)
    static func isEqual(_ a: UnsafeRawBufferPointer, _ b: UnsafeRawPointer, _ count: Int) -> Bool {
        guard let a = a.baseAddress else { return true }
        var at = 0
        while at <= count - 8 {
            guard
                a.loadUnaligned(fromByteOffset: at, as: UInt64.self)
                    == b.loadUnaligned(fromByteOffset: at, as: UInt64.self)
            else { return false }
            at += 8
        }
        while at < count {
            guard a.load(fromByteOffset: at, as: UInt8.self) == b.load(fromByteOffset: at, as: UInt8.self) else {
                return false
            }
            at += 1
        }
        return true
    }

    // MARK: - Writing

    /// Stores a new block and returns its address. `compact` passes `owner` back when it moves the block.
    mutating func insert(owner: UInt32, name: RawSpan, value: RawSpan?) -> Place {
        let place = reserve(Self.capacity(name.byteCount + (value?.byteCount ?? 0)))
        edit(place) { block in
            block.storeBytes(of: owner, as: UInt32.self)
            block.storeBytes(of: UInt32(name.byteCount), toByteOffset: 12, as: UInt32.self)
            name.withUnsafeBytes { Self.copy($0, to: block + Self.headerBytes) }
            Self.put(value, block)
        }
        return place
    }

    /// Replaces a block's value in place. Returns false if it does not fit, or would leave most of the block unused.
    @inline(__always) mutating func replaceValue(_ place: Place, _ value: RawSpan?) -> Bool {
        edit(place) { block in
            let capacity = Int(Self.word(block, 4))
            let needed = Self.capacity(Int(Self.word(block, 12)) + (value?.byteCount ?? 0))
            guard needed <= capacity, capacity <= needed * 2 + 64 else { return false }
            Self.put(value, block)
            return true
        }
    }

    mutating func remove(_ place: Place) {
        let number = Int(place / Self.unitsPerChunk)
        let capacity = edit(place) { block in
            block.storeBytes(of: Self.noOwner, as: UInt32.self)
            return Int(Self.word(block, 4))
        }
        chunks[number].garbage += capacity
        garbageBytes += capacity
        if number != filling, chunks[number].garbage == chunks[number].used { drop(number) }
    }

    @inline(__always) private mutating func edit<R>(_ place: Place, _ body: (UnsafeMutableRawPointer) -> R) -> R {
        chunks[Int(place / Self.unitsPerChunk)].bytes.withUnsafeMutableBytes {
            body($0.baseAddress.unsafelyUnwrapped + Int(place % Self.unitsPerChunk) * 8)
        }
    }

    @inline(__always) private static func put(_ value: RawSpan?, _ block: UnsafeMutableRawPointer) {
        guard let value else {
            block.storeBytes(of: noValue, toByteOffset: 8, as: UInt32.self)
            return
        }
        block.storeBytes(of: UInt32(value.byteCount), toByteOffset: 8, as: UInt32.self)
        let nameBytes = Int(word(UnsafeRawPointer(block), 12))
        value.withUnsafeBytes { copy($0, to: block + headerBytes + nameBytes) }
    }

    @inline(__always)
    private static func copy(_ bytes: UnsafeRawBufferPointer, to target: UnsafeMutableRawPointer) {
        guard let from = bytes.baseAddress else { return }
        target.copyMemory(from: from, byteCount: bytes.count)
    }

    /// Returns the size of a block whose name and value total `content` bytes: with its header, rounded up to a
    /// multiple of 8.
    @inline(__always) private static func capacity(_ content: Int) -> Int { (content + headerBytes + 7) & ~7 }

    /// Allocates a block and fills in the capacity field of its header.
    private mutating func reserve(_ capacity: Int) -> Place {
        let number: Int
        if capacity > Self.largestShared {
            number = makeChunk(capacity)
        } else {
            if chunks[filling].used + capacity > Self.chunkBytes {
                let full = filling
                filling = makeChunk(Self.chunkBytes)
                if chunks[full].garbage == chunks[full].used { drop(full) }
                isCompactionDue = isFragmented
            }
            number = filling
        }
        let offset = chunks[number].used
        chunks[number].used += capacity
        usedBytes += capacity
        let place = UInt32(number) * Self.unitsPerChunk + UInt32(offset / 8)
        edit(place) { $0.storeBytes(of: UInt32(capacity), toByteOffset: 4, as: UInt32.self) }
        return place
    }

    private mutating func makeChunk(_ bytes: Int) -> Int {
        byteCount += bytes
        let chunk = Chunk(bytes: ContiguousArray(repeating: 0, count: bytes))
        if let free = freeChunks.popLast() {
            chunks[free] = chunk
            return free
        }
        precondition(chunks.count < Int(UInt32.max / Self.unitsPerChunk), "documents take at most 32 GiB")
        chunks.append(chunk)
        return chunks.count - 1
    }

    private mutating func drop(_ number: Int) {
        usedBytes -= chunks[number].used
        garbageBytes -= chunks[number].garbage
        byteCount -= chunks[number].bytes.count
        chunks[number] = Chunk()
        freeChunks.append(number)
    }

    // MARK: - Compaction

    private var isFragmented: Bool { usedBytes > 4 * Self.chunkBytes && garbageBytes * 3 > usedBytes }

    /// Evacuates the chunks with the most garbage, calling `moved` with the new address of each live block.
    mutating func compact(_ moved: (_ owner: UInt32, _ place: Place) -> Void) {
        isCompactionDue = false
        // Free up to four chunks. While the arena is fragmented, more than a third of its bytes are garbage, so the
        // three worst chunks hold about one chunk's worth. That makes up for the chunk whose allocation triggered this
        // call.
        for _ in 0..<4 where isFragmented {
            let fullest = chunks.indices.max { weight($0) < weight($1) }
            guard let fullest, weight(fullest) > 0 else { return }
            empty(fullest, moved)
        }
    }

    /// Returns the bytes of garbage that compacting a chunk would reclaim, or 0 for the chunk that is still being
    /// filled. The chunk of a single large block never holds garbage, because it is freed with that block.
    private func weight(_ number: Int) -> Int { number == filling ? 0 : chunks[number].garbage }

    private mutating func empty(_ number: Int, _ moved: (UInt32, Place) -> Void) {
        let old = chunks[number].bytes
        let used = chunks[number].used
        old.withUnsafeBytes { bytes in
            var offset = 0
            while offset < used {
                let block = UnsafeRawBufferPointer(rebasing: bytes[offset...])
                let owner = block.load(as: UInt32.self)
                let capacity = Int(block.load(fromByteOffset: 4, as: UInt32.self))
                if owner != Self.noOwner {
                    let place = reserve(capacity)
                    edit(place) { $0.copyMemory(from: block.baseAddress.unsafelyUnwrapped, byteCount: capacity) }
                    moved(owner, place)
                }
                offset += capacity
            }
        }
        garbageBytes += used - chunks[number].garbage
        chunks[number].garbage = used
        drop(number)
    }
}
