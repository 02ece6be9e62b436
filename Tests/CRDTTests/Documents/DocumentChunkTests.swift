import Testing

@testable import CRDT

@Suite("Documents in chunks")
struct DocumentChunkTests {
    @Test("The chunks of a map rebuild the same map, for any chunk size", arguments: [1, 40, 333, 1_000, 1 << 20])
    func roundTrip(limit: Int) throws {
        var puts = RandomPuts(seed: UInt64(limit))
        var (it, other) = (DocumentMap(), DocumentMap())
        for i in 0..<200 {
            let put = puts.next(through: 1...300)
            try put.apply(to: &it)
            if i.isMultiple(of: 3) { try puts.next(through: 1...300).apply(to: &other) }
        }
        let chunks = it.chunks(atMost: limit)
        #expect(limit < 100 ? chunks.count > 10 : limit > 1 << 19 ? chunks.count == 1 : chunks.count > 1)
        // A chunk may exceed the limit to hold one field: up to 300 bytes of value, plus names and stamps.
        #expect(chunks.allSatisfy { $0.count <= max(limit, 420) })
        var copy = DocumentMap()
        for chunk in chunks { try copy.merge(chunk: chunk.span.bytes) }
        #expect(copy == it && copy.hash == it.hash && copy.tombstoneCount == it.tombstoneCount)

        // Merge the chunks into a non-empty map, out of order and twice.
        var (joined, merged) = (other, other)
        for chunk in chunks.reversed() + chunks { try joined.merge(chunk: chunk.span.bytes) }
        merged.merge(it)
        #expect(joined == merged && joined.hash == merged.hash)
    }

    @Test("A huge document is sent in parts, and each call resumes where the last one stopped")
    func huge() throws {
        var it = DocumentMap()
        for start in stride(from: 0, to: 20_000, by: 1_000) {
            let fields = (start..<start + 1_000).map { DocumentMap.Change.set(field: "field \($0)", value: [1, 2, 3]) }
            try Put("huge", [.create] + fields, stamp(10)).apply(to: &it)
        }
        let chunks = it.chunks(atMost: 8_192)
        #expect(chunks.allSatisfy { $0.count <= 8_192 })
        let total = chunks.reduce(0) { $0 + $1.count }
        #expect(total < 20_000 * 35 && chunks.count < 100, "nothing is sent twice")
        var copy = DocumentMap()
        for chunk in chunks { try copy.merge(chunk: chunk.span.bytes) }
        #expect(copy == it)
    }

    @Test("Iterating over a copy yields the state at the time of the copy, while the original changes")
    func frozenCopy() throws {
        var puts = RandomPuts(seed: 7)
        let writes = (0..<200).map { _ in puts.next(through: 1...300) }
        var live = try documents(writes)
        let frozen = live
        var (walk, copy, hasMore) = (DocumentMap.Walk(), DocumentMap(), true)
        while hasMore {
            var chunk: [UInt8] = []
            hasMore = frozen.encodeChunk(&walk, atMost: 1, into: &chunk)
            try copy.merge(chunk: chunk.span.bytes)
            try puts.next(through: 301...600).apply(to: &live)
            live.collect(through: stamp(300).time, atMost: 3)
        }
        #expect(try copy == documents(writes))
        #expect(copy != live)
    }

    @Test("A chunk that is truncated, has a changed byte or has excessive lengths changes nothing")
    func malformed() throws {
        let it = try documents([
            Put("d", [.create, .set(field: "a", value: [1, 2]), .unset(field: "b")], stamp(10)),
            Put("e", [.remove], stamp(11)),
        ])
        let chunk = it.chunks(atMost: 1_000)[0]
        var ends: Set<Int> = []
        for count in 0...chunk.count {
            var copy = DocumentMap()
            do {
                try copy.merge(chunk: chunk.span.bytes.extracting(0..<count))
                ends.insert(count)
            } catch {
                #expect(copy == DocumentMap())
            }
        }
        #expect(ends.count == 5, "after none, the document, its two fields, and the other document")
        let huge: [UInt8] = [0xff, 0xff, 0xff, 0xff, 0x0f]
        let stamp16 = Array(repeating: 1 as UInt8, count: 16)
        let head = [0, 1, 0x64] + stamp16 + stamp16
        let rows: [[UInt8]] = [
            [1, 1, 0x61] + stamp16 + [0], [2, 1, 0x61] + stamp16, [3, 1, 0x61] + stamp16, head + [9],
            [0] + huge, head + [1, 1, 0x61] + stamp16 + huge, head + [2, 1, 0xff] + stamp16,
            [0, 0x81, 0x20] + Array(repeating: 0x61, count: 4_097) + stamp16 + stamp16, chunk + [0],
        ]
        for row in rows {
            var copy = DocumentMap()
            #expect(throws: DecodeError.self, "\(row.prefix(30))") { try copy.merge(chunk: row.span.bytes) }
            #expect(copy == DocumentMap())
        }
        var generator = SeededGenerator(1)
        for _ in 0..<2_000 {
            var corrupted = chunk
            for _ in 0..<3 {
                corrupted[.random(in: corrupted.indices, using: &generator)] = .random(in: 0...255, using: &generator)
            }
            var copy = DocumentMap()
            let isComplete = (try? copy.merge(chunk: corrupted.span.bytes)) != nil
            #expect(isComplete || copy == DocumentMap())
        }
    }

    @Test("Zero stamps have no effect and store nothing")
    func never() throws {
        var it = DocumentMap()
        let zeroes = Array(repeating: 0 as UInt8, count: 16)
        let chunk = [0, 1, 0x64] + zeroes + zeroes + [1, 1, 0x61] + zeroes + [1, 7]
        try it.merge(chunk: chunk.span.bytes)
        try Put("d", [.create, .remove, .unset(field: "a")], HybridTimestamp(time: 0, replica: ReplicaID(0)))
            .apply(to: &it)
        #expect(it.documents.count == 0 && it == DocumentMap())
    }
}
