import CRDT
import Testing

@testable import Engine
@testable import JSON

@Suite("Choosing the patterns of an event")
struct SignalPatternsTests {
    private func texts(_ patterns: [[UInt8]]) -> [String] { patterns.map { String(decoding: $0, as: UTF8.self) } }

    /// Searches a family in which each event has a number, its patterns and the numbers of its parents.
    private func search(
        _ parents: [Int], in family: [Int: (patterns: [String], parents: [Int])]
    ) throws -> (patterns: [String], visited: [Int]) {
        var search = SignalPatterns.AncestorSearch(parents: parents.map { UUID(id($0)) })
        var visited: [Int] = []
        while let next = search.next() {
            let (number, event) = try #require(family.first { UUID(id($0.key)) == next })
            let json = try StoredEvent("test", event.patterns, parents: event.parents.map { id($0) }).json
            search.visit(json.span.bytes, Meter())
            visited.append(number)
        }
        return (texts(search.patterns), visited)
    }

    @Test("takes those of the nearest generation that has any, each once")
    func nearest() throws {
        let found = try search(
            [1, 2], in: [1: ([], [3]), 2: ([], [3, 4]), 3: (["b", "a"], [5]), 4: (["a", "c"], []), 5: (["far"], [])])
        #expect(found.patterns == ["b", "a", "c"] && found.visited == [1, 2, 3, 4])
    }

    @Test("ends at a cycle, and at the limit of ancestors")
    func limits() throws {
        #expect(try search([1], in: [1: ([], [2]), 2: ([], [1])]).visited == [1, 2])
        let chain = Dictionary(uniqueKeysWithValues: (1...100).map { ($0, (patterns: [String](), parents: [$0 + 1])) })
        #expect(try search([1], in: chain).visited.count == SignalPatterns.AncestorSearch.maximumAncestors)
    }

    @Test("finds none if a parent of that generation cannot be a stored event")
    func foreignParent() throws {
        var search = SignalPatterns.AncestorSearch(parents: [UUID(id(1)), nil])
        let json = try StoredEvent("proposal", ["a"]).json
        while search.next() != nil { search.visit(json.span.bytes, Meter()) }
        #expect(search.patterns.isEmpty)
    }

    @Test("takes the strongest of the scope, for a caller who may read it")
    func strongest() throws {
        let signals = SignalState([
            try StoredEvent("proposal", ["a", "b"]), try StoredEvent("reward", ["b"], value: 0.1, atMs: 2_000),
        ])
        let scope = Array("ui".utf8)
        func chosen(for caller: Caller) -> [String] {
            texts(SignalPatterns.strongest(in: scope.span.bytes, of: signals.map, for: caller, atMs: 3_000, Meter()))
        }
        #expect(chosen(for: .node) == ["b", "a"] && chosen(for: .nobody).isEmpty)
    }

    @Test("assumes the worst case in a dry run")
    func dryRun() {
        #expect(SignalPatterns.upperBound(inherited: [[1]]) == [[1]])
        #expect(SignalPatterns.upperBound(inherited: []).count == SignalPatterns.maximumCount)
        #expect(Set(SignalPatterns.upperBound(strongest: [[1]], earlier: [[2]])) == [[1], [2]])
    }
}
