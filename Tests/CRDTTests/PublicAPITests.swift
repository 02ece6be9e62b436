// This file must use only public declarations, as a package that depends on the library would.
import CRDT
import Testing

@Suite("The public API of CRDT")
struct PublicAPITests {
    private let first = ReplicaID(1), second = ReplicaID(2)

    @Test("Replicas converge by exchanging encoded puts, and a third catches up from their state")
    func documents() throws {
        var (clock, maps) = (HybridClock(), [DocumentMap(), DocumentMap()])
        let puts = [first, second].map { replica in
            var put: [UInt8] = []
            DocumentMap.encode("agent", [.create, .set(field: "node", value: [UInt8(replica.rawValue)])], into: &put)
            return (put, HybridTimestamp(time: clock.next(physicalMilliseconds: 1_000), replica: replica))
        }
        for (put, stamp) in puts { try maps[0].apply(put.span.bytes, at: stamp) }
        for (put, stamp) in puts.reversed() { try maps[1].apply(put.span.bytes, at: stamp) }
        #expect(maps[0] == maps[1] && maps[0].value(of: "node", in: "agent") == [2])

        var (copy, walk, chunk) = (DocumentMap(), DocumentMap.Walk(), [UInt8]())
        var join = DocumentMap.Join(theirs: CausalContext([first: puts[0].1.time, second: puts[1].1.time]))
        let hasMore = maps[0].encodeChunk(&walk, atMost: 1_024, into: &chunk)
        try copy.merge(chunk: chunk.span.bytes, &join)
        let isComplete = copy.finish(&join)
        #expect(!hasMore && isComplete && copy == maps[0])
    }

    @Test("Two replicas learn together which approach works")
    func ranking() throws {
        var (here, there, generator) = (Ranking(), Ranking(), SeededGenerator(1))
        for time: UInt64 in 1...20 {
            here.record(
                .success, of: "parser", reading: here.nextReading,
                at: HybridTimestamp(milliseconds: time, replica: first))
            there.record(
                .failure, of: "regex", reading: there.nextReading,
                at: HybridTimestamp(milliseconds: time, replica: second))
        }
        var bytes: [UInt8] = []
        there.encode(into: &bytes)
        var cursor = ByteCursor(bytes.span.bytes)
        here.merge(try Ranking(&cursor, bytes.span.bytes))
        #expect(here.standings.map(\.pattern) == ["parser", "regex"] && here.counts(of: "regex").successRate < 0.1)
        #expect(here.choose(among: ["regex", "parser"], using: &generator) == "parser")
    }

    @Test("A counter and a version vector survive encoding")
    func encoding() throws {
        var counter = PNCounter()
        counter.add(5, by: first)
        counter.add(-7, by: second)
        let vector = VersionVector([first: 3, second: 1])
        var bytes: [UInt8] = []
        counter.encode(into: &bytes)
        vector.encode(into: &bytes)
        var cursor = ByteCursor(bytes.span.bytes)
        let decoded = (try PNCounter(&cursor, bytes.span.bytes), try VersionVector(&cursor, bytes.span.bytes))
        #expect(decoded == (counter, vector) && decoded.0.value == -2 && cursor.remaining == 0)
    }

    @Test("A counter with a zero, repeated or missing slot is rejected", arguments: [[0, 1], [1, 1], [1]])
    func malformedCounter(totals: [UInt64]) {
        var bytes: [UInt8] = [2]
        for total in totals {
            bytes.append(replica: first)
            bytes.append(varint: total)
        }
        #expect(throws: totals.count == 2 ? DecodeError.badValue(field: "slot") : .truncated) {
            var cursor = ByteCursor(bytes.span.bytes)
            return try GCounter(&cursor, bytes.span.bytes)
        }
    }
}
