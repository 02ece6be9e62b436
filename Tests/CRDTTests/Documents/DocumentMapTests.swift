import Soak
import Testing

@testable import CRDT

@Suite("Documents")
struct DocumentMapTests {
    private static func set(_ field: String, _ value: String) -> DocumentMap.Change {
        .set(field: field, value: bytes(value))
    }

    /// Short histories that cover removals, late writes, expiry, and ties that are broken by replica id.
    private static let histories: [[Put]] = [
        [
            Put("d", [.create], stamp(10, by: 1)), Put("d", [set("status", "idle")], stamp(11, by: 1)),
            Put("d", [.remove], stamp(20, by: 2)), Put("d", [set("status", "busy")], stamp(20, by: 3)),
            Put("d", [.create], stamp(30, by: 1)),
        ],
        [
            Put("d", [.create, set("a", "1"), set("b", "1")], stamp(10)), Put("d", [.unset(field: "a")], stamp(12)),
            Put("d", [set("a", "2")], stamp(11)), Put("d", [set("b", "lower")], stamp(13, by: 1)),
            Put("d", [set("b", "higher, though it sorts first")], stamp(13, by: 2)),
        ],
        [
            Put("d", [.create, .remove, set("a", "hidden by its own put")], stamp(10)),
            Put("d", [set("a", "late")], stamp(9)), Put("d", [set("b", "patch")], stamp(11)),
            Put("d", [.create], stamp(12)), Put("d", [.unset(field: "c")], stamp(13)),
        ],
        [
            Put("d", [.create], stamp(10)), Put("e", [.create, set("a", "1")], stamp(10, by: 2)),
            Put("d", [set("a", "1"), set("a", "second in one put")], stamp(11)), Put("d", [.remove], stamp(11, by: 2)),
            Put("e", [.remove, .create], stamp(12)),
        ],
        [
            Put("d", [.create, set("a", "expires"), set("b", "expires")], stamp(10)),
            Put("d", [set("a", "renewed on the other side")], stamp(11, by: 2)),
            Put("d", [set("b", "older")], stamp(9, by: 2)),
            Put("d", [.expire(field: "a", written: stamp(10)), .expire(field: "b", written: stamp(10))], stamp(50)),
        ],
        [
            Put("d", [.create, set("a", "expires"), set("b", "expires")], stamp(10)),
            Put("d", [.create, set("a", "created again on the other side")], stamp(11, by: 2)),
            Put("d", [.expireDocument(written: stamp(10))], stamp(50)), Put("e", [.create, set("a", "1")], stamp(12)),
            Put("e", [.expireDocument(written: stamp(12))], stamp(51)),
        ],
        expiringFields, expiringFields + [Put("d", [.remove], stamp(30, by: 2))],
    ]

    private static let expiringFields = [
        Put("d", [.create, set("a", "expires"), set("b", "expires"), .unset(field: "c")], stamp(10)),
        Put("d", [set("b", "written later")], stamp(20, by: 2)),
        Put("d", [set("summary", "stays"), .expireFields(before: stamp(20).time)], stamp(50)),
    ]

    @Test("keep their creation when all fields expire, with one tombstone that is sent in chunks and collected")
    func expiredFields() throws {
        let original = try documents(Self.expiringFields)
        var copy = try documents([Self.expiringFields[0]])
        for chunk in original.chunks(atMost: 1) { try copy.merge(chunk: chunk.span.bytes) }
        #expect(copy == original && copy.tombstoneCount == 1)
        copy.collect(through: stamp(50).time, atMost: 10)
        #expect(copy.tombstoneCount == 0 && copy.created("d") == stamp(10))
        #expect(copy.fields(of: "d").map(\.name) == ["b", "summary"])
    }

    @Test("are the same for every order of their writes, each delivered twice", arguments: histories.indices)
    func everyDelivery(history: Int) throws {
        let history = Self.histories[history]
        let expected = try documents(history)
        var model = DocumentModel()
        for put in history { model.apply(put) }
        #expect(expected.visibleState(["d", "e"]) == model.visibleState(["d", "e"]))
        try everyOrder(of: history) { order in
            let once = try documents(order)
            #expect(once == expected && once.hash == expected.hash)
            #expect(try documents(order + order.reversed()) == expected)
        }
    }

    @Test("obey the laws of a join, however their writes are spread over replicas", arguments: histories.indices)
    func laws(history: Int) throws {
        let history = Self.histories[history]
        let whole = try documents(history)
        try everySplit(of: history.count, into: 2) { owners in
            let parts = try (0..<2).map { part in try documents(zip(history, owners).filter { $1 == part }.map(\.0)) }
            #expect(brokenLaw(parts + [DocumentMap()]) == nil)
            var merged = parts[0]
            merged.merge(parts[1])
            #expect(merged == whole && merged.hash == whole.hash)
            // Repeat the merge with the smallest possible chunks.
            var chunked = parts[0]
            for chunk in parts[1].chunks(atMost: 1) { try chunked.merge(chunk: chunk.span.bytes) }
            #expect(chunked == whole && chunked.hash == whole.hash)
        }
    }

    @Test("keep the edits of two agents to different fields")
    func fieldLevel() throws {
        var left = try documents([Put("d", [.create, Self.set("status", "idle")], stamp(10))])
        var right = left
        try Put("d", [Self.set("status", "busy")], stamp(20, by: 1)).apply(to: &left)
        try Put("d", [Self.set("mood", "calm")], stamp(20, by: 2)).apply(to: &right)
        try Put("d", [Self.set("status", "gone")], stamp(19, by: 2)).apply(to: &right)
        left.merge(right)
        right.merge(left)
        #expect(left == right)
        #expect(
            left.fields(of: "d") == [
                .init(name: "mood", value: bytes("calm"), stamp: stamp(20, by: 2)),
                .init(name: "status", value: bytes("busy"), stamp: stamp(20, by: 1)),
            ])
        #expect(left.fields(of: "d", prefix: "mo").map(\.name) == ["mood"])
        #expect(left.value(of: "status", in: "d") == bytes("busy") && left.value(of: "x", in: "d") == nil)
    }

    @Test("are not revived by a late patch after removal, and inherit nothing when re-created")
    func noResurrection() throws {
        var it = try documents([
            Put("d", [.create, Self.set("a", "old"), Self.set("c", "old")], stamp(10)), Put("d", [.remove], stamp(20)),
        ])
        #expect(!it.exists("d") && it.count == 0 && it.hash == 0)
        try Put("d", [Self.set("b", "late patch")], stamp(25)).apply(to: &it)
        try Put("d", [Self.set("c", "later patch than it seems")], stamp(15)).apply(to: &it)
        #expect(!it.exists("d") && it.value(of: "b", in: "d") == nil && it.fields(of: "d").isEmpty && it.hash == 0)

        try Put("d", [.create], stamp(30)).apply(to: &it)
        #expect(it.exists("d") && it.count == 1 && it.created("d") == stamp(30))
        #expect(it.fields(of: "d").map(\.name) == ["b"], "only this field was written after the removal")
    }

    @Test("do not exist until they are created, even if fields are written")
    func neverCreated() throws {
        var it = try documents([Put("d", [Self.set("a", "1")], stamp(11))])
        #expect(!it.exists("d") && it.value(of: "a", in: "d") == nil && it.hash == 0)
        try Put("d", [.create], stamp(5)).apply(to: &it)
        #expect(it.value(of: "a", in: "d") == bytes("1"))
    }

    @Test("are named by bytes: look-alike names are different documents, and any text is a valid name")
    func names() throws {
        let names = ["é", "e\u{301}", "", "\u{0}", String(repeating: "n", count: 4_096)]
        let it = try documents(
            names.enumerated().map { Put($1, [.create, Self.set($1, "v\($0)")], stamp(10 + UInt64($0))) })
        #expect(it.count == 5)
        for (i, name) in names.enumerated() { #expect(it.value(of: name, in: name) == bytes("v\(i)")) }
    }

    @Test("are listed by prefix, newest first")
    func newest() throws {
        var it = DocumentMap()
        var generator = SeededGenerator(3)
        for i in (0..<500).shuffled(using: &generator) {
            try Put(i.isMultiple(of: 2) ? "even/\(i)" : "odd/\(i)", [.create], stamp(UInt64(i + 1))).apply(to: &it)
        }
        try Put("even/498", [.remove], stamp(900)).apply(to: &it)
        #expect(it.newest(3, prefix: "even/") == ["even/496", "even/494", "even/492"])
        #expect(it.newest(1, prefix: "") == ["odd/499"])
        #expect(it.newest(1_000, prefix: "odd/").count == 250)
        #expect(it.newest(0, prefix: "").isEmpty && it.newest(9, prefix: "x").isEmpty)
    }

    @Test(
        "match the reference model, and have equal hashes exactly if their contents are equal",
        arguments: UInt64(0)..<Soak.share(10, of: 40))
    func model(seed: UInt64) throws {
        var puts = RandomPuts(seed: seed)
        var (model, it) = (DocumentModel(), DocumentMap())
        var seen: [UInt64: [String: VisibleDocument]] = [0: [:]]
        for _ in 0..<120 {
            let put = puts.next(through: 1...200)
            model.apply(put)
            try put.apply(to: &it)
            let visibleState = it.visibleState(RandomPuts.names)
            #expect(visibleState == model.visibleState(RandomPuts.names))
            #expect(visibleState.count == it.count)
            #expect(seen[it.hash] == nil || seen[it.hash] == visibleState, "two contents have one hash")
            seen[it.hash] = visibleState
        }
        // Equal contents must not have different hashes.
        let hashes = Set(seen.keys)
        #expect(hashes.count == Set(seen.values.map { "\($0.sorted { $0.key < $1.key })" }).count)
    }

    @Test("reject a whole put if a byte is missing, wrong or extra")
    func malformed() throws {
        var it = try documents([Put("d", [.create, Self.set("a", "1")], stamp(10))])
        let before = it
        var body: [UInt8] = []
        DocumentMap.encode("d", [.remove, Self.set("a", "2"), .unset(field: "b"), .create], into: &body)
        for count in body.indices {
            #expect(throws: DecodeError.self) { try it.apply(body.span.bytes.extracting(0..<count), at: stamp(20)) }
        }
        var rows: [[UInt8]] = [body + [0], [1, 0xff, 0], [1, 0x64, 1, 4], [1, 0x64, 1, 3, 1, 0xc0]]
        // Lengths that exceed the input, and lengths that match the input but exceed a limit.
        rows.append([0xff, 0xff, 0xff, 0xff, 0x0f])
        rows.append([1, 0x64, 0xff, 0xff, 0xff, 0xff, 0x0f, 0])
        rows.append([1, 0x64, 1, 2, 1, 0x61, 0xff, 0xff, 0xff, 0xff, 0x0f])
        var long: [UInt8] = []
        long.append(text: String(repeating: "n", count: 4_097))
        rows.append(long + [0])
        rows.append([1, 0x64, 0x81, 0x20] + Array(repeating: 0, count: 4_097))
        for row in rows {
            #expect(throws: DecodeError.self, "\(row.prefix(20))") { try it.apply(row.span.bytes, at: stamp(20)) }
        }
        #expect(it == before && it.visibleState(["d"]) == before.visibleState(["d"]))
        try it.apply(body.span.bytes, at: stamp(20))
        #expect(!it.exists("d"), "the intact put is applied")
    }
}
