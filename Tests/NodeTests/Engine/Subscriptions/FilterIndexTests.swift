import CRDT
import Gossip
import JSON
import Soak
import Testing

@testable import Chats
@testable import Engine
@testable import ServiceKit
@testable import SoormaMemory

@Suite("An index of filters")
struct FilterIndexTests {
    private static let words = ["ui", "db", "x", "save", "a b", ""]

    private static func text(_ rng: inout SeededRandom, wild: Bool) -> String {
        var segments: [String] = []
        for _ in 0...Int(rng.below(4)) {
            let word = words[Int(rng.below(UInt64(wild ? 5 : 6)))]
            segments.append(wild && rng.below(4) == 0 ? "*" : word)
        }
        if wild, rng.below(3) == 0 { segments.append(">") }
        return segments.joined(separator: ".")
    }

    private static func filter(_ rng: inout SeededRandom) throws -> Filter {
        var filter = Filter()
        filter.kind = rng.below(2) == 0 ? .semp : .bus
        if rng.below(8) > 0 {
            let pattern: AddressPattern = try #require(AddressPattern(Array(text(&rng, wild: true).utf8)))
            filter.address = pattern
        }
        func some(_ prefix: String, _ rng: inout SeededRandom) -> [[UInt8]] {
            Set((0...rng.below(3)).map { _ in "\(prefix)\(rng.below(4))" }).sorted().map { Array($0.utf8) }
        }
        if rng.below(3) == 0 { filter.types = some("t", &rng) }
        if rng.below(3) == 0 { filter.agents = some("a", &rng) }
        return filter
    }

    private static func event(_ rng: inout SeededRandom) -> (EventView, [UInt8]) {
        let (address, type, agent) = (text(&rng, wild: false), "t\(rng.below(4))", "a\(rng.below(4))")
        let json = Array((address + type + agent).utf8)
        let first = address.utf8.count
        let view = EventView(
            id: UUID(high: 1, low: rng.next()), kind: rng.below(2) == 0 ? .semp : .bus,
            typeText: first..<first + 2, address: 0..<first, agent: first + 2..<first + 4, content: 0..<0)
        return (view, json)
    }

    @Test(
        "matches a linear search, once each and in order, through additions and removals",
        arguments: 1...Soak.share(1, of: 6))
    func model(seed: UInt64) throws {
        var rng = SeededRandom(seed: seed)
        var index = FilterIndex<Int>()
        var model: [(filter: Filter, target: Int)] = []
        for step in 0..<3_000 {
            if model.isEmpty || rng.below(5) < (step < 2_000 ? 3 : 1) {
                let next = (filter: try Self.filter(&rng), target: Int(rng.below(40)))
                model.append(next)
                index.insert(next.filter, next.target)
            } else {
                let gone = model.remove(at: Int(rng.below(UInt64(model.count))))
                index.remove(gone.filter, gone.target)
            }
            #expect(index.count == model.count)
            let (view, json) = Self.event(&rng)
            var found = [7]
            index.match(view, json.span.bytes, into: &found)
            let expected = Set(model.filter { $0.filter.matches(view, json.span.bytes) }.map(\.target)).sorted()
            #expect(found == [7] + expected)
        }
        for entry in model { index.remove(entry.filter, entry.target) }
        #expect(index.isEmpty)
        #expect(index.nodeCount == FilterIndex<Int>().nodeCount, "removed filters leave no index nodes")
    }

    @Test("distinguishes filters with equal hashes by their texts")
    func bare() throws {
        var index = FilterIndex<Int>()
        var filter = Filter()
        filter.agents = [Array("ada".utf8)]
        index.insert(filter, 1)
        let json = Array("testbob".utf8)
        let view = EventView(
            id: UUID(high: 0, low: 1), kind: .semp, typeText: 0..<4, address: 0..<0, agent: 4..<7, content: 0..<0)
        var found: [Int] = []
        index.match(view, json.span.bytes, into: &found)
        #expect(found == [])
    }
}
