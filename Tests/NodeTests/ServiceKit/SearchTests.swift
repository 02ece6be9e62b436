import Foundation
import Soak
import Testing

@testable import Agents
@testable import Chats
@testable import Engine
@testable import Gossip
@testable import JSON
@testable import Mailboxes
@testable import Queues
@testable import Search
@testable import ServiceKit
@testable import SoormaMemory

/// A naive implementation of the ranking formula of `TextIndex`.
private struct NaiveRanking {
    var texts: [UInt32: String] = [:]

    private static func terms(_ text: String) -> [String] {
        var found: [String] = []
        SearchTerms.forEach(in: text) { found.append($0.withUnsafeBytes { String(decoding: $0, as: UTF8.self) }) }
        return found
    }

    func scores(_ query: String) -> [UInt32: Double] {
        let all = texts.mapValues { Self.terms($0) }
        let n = Double(all.count)
        let average = Double(all.values.map(\.count).reduce(0, +)) / max(n, 1)
        var (scores, bound): ([UInt32: Double], Double) = ([:], 0)
        for term in Set(Self.terms(query)) {
            let having = Double(all.values.count { $0.contains(term) })
            let idf = Foundation.log(1 + (n - having + 0.5) / (having + 0.5))
            bound += idf
            for (number, words) in all {
                let f = Double(words.count { $0 == term })
                guard f > 0 else { continue }
                scores[number, default: 0] += idf * f / (f + 1.2 * (0.25 + 0.75 * Double(words.count) / average))
            }
        }
        return scores.mapValues { $0 / bound }
    }
}

@Suite("Search")
struct SearchTests {
    private func terms(_ text: String) -> [String] {
        TextIndex.terms(of: text).map { String(decoding: $0, as: UTF8.self) }
    }

    @Test(
        "A text is split at characters other than letters and digits, ignoring case and diacritics",
        arguments: [
            ("Don't PANIC: order_id=42", ["42", "don", "id", "order", "panic", "t"]),
            ("É é e\u{301} Ñandú Łódź İstanbul", ["e", "istanbul", "nandu", "łodz"]),
            ("Ά ά ΟΔΟΣ οδος Й й и\u{306} Ё", ["α", "οδοσ", "е", "и"]),
            ("東京 カナabcひ", ["abc", "ひ", "カ", "ナ", "京", "東"]), ("한국", ["국", "한"]),
            ("हिन्दी 🙂 ١٢", ["हिन्दी", "١٢"]), ("Ⅷ Ꭰ", ["ꭰ", "ⅷ"]), ("", []), (" -_.\u{0}", []),
        ] as [(String, [String])])
    func words(text: String, expected: [String]) {
        #expect(terms(text) == expected.sorted { $0.utf8.lexicographicallyPrecedes($1.utf8) })
    }

    @Test("Only the start of a very long word and the first words of a long query are used")
    func lengths() {
        let long = String(repeating: "x", count: 10_000)
        #expect(terms(long) == [String(repeating: "x", count: SearchTerms.longest)])
        #expect(terms((0..<100).map { "w\($0)" }.joined(separator: " ")).count == TextIndex.maximumTerms)
        var index = TextIndex()
        index.set(0, [long])
        var found: [UInt32] = []
        index.forEachMatch(long + "y") { text, _ in found.append(text) }
        #expect(found == [0])
    }

    @Test(
        "After many changes an index equals a rebuilt one, and its scores follow the formula",
        arguments: 1...Soak.share(3, of: 20))
    func likeNaive(seed: Int) {
        var rng = SeededRandom(seed: UInt64(seed))
        let vocabulary = (0..<40).map { "w\($0)" } + ["É", "東京", "Ünï-cödé"]
        func words(_ most: Int) -> String {
            (0..<Int(rng.next() % UInt64(most))).map { _ in
                // Some words are much more common than others.
                vocabulary[Int(rng.next() % UInt64(1 + rng.next() % UInt64(vocabulary.count)))]
            }.joined(separator: " ")
        }
        var (index, naive) = (TextIndex(), NaiveRanking())
        for step in 0..<400 {
            let number = UInt32(rng.next() % 60)
            if rng.next() % 3 == 0 {
                index.remove(number)
                naive.texts[number] = nil
            } else {
                let text = words(30)
                index.set(number, [text])
                naive.texts[number] = text
            }
            guard step % 20 == 19 else { continue }
            var fresh = TextIndex()
            for (number, text) in naive.texts.sorted(by: { $0.key > $1.key }) { fresh.set(number, [text]) }
            #expect(index.count == naive.texts.count && index.termCount == fresh.termCount)
            for query in ["w0", "w1 w2 absent", words(8), "e", "東 京 w0", ""] {
                var (mine, anew): ([UInt32: Double], [UInt32: Double]) = ([:], [:])
                index.forEachMatch(query) { mine[$0] = $1 }
                fresh.forEachMatch(query) { anew[$0] = $1 }
                #expect(mine == anew, "\(query)")
                let expected = naive.scores(query)
                #expect(Set(mine.keys) == Set(expected.keys), "\(query)")
                for (number, score) in mine {
                    #expect(abs(score - expected[number, default: -1]) < 1e-12 && score > 0 && score < 1, "\(query)")
                }
            }
        }
    }

    @Test("Terms that no longer occur are removed, and the remaining ones are found")
    func renumbered() {
        var index = TextIndex()
        for number in 0..<UInt32(20_000) { index.set(number % 10, ["once\(number) always"]) }
        var found = 0
        index.forEachMatch("always") { _, _ in found += 1 }
        #expect(index.termCount == 11 && found == 10 && index.byteCount < 2_000_000)
    }

    @Test("The requested number of results is returned, best first, and the caller breaks ties")
    func best() {
        var index = SearchIndex()
        for number in 0..<UInt32(50) {
            index.set(number, ["apple" + String(repeating: " pie", count: Int(number % 5))])
        }
        let hits = index.search(.init(words: "apple"), most: 12, where: { $0 != 10 }, isBefore: { $0 > $1 })
        // Shorter texts rank higher. There are ten of each length, and the filter excludes one of them.
        #expect(hits.map(\.number) == [45, 40, 35, 30, 25, 20, 15, 5, 0, 46, 41, 36])
        #expect(index.search(.init(words: "apple"), most: 0, where: { _ in true }, isBefore: { $0 > $1 }).isEmpty)
        #expect(index.search(.init(words: "..."), most: 5, where: { _ in true }, isBefore: { $0 > $1 }).isEmpty)
    }

    @Test("Vectors are ranked by their angle, and words with vectors by the mean of both scores")
    func vectors() {
        var index = SearchIndex()
        index.set(0, ["red apple"], vector: [1, 0, 0])
        index.set(1, ["green apple"], vector: [3, 4, 0])
        index.set(2, ["green pear"], vector: [-2, 0, 0])
        index.set(3, ["green car"])
        index.set(4, ["red car"], vector: [1, 1])
        func found(_ query: String, _ vector: [Float]) -> [SearchIndex.Hit] {
            index.search(.init(words: query, vector: vector), most: 9, where: { _ in true }, isBefore: { $0 < $1 })
        }
        let alone = found("", [2, 0, 0])
        #expect(alone.map(\.number) == [0, 1, 2] && alone[0].score == 1 && alone[2].score == 0)
        #expect(abs(alone[1].score - 0.6) < 1e-6)
        var words: [UInt32: Double] = [:]
        for hit in index.search(.init(words: "green"), most: 9, where: { _ in true }, isBefore: { $0 < $1 }) {
            words[hit.number] = hit.score
        }
        let both = Dictionary(uniqueKeysWithValues: found("green", [2, 0, 0]).map { ($0.number, $0.score) })
        #expect(both[0] == 0.5 && both[2] == words[2]! / 2 && both[3] == words[3] && both[4] == nil)
        #expect(both[1] == (alone[1].score + words[1]!) / 2)
        index.set(0, ["red apple"])
        index.remove(1)
        #expect(found("", [1, 0, 0]).map(\.number) == [2] && index.vectors.count == 2)
        index.remove(2)
        index.remove(4)
        #expect(index.vectors.byteCount == 0 && found("", [1, 0, 0]).isEmpty)
    }

    @Test("Vectors with many dimensions are moved intact when others are removed", arguments: [1, 7, 8, 9, 100])
    func moved(dimension: Int) {
        var rng = SeededRandom(seed: 9)
        var (index, kept): (VectorIndex, [UInt32: [Float]]) = (VectorIndex(), [:])
        for _ in 0..<3_000 {
            // About 256 are kept, so the second chunk is added and removed repeatedly.
            let number = UInt32(rng.next() % 384)
            let vector = (0..<dimension).map { _ in Float(Int64(rng.next() % 2_001)) - 1_000.5 }
            kept[number] = rng.next() % 3 == 0 ? nil : vector
            index.set(number, kept[number])
        }
        let query = (0..<dimension).map { Float($0 % 3) - 0.5 }
        var seen: [UInt32: Double] = [:]
        index.forEach(like: query, where: { _ in true }) { seen[$0] = $1 }
        #expect(Set(seen.keys) == Set(kept.keys) && index.count == kept.count)
        for (number, vector) in kept {
            let dot = zip(vector, query).reduce(0.0) { $0 + Double($1.0) * Double($1.1) }
            let lengths = [vector, query].map { $0.reduce(0.0) { $0 + Double($1) * Double($1) }.squareRoot() }
            #expect(abs(seen[number]! - max(0, dot / (lengths[0] * lengths[1]))) < 1e-5)
        }
    }
    @Test("The nearest vectors are found among those that pass a filter, however few pass")
    func nearest() {
        var rng = SeededRandom(seed: 3)
        var index = VectorIndex()
        func random() -> [Float] { (0..<64).map { _ in Float(Int64(rng.next() % 2_001)) - 1_000 } }
        let query = random()
        for number in 0..<UInt32(VectorIndex.exactCount * 2) {
            // One in a hundred is close to the query.
            let near: Float = number % 100 == 7 ? 4 : 0
            index.set(number, zip(random(), query).map { $0 + near * $1 })
        }
        func found(where isWanted: (UInt32) -> Bool) -> [UInt32: Double] {
            var found: [UInt32: Double] = [:]
            index.forEach(like: query, where: isWanted) { found[$0] = $1 }
            return found
        }
        let all = found { _ in true }
        #expect(all.count < index.count / 4)
        #expect(Set(all.filter { $0.value > 0.8 }.keys) == Set((0..<UInt32(index.count)).filter { $0 % 100 == 7 }))
        // None of these is close, and there are only nine.
        #expect(found { $0 % 1_000 == 5 }.count == 9)
    }
}
