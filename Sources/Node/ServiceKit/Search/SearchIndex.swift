/// Hybrid search over texts and vectors. The caller assigns each entry a number.
///
/// `TextIndex` scores the words and `VectorIndex` the vectors. If a query has both words and a client's own vector, an
/// entry's score is the mean of the two, or only the text score if the entry has no such vector. If a model gateway
/// supplied the query's vector, the higher of the two scores is used.
package struct SearchIndex: Sendable {
    package struct Hit: Equatable, Sendable {
        package let number: UInt32
        /// From 0 to 1; comparable within one query only.
        package let score: Double
    }

    package struct Query: Sendable {
        var words: String
        package var vector: [Float]?
        /// The typical cosine of unrelated texts under the model that made the vector; nil for a client's own vector.
        var unrelated: Double?

        package init(words: String, vector: [Float]? = nil, unrelated: Double? = nil) {
            (self.words, self.vector, self.unrelated) = (words, vector, unrelated)
        }

        /// Turns a cosine into a score that does not depend on the model: related texts are above 0.7, unrelated ones
        /// below 0.5.
        func score(_ cosine: Double) -> Double {
            guard let unrelated else { return cosine }
            return max(0, (cosine - unrelated) / max(0.01, 1 - unrelated)).squareRoot().squareRoot()
        }
    }

    private(set) var texts = TextIndex()
    package private(set) var vectors = VectorIndex()
    /// The approximate memory use, in bytes.
    package var byteCount: Int { texts.byteCount + vectors.byteCount }

    package init() {}

    /// Sets the text and the vector of an entry.
    package mutating func set(_ number: UInt32, _ parts: [String], vector: [Float]? = nil) {
        texts.set(number, parts)
        vectors.set(number, vector)
    }

    package mutating func remove(_ number: UInt32) {
        texts.remove(number)
        vectors.remove(number)
    }

    /// Up to `most` of the best matching entries for a query. `isBefore` breaks ties.
    package mutating func search(
        _ query: Query, most: Int, where isWanted: (UInt32) -> Bool, isBefore: @escaping (UInt32, UInt32) -> Bool
    ) -> [Hit] {
        var best = BestHits(most, isBefore: isBefore)
        func offer(_ number: UInt32, _ score: Double) {
            let hit = Hit(number: number, score: score)
            if best.takes(hit), isWanted(number) { best.insert(hit) }
        }
        guard let vector = query.vector else {
            texts.forEachMatch(query.words, offer)
            return best.sorted
        }
        let hasWords = !TextIndex.terms(of: query.words).isEmpty
        func join(_ cosine: Double?, _ words: Double?) -> Double {
            guard query.unrelated == nil else { return max(cosine.map(query.score) ?? 0, words ?? 0) }
            return hasWords ? ((cosine ?? 0) + (words ?? 0)) / 2 : cosine ?? 0
        }
        guard hasWords else {
            vectors.forEach(like: vector, where: isWanted) { offer($0, join($1, nil)) }
            return best.sorted
        }
        var near: [UInt32: Double] = [:]
        /// A one-hash Bloom filter for the keys of `near`. It saves a dictionary lookup for most text matches.
        var marks = ContiguousArray(repeating: false, count: 1 << 14)
        vectors.forEach(like: vector, where: isWanted) {
            near[$0] = $1
            marks[Int($0) % marks.count] = true
        }
        // Collect the best text matches that the vector search did not return. Their vectors are scored below.
        var worded = BestHits(max(most, VectorIndex.candidates / 4), isBefore: isBefore)
        texts.forEachMatch(query.words) { number, score in
            if marks[Int(number) % marks.count], let cosine = near.removeValue(forKey: number) {
                return offer(number, join(cosine, score))
            }
            let hit = Hit(number: number, score: score)
            if worded.takes(hit), isWanted(number) { worded.insert(hit) }
        }
        for (number, cosine) in near { offer(number, join(cosine, nil)) }
        for (hit, cosine) in zip(worded.heap, vectors.scores(of: worded.heap.map(\.number), like: vector)) {
            offer(hit.number, cosine.map { join($0, hit.score) } ?? hit.score)
        }
        return best.sorted
    }
}

/// The best hits so far, in a heap with the worst of them on top.
private struct BestHits {
    private let most: Int
    private let isBefore: (UInt32, UInt32) -> Bool
    private(set) var heap: [SearchIndex.Hit] = []

    init(_ most: Int, isBefore: @escaping (UInt32, UInt32) -> Bool) {
        (self.most, self.isBefore) = (most, isBefore)
    }

    private func isBetter(_ a: SearchIndex.Hit, _ b: SearchIndex.Hit) -> Bool {
        a.score != b.score ? a.score > b.score : isBefore(a.number, b.number)
    }

    func takes(_ hit: SearchIndex.Hit) -> Bool { heap.count < most || most > 0 && isBetter(hit, heap[0]) }

    mutating func insert(_ hit: SearchIndex.Hit) {
        guard heap.count == most else {
            heap.append(hit)
            var at = heap.count - 1
            while at > 0, isBetter(heap[(at - 1) / 2], heap[at]) {
                heap.swapAt(at, (at - 1) / 2)
                at = (at - 1) / 2
            }
            return
        }
        heap[0] = hit
        var at = 0
        while true {
            var worst = at
            for child in [2 * at + 1, 2 * at + 2] where child < heap.count && isBetter(heap[worst], heap[child]) {
                worst = child
            }
            guard worst != at else { return }
            heap.swapAt(at, worst)
            at = worst
        }
    }

    var sorted: [SearchIndex.Hit] { heap.sorted { isBetter($0, $1) } }
}
