import Testing

@testable import CRDT

@Suite("Owners of documents")
struct DocumentOwnerTests {
    private typealias Put = (changes: [DocumentMap.Change], owner: DocumentMap.Owner?)
    private static let (ada, bob) = (DocumentMap.Owner(name: "ada"), DocumentMap.Owner(name: "bob"))

    private static func set(_ field: String, bytes: Int) -> DocumentMap.Change {
        .set(field: field, value: Array(repeating: 1, count: bytes))
    }

    private let puts: [Put] = [
        ([.create, set("a", bytes: 1_000), set("b", bytes: 10_000)], ada), ([set("b", bytes: 500)], bob),
        ([.unset(field: "c")], ada), ([set("d", bytes: 70)], nil),
    ]

    private func map(_ puts: [Put], in order: [Int]) throws -> DocumentMap {
        var map = DocumentMap()
        for number in order {
            var bytes: [UInt8] = []
            DocumentMap.encode("k/d", puts[number].changes, by: puts[number].owner, into: &bytes)
            try map.apply(
                bytes.span.bytes, at: HybridTimestamp(milliseconds: UInt64(number) + 1, replica: ReplicaID(1)))
        }
        return map
    }

    private func orders(_ numbers: [Int]) -> [[Int]] {
        numbers.isEmpty
            ? [[]] : numbers.flatMap { first in orders(numbers.filter { $0 != first }).map { [first] + $0 } }
    }

    @Test("A field is charged to its last writer, in every order of delivery")
    func lastWriter() throws {
        for order in orders([0, 1, 2, 3]) {
            let map = try map(puts, in: order)
            // Each record takes 96 bytes besides its name and value. Ada has the document, `a` and the tombstone of `c`.
            #expect(map.byteCount(of: Self.ada) == 99 + 1_097 + 97 && map.byteCount(of: Self.bob) == 597)
        }
    }

    @Test("Owners are transferred with chunks and with whole maps")
    func merging() throws {
        let source = try map(puts, in: [0, 1, 2, 3])
        var (chunked, whole, walk, hasMore) = (DocumentMap(), DocumentMap(), DocumentMap.Walk(), true)
        while hasMore {
            var chunk: [UInt8] = []
            hasMore = source.encodeChunk(&walk, atMost: 64, into: &chunk)
            try chunked.merge(chunk: chunk.span.bytes)
        }
        whole.merge(source)
        for owner in [Self.ada, Self.bob] {
            #expect(
                [chunked.byteCount(of: owner), whole.byteCount(of: owner)].allSatisfy {
                    $0 == source.byteCount(of: owner)
                })
        }
    }

    @Test("A document counts for its last creator, in every order of delivery")
    func counts() throws {
        let puts: [Put] = [
            ([.create, Self.set("a", bytes: 9)], Self.ada), ([.remove], nil), ([.create], Self.bob),
            ([Self.set("b", bytes: 1)], Self.ada),
        ]
        for order in orders([0, 1, 2, 3]) {
            let map = try map(puts, in: order)
            #expect(map.usage(ofKind: "k", by: Self.bob) == .init(count: 1, bytes: 99))
            #expect(map.usage(ofKind: "k", by: Self.ada) == .init(count: 0, bytes: 98))
            #expect(map.usage(ofKind: "k") == .init(count: 1, bytes: 197) && map.usedBytes == 197)
            #expect(map.owner(of: "k/d") == Self.bob)
            #expect(map.fieldCounts(of: "k/d", by: Self.ada) == (1, 1) && map.fieldCounts(of: "k/d", by: nil) == (0, 1))
        }
    }

    @Test("An owner whose writes were all replaced is forgotten")
    func formerOwners() throws {
        let puts: [Put] = (0..<100).map { ([.create, Self.set("a", bytes: 1)], DocumentMap.Owner(name: "job-\($0)")) }
        let map = try map(puts, in: Array(0..<100))
        var owners: [String?] = []
        map.forEachUsage { owner, _, _ in owners.append(owner?.name) }
        #expect(owners == ["job-99"] && map.usage.accounts.count == 3)
    }

    @Test("A removal frees the bytes of all owners, and its tombstone is charged until it is collected")
    func removal() throws {
        var map = try map(puts + [([.remove], Self.bob)], in: [0, 1, 2, 3, 4])
        #expect(map.byteCount(of: Self.ada) == 0 && map.byteCount(of: Self.bob) == 99)
        map.collect(through: .max, atMost: 100)
        #expect(map.byteCount(of: Self.bob) == 0 && map.usedBytes == 0)
    }
}
