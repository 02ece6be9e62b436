import CRDT
import Testing

@testable import Engine
@testable import JSON

private let ada = Owner(key: "ada")

extension RankingTable {
    /// Applies a reward as the node that accepts it, and charges ada.
    fileprivate mutating func reward(_ pattern: String, in scope: String, atMs: UInt64) {
        let (name, stamp) = (Array(scope.utf8), HybridTimestamp(milliseconds: atMs, replica: ReplicaID(1)))
        let json = Array(
            """
            {"id":"\(id(1))","type":"reward","scope":"\(scope)","trace_id":"t","agent_id":"a","payload":{"value":1},\
            "timestamp":"","signals":["\(pattern)"],"ranking_clock":\(nextReading(in: name.span.bytes))}
            """.utf8)
        charge(apply(EventView(json.span.bytes)!, json.span.bytes, at: stamp), in: name.span.bytes, to: ada)
    }

    fileprivate mutating func expire(throughMs: UInt64) {
        apply(.expire(through: throughMs << 16), at: HybridTimestamp(milliseconds: 1 << 40, replica: ReplicaID(2)))
    }

    fileprivate func patterns(in scope: String) -> [String] {
        let name = Array(scope.utf8)
        return self[name.span.bytes].standings.map(\.pattern)
    }

    /// The table after it has merged a snapshot of another, in chunks of one pattern.
    fileprivate func merging(_ other: RankingTable) throws -> RankingTable {
        var (merged, walk, hasMore) = (self, Walk(), true)
        while hasMore {
            var chunk: [UInt8] = []
            hasMore = other.encodeChunk(&walk, atMost: 9, into: &chunk)
            try merged.merge(chunk: chunk.span.bytes)
        }
        return merged
    }
}

@Suite("The rankings of a node")
struct RankingTableTests {
    private var table = RankingTable()

    init() {
        table.reward("a", in: "idle", atMs: 1)
        table.reward("a", in: "busy", atMs: 2)
        table.reward("b", in: "busy", atMs: 30)
    }

    @Test("reach a peer through a snapshot, with their owners")
    mutating func snapshot() throws {
        var copy = try RankingTable().merging(table).merging(table)
        let digests = (copy.digest(), table.digest())
        #expect(digests.0 == digests.1 && copy.patternCount == 3)
        #expect(copy.byteCount == table.byteCount && copy.charges[ada] == table.byteCount)
    }

    @Test("expire as whole scopes, which no older snapshot brings back")
    mutating func expiry() throws {
        let stale = table
        table.expire(throughMs: 10)
        #expect(table.patterns(in: "idle").isEmpty && table.patterns(in: "busy") == ["b", "a"])
        table.reward("new", in: "idle", atMs: 40)
        for merged in [try table.merging(stale), try stale.merging(table)] {
            #expect(merged.patterns(in: "idle") == ["new"] && merged.byteCount == table.byteCount)
        }
        table.expire(throughMs: 50)
        #expect(table.byteCount == 0 && table.patternCount == 0 && table.charges.total == 0)
    }

    @Test("differ after an outcome that is concurrent with the expiry, until the peers merge")
    mutating func race() throws {
        var writer = table
        writer.reward("late", in: "idle", atMs: 40)
        writer.expire(throughMs: 10)
        table.expire(throughMs: 10)
        table.reward("late", in: "idle", atMs: 40)
        var (here, there) = (try table.merging(writer), try writer.merging(table))
        let (before, after) = ((table.digest(), writer.digest()), (here.digest(), there.digest()))
        #expect(before.0 != before.1 && after.0 == after.1)
    }

    @Test("release their owners when they forget")
    mutating func forgetting() {
        for scope in ["idle", "busy"] {
            let entry = RankingEntry.advance(scope: Array(scope.utf8), reading: 100 * OutcomeCounter.clockUnit)
            table.apply(entry, at: HybridTimestamp(milliseconds: 40, replica: ReplicaID(2)))
        }
        #expect(table.charges.total == 0 && table.patternCount == 0 && table.names.isEmpty)
    }
}
