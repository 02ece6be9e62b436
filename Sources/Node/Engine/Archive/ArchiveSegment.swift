import CRDT
import Gossip
import JSON

/// The summary of one file of the archive, which stays in memory.
///
/// | part | contents |
/// |---|---|
/// | length | 4 bytes: the size of the summary |
/// | summary | the fields of this type |
/// | blocks | `ArchivedEvent`s in stamp order, about 64 KiB in each block |
/// | index | buckets of 4-byte hashes of ids, addresses and traces, each with the 2-byte number of a block |
/// | topics | a `TopicTally` for each address |
/// | summary, length | a second copy, so that one damaged sector cannot lose the file |
///
/// Each summary, block, bucket and the topics form a *chunk*: a byte that is 1 if the content is encrypted
/// (`RecordSeal`), the content, and a CRC-32C that also covers the file's number and the chunk's offset in the body.
struct ArchiveSegment: Sendable {
    struct Block: Sendable {
        /// The place in the body, which starts after the first summary.
        let chunk: Range<Int>
        let times: ClosedRange<UInt64>
    }

    /// The events of one address or of one rule in a segment.
    struct TopicTally: Sendable {
        var bytes: Int
        var times: ClosedRange<UInt64>
        var wallMs: ClosedRange<UInt64>
        /// The lowest times of the events that refer to blobs; nil if none does.
        var firstReference: (time: UInt64, wallMs: UInt64)?

        mutating func add(_ other: TopicTally) {
            if let theirs = other.firstReference {
                let mine = firstReference ?? theirs
                firstReference = (min(mine.time, theirs.time), min(mine.wallMs, theirs.wallMs))
            }
            bytes += other.bytes
            times = min(times.lowerBound, other.times.lowerBound)...max(times.upperBound, other.times.upperBound)
            wallMs = min(wallMs.lowerBound, other.wallMs.lowerBound)...max(wallMs.upperBound, other.wallMs.upperBound)
        }
    }

    /// One queue group's unfinished events in a segment.
    struct Held: Sendable {
        /// The segment's entries that the group had not finished when the events were counted.
        let unsettled: EntrySet
        /// By rule.
        var bytes: [Int: Int] = [:]
    }

    typealias Topic = (kind: EventKind, address: [UInt8], tally: TopicTally)

    static let targetBytes = 8 << 20
    private static let magic: UInt64 = 0x3153_4948_4850_5948  // "HYPHHIS1"
    private static let blockBytes = 64 << 10
    private static let keysPerBucket = 512
    /// Ten bits and six probes per key give 0.8 % false positives (Bloom, 1970).
    private static let bitsPerKey = 10, probes: UInt64 = 6

    let number: UInt64
    /// The entries that this segment accounts for, and those among them that the size limit has dropped.
    var covered = EntrySet(), dropped = EntrySet()
    /// The segments that this one was rewritten from. They are removed if they still exist after a crash.
    var replaces: [UInt64] = []
    private(set) var eventCount = 0
    private(set) var shares: [SegmentShare] = []
    /// The blobs that its events refer to, in order, once for each keeper.
    private(set) var blobs: [KeptBlob] = []
    /// False for a file of 0.3.0 with blobs. Those are charged to the operator until maintenance has rewritten it.
    private(set) var namesKeepers = true
    private(set) var blocks: [Block] = []
    private var buckets: [Range<Int>] = []
    private(set) var topics = 0..<0
    private var filter: [UInt8] = []

    // The remaining fields are not stored.
    var size = 0
    var bodyOffset = 0
    var isDamaged = false
    /// Whether this process has written the file, or has verified it for a store.
    var isVerified = false
    /// The events that no group holds, by rule; nil until they were counted under the current policies and holds.
    var tallies: [Int: TopicTally]?
    /// By group.
    var held: [String: Held] = [:]
    /// Whether the segment may hold purged events, and the ids that it may hold which were erased or found to be duplicates.
    var mayHavePurged = false
    var mayHaveErased: [UUID] = []
    /// The part of `ArchiveContext.dropped` that this process left out when it wrote the file.
    var omitted = EntrySet()

    /// The hybrid times of the first and the last event; zero without events.
    var times: ClosedRange<UInt64> { (blocks.first?.times.lowerBound ?? 0)...(blocks.last?.times.upperBound ?? 0) }

    // MARK: - The index

    /// A hash under which the index lists events, and the hybrid times of those that are wanted.
    struct Lookup {
        let hash: UInt64
        var times: ClosedRange<UInt64> = 0...UInt64.max
    }

    /// Nil for a filter or a blob, which the index cannot serve.
    static func lookups(_ key: SearchKey) -> [Lookup]? {
        func hash(of address: [UInt8], _ kind: EventKind) -> UInt64 {
            XXH64.hash(address.span.bytes, seed: UInt64(kind.rawValue))
        }
        switch key {
        case .ids(let ids): return ids.map { Lookup(hash: Self.hash($0)) }
        case .address(let kind, let text): return [Lookup(hash: hash(of: text, kind))]
        case .addresses(let kind, let times): return times.map { Lookup(hash: hash(of: $0.key, kind), times: $0.value) }
        case .correlation(let text), .trace(let text): return [Lookup(hash: XXH64.hash(text.span.bytes, seed: .max))]
        case .filter, .blob: return nil
        case .any(let keys):
            let all = keys.compactMap(lookups)
            return all.count == keys.count ? all.flatMap { $0 } : nil
        }
    }

    func mayContain(_ lookup: Lookup) -> Bool { times.overlaps(lookup.times) && mayContain(lookup.hash) }

    /// The index lists all dead letters under this hash, because an erasure must find the events that they enclose.
    static let deadLetters = XXH64.avalanche(1)

    static func hash(_ id: UUID) -> UInt64 { XXH64.avalanche(id.high ^ XXH64.avalanche(id.low)) }

    /// One of the filter's bits for a hash (Kirsch and Mitzenmacher, "Less Hashing, Same Performance", 2006).
    private func bit(_ probe: UInt64, of hash: UInt64) -> Int {
        Int((hash &+ probe &* (hash >> 32 | 1)) % UInt64(filter.count * 8))
    }

    func mayContain(_ hash: UInt64) -> Bool {
        !filter.isEmpty
            && (0..<Self.probes).allSatisfy { probe in
                let bit = bit(probe, of: hash)
                return filter[bit >> 3] & (1 << UInt8(bit & 7)) != 0
            }
    }

    func bucket(of hash: UInt64) -> Range<Int> { buckets[Int(hash >> 32) % buckets.count] }

    /// The index's chunks and the topics' chunk.
    var indexChunks: [Range<Int>] { buckets + [topics] }

    /// The numbers of the blocks that a bucket lists for a hash.
    func blocks(in bucket: [UInt8], for hash: UInt64) throws(DecodeError) -> [Int] {
        var (cursor, found) = (ByteCursor(bucket.span.bytes), Set<Int>())
        while cursor.remaining > 0 {
            let (key, block) = (try cursor.u32(bucket.span.bytes), Int(try cursor.u16(bucket.span.bytes)))
            guard block < blocks.count else { throw .badValue(field: "block") }
            if key == UInt32(truncatingIfNeeded: hash) { found.insert(block) }
        }
        return found.sorted()
    }

    // MARK: - Writing

    init(number: UInt64) { self.number = number }

    /// Fills the segment with events in stamp order, and returns the bytes of its file.
    mutating func build(_ events: [ArchivedEvent], _ seal: inout RecordSeal?) -> [UInt8] {
        var (body, block, keys) = ([UInt8](), [UInt8](), [(hash: UInt64, block: UInt16)]())
        var (first, isPrivate, inBlock) = (0, false, Set<UInt64>())
        var (topics, places) = ([Topic](), [SearchKey: Int]())
        var cache = AddressCache<Int>()
        // An event's other fields and its keys in the index take about 100 bytes.
        body.reserveCapacity(events.reduce(0) { $0 + $1.json.count + 128 })
        for at in events.indices {
            let event = events[at]
            let json = event.json
            let (kind, address) = (event.view.kind, json.span.bytes.extracting(event.view.address))
            func add(_ hash: UInt64) { if inBlock.insert(hash).inserted { keys.append((hash, UInt16(blocks.count))) } }
            keys.append((Self.hash(event.view.id), UInt16(blocks.count)))
            add(XXH64.hash(address, seed: UInt64(kind.rawValue)))
            if event.view.isDeadLetter(json.span.bytes) { add(Self.deadLetters) }
            for id in [event.view.trace, event.view.correlation] where !id.isEmpty {
                add(XXH64.hash(json.span.bytes.extracting(id), seed: .max))
            }
            let references = event.blobs
            blobs += references.map { KeptBlob(digest: $0, keeper: Owner(writer: event.writer)) }
            let tally = TopicTally(bytes: 0, of: event, refersToBlobs: !references.isEmpty)
            let place = cache.value(kind, address) {
                if let known = places[.address(kind, address.array)] { return known }
                places[.address(kind, address.array)] = topics.count
                topics.append((kind, address.array, tally))
                return topics.count - 1
            }
            topics[place].tally.add(tally)
            topics[place].tally.bytes += json.count
            event.encode(withView: true, into: &block)
            isPrivate = isPrivate || kind.isPrivate
            guard block.count >= Self.blockBytes || at == events.count - 1 else { continue }
            let chunk = append(block, isPrivate: isPrivate, &seal, to: &body)
            blocks.append(Block(chunk: chunk, times: events[first].time...event.time))
            block.removeAll(keepingCapacity: true)
            inBlock.removeAll(keepingCapacity: true)
            (first, isPrivate) = (at + 1, false)
        }
        eventCount = events.count
        blobs = Set(blobs).sorted()
        appendIndex(keys, to: &body)
        self.topics = append(Self.encode(topics), isPrivate: topics.contains { $0.kind.isPrivate }, &seal, to: &body)
        shares = SegmentShare.shares(of: events, size: body.count)
        var (summary, file, none) = ([UInt8](), [UInt8](), RecordSeal?.none)
        _ = append(encodedSummary, isPrivate: false, &none, to: &summary)
        file.reserveCapacity(body.count + 2 * summary.count + 8)
        file.append(littleEndian: UInt32(summary.count))
        file += summary
        bodyOffset = file.count
        file += body
        file += summary
        file.append(littleEndian: UInt32(summary.count))
        size = file.count
        return file
    }

    private mutating func appendIndex(_ keys: [(hash: UInt64, block: UInt16)], to body: inout [UInt8]) {
        filter = Array(repeating: 0, count: (keys.count * Self.bitsPerKey + 7) / 8)
        var contents = [[UInt8]](repeating: [], count: (keys.count + Self.keysPerBucket - 1) / Self.keysPerBucket)
        for (hash, block) in keys {
            for probe in 0..<Self.probes {
                let bit = bit(probe, of: hash)
                filter[bit >> 3] |= 1 << UInt8(bit & 7)
            }
            let bucket = Int(hash >> 32) % contents.count
            contents[bucket].append(littleEndian: UInt32(truncatingIfNeeded: hash))
            contents[bucket].append(littleEndian: block)
        }
        var none = RecordSeal?.none
        buckets = contents.map { append($0, isPrivate: false, &none, to: &body) }
    }

    private func append(_ content: [UInt8], isPrivate: Bool, _ seal: inout RecordSeal?, to body: inout [UInt8])
        -> Range<Int>
    {
        let start = body.count
        body.append(isPrivate && seal != nil ? 1 : 0)
        body += content
        if isPrivate { seal?.seal(&body, from: start + 1) }
        let sum = checksum(body.span.bytes.extracting(start..<body.count), at: start)
        body.append(littleEndian: sum)
        return start..<body.count
    }

    private func checksum(_ bytes: RawSpan, at offset: Int) -> UInt32 {
        CRC32C.sum(bytes, after: UInt32(truncatingIfNeeded: XXH64.avalanche(number << 32 ^ UInt64(offset))))
    }

    private static func encode(_ topics: [Topic]) -> [UInt8] {
        var out: [UInt8] = []
        for (kind, address, tally) in topics {
            out.append(kind.rawValue)
            out.append(varint: UInt64(address.count))
            out += address
            out.append(varint: UInt64(tally.bytes))
            out.append(span: tally.times)
            out.append(span: tally.wallMs)
            out.append(tally.firstReference == nil ? 0 : 1)
            guard let (time, wallMs) = tally.firstReference else { continue }
            out.append(varint: time)
            out.append(varint: wallMs)
        }
        return out
    }

    private var encodedSummary: [UInt8] {
        var out: [UInt8] = []
        out.append(littleEndian: Self.magic)
        covered.encode(into: &out)
        dropped.encode(into: &out)
        for count in [replaces.count, blocks.count, buckets.count, eventCount, filter.count] {
            out.append(varint: UInt64(count))
        }
        for other in replaces { out.append(varint: other) }
        for block in blocks {
            out.append(varint: UInt64(block.chunk.count))
            out.append(span: block.times)
        }
        for chunk in indexChunks { out.append(varint: UInt64(chunk.count)) }
        out.append(varint: UInt64(shares.count))
        for share in shares { share.encode(into: &out) }
        out.append(varint: UInt64(blobs.count))
        for blob in blobs { out += blob.digest.bytes }
        out += filter
        for blob in blobs { out.append(text: blob.keeper.key.text) }
        return out
    }

    // MARK: - Reading

    /// Verifies a chunk that was read from an offset in the body. Returns nil if it is damaged.
    func content(of chunk: [UInt8], at offset: Int) -> (bytes: [UInt8], isSealed: Bool)? {
        let (bytes, end) = (chunk.span.bytes, chunk.count - 4)
        guard end >= 1,
            checksum(bytes.extracting(0..<end), at: offset)
                == UInt32(littleEndian: bytes.unsafeLoadUnaligned(fromByteOffset: end, as: UInt32.self))
        else { return nil }
        return (bytes.extracting(1..<end).array, chunk[0] == 1)
    }

    /// Reads the summary of a file, from its other copy if one is damaged. Returns nil if both are.
    static func load(_ number: UInt64, size: Int, _ files: inout some ArchiveFiles) throws(StoreError)
        -> ArchiveSegment?
    {
        for isFirst in size < 8 ? [] : [true, false] {
            let bytes = try files.read(number, from: isFirst ? 0 : size - 4, count: 4)
            let length = bytes.reversed().reduce(0) { $0 << 8 | Int($1) }
            guard length <= size - 4 else { continue }
            var segment = ArchiveSegment(number: number)
            (segment.size, segment.bodyOffset, segment.isDamaged) = (size, 4 + length, !isFirst)
            let chunk = try files.read(number, from: isFirst ? 4 : size - 4 - length, count: length)
            guard let summary = segment.content(of: chunk, at: 0)?.bytes,
                (try? segment.decode(summary.span.bytes)) != nil
            else { continue }
            if size != segment.topics.upperBound + 2 * segment.bodyOffset { segment.isDamaged = true }
            return segment
        }
        return nil
    }

    /// Whether both copies of the summary are intact.
    func hasIntactSummaries(_ files: inout some ArchiveFiles) throws(StoreError) -> Bool {
        let (first, second) = (
            try files.read(number, from: 0, count: bodyOffset),
            try files.read(number, from: bodyOffset + topics.upperBound, count: bodyOffset)
        )
        return content(of: Array(first.dropFirst(4)), at: 0) != nil
            && Array(first.dropFirst(4)) + first.prefix(4) == second
    }

    private mutating func decode(_ bytes: RawSpan) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        guard try cursor.u64(bytes) == Self.magic else { throw .badValue(field: "format") }
        (covered, dropped) = (try EntrySet(&cursor, bytes), try EntrySet(&cursor, bytes))
        func count(_ cursor: inout ByteCursor) throws(DecodeError) -> Int { try cursor.count(bytes, limit: 1 << 30) }
        let (replaced, blockCount, bucketCount) = (try count(&cursor), try count(&cursor), try count(&cursor))
        eventCount = try count(&cursor)
        let filterBytes = try count(&cursor)
        guard (bucketCount == 0) == (filterBytes == 0) else { throw .badValue(field: "index") }
        for _ in 0..<replaced { replaces.append(try cursor.varint(bytes)) }
        var end = 0
        func chunk(_ cursor: inout ByteCursor) throws(DecodeError) -> Range<Int> {
            let start = end
            end += try count(&cursor)
            return start..<end
        }
        for _ in 0..<blockCount { blocks.append(Block(chunk: try chunk(&cursor), times: try cursor.span(bytes))) }
        for _ in 0..<bucketCount { buckets.append(try chunk(&cursor)) }
        topics = try chunk(&cursor)
        for _ in 0..<(try cursor.count(bytes, limit: SegmentShare.maximumPerSegment)) {
            shares.append(try SegmentShare(&cursor, bytes))
        }
        var digests: [BlobDigest] = []
        for _ in 0..<(try count(&cursor)) { digests.append(try BlobDigest(&cursor, bytes)) }
        filter = bytes.extracting(try cursor.take(filterBytes)).array
        namesKeepers = digests.isEmpty || cursor.remaining > 0
        for digest in digests {
            let key = namesKeepers ? try cursor.text(bytes, limit: DocumentMap.maximumNameBytes) : ""
            blobs.append(KeptBlob(digest: digest, keeper: Owner(key: Name(key))))
        }
    }

    static func topics(in encoded: [UInt8]) throws(DecodeError) -> [Topic] {
        let bytes = encoded.span.bytes
        var (cursor, found) = (ByteCursor(bytes), [Topic]())
        while cursor.remaining > 0 {
            guard let kind = EventKind(rawValue: try cursor.u8(bytes)) else { throw .badValue(field: "kind") }
            let address = bytes.extracting(try cursor.block(bytes, limit: bytes.byteCount)).array
            let size = try cursor.count(bytes, limit: 1 << 30)
            var tally = TopicTally(bytes: size, times: try cursor.span(bytes), wallMs: try cursor.span(bytes))
            if try cursor.u8(bytes) != 0 { tally.firstReference = (try cursor.varint(bytes), try cursor.varint(bytes)) }
            found.append((kind, address, tally))
        }
        return found
    }
}

extension ArchiveSegment.TopicTally {
    init(bytes: Int, of event: ArchivedEvent, refersToBlobs: Bool) {
        self.init(
            bytes: bytes, times: event.time...event.time, wallMs: event.wallMs...event.wallMs,
            firstReference: refersToBlobs ? (event.time, event.wallMs) : nil)
    }
}

extension [UInt8] {
    fileprivate mutating func append(span: ClosedRange<UInt64>) {
        append(varint: span.lowerBound)
        append(varint: span.upperBound - span.lowerBound)
    }
}

extension ByteCursor {
    fileprivate mutating func span(_ bytes: RawSpan) throws(DecodeError) -> ClosedRange<UInt64> {
        let (start, length) = (try varint(bytes), try varint(bytes))
        guard length <= .max - start else { throw .badValue(field: "range") }
        return start...start + length
    }
}
