import CRDT
import Gossip

/// Finds texts by their words: an inverted index, ranked by BM25. The caller numbers the texts.
///
/// Robertson and Zaragoza, "The Probabilistic Relevance Framework: BM25 and Beyond" (2009), equation 3.15, with k₁ =
/// 1.2 and b = 0.75. The score of a text D for a query with the distinct terms Q is
///
///     score(D) = Σ idf(t) · f / (f + k₁ · (1 − b + b · |D| / avg)) / Σ idf(t)       over t in Q
///     idf(t)   = log(1 + (n − n(t) + 0.5) / (n(t) + 0.5))
///
/// where f is the number of times that t occurs in D, |D| the number of terms in D, avg the mean of |D| over all texts,
/// n the number of texts, and n(t) the number of texts with t. This idf stays above zero however common a term is. The
/// factor k₁ + 1 of the paper is left out. So a term adds less than its idf, the sum of all idf is an upper bound, and
/// scores lie in 0 … 1. A term of the query that no text has lowers all scores alike. The base of the logarithm does
/// not matter. A term that is repeated in a query counts once, and only the first `maximumTerms` count.
///
/// All nodes that have the same texts compute the same scores, to the last bit: terms are added up in the order of
/// their bytes, and the numbers of texts have no influence. A query takes time proportional to the number of texts that
/// have its terms; adding and removing a text, to the number of its terms.
package struct TextIndex: Sendable {
    /// Further terms of a query are ignored.
    package static let maximumTerms = 64
    /// The indexing cost: how many bytes of text count as one `Meter` step.
    package static let bytesPerStep = 1
    private static let k1 = 1.2
    private static let b = 0.75

    private struct Posting: Sendable {
        let text: UInt32
        /// The term frequency in the text.
        let count: UInt32
    }

    private struct Text: Sendable {
        /// The ids of the text's distinct terms, in ascending order.
        var terms: [UInt32] = []
        /// The number of terms, with repetitions.
        var length = 0
        var exists = false
    }

    private var terms = ByteMap<()>()
    /// The posting list of each term id, sorted by text number.
    private var postings: [[Posting]] = []
    private var texts: [Text] = []
    private var liveTerms = 0
    private var totalLength = 0
    private var totalPostings = 0
    private var termBytes = 0
    /// Scratch space for the scores of the current query, by text number. All are zero between queries.
    private var scores: [Double] = []

    package init() {}

    package private(set) var count = 0
    /// The number of distinct terms in all texts.
    package var termCount: Int { liveTerms }
    /// The approximate memory use, in bytes.
    package var byteCount: Int {
        // Each posting also has a 4-byte term id in `texts`. The factor 3/2 allows for the arrays' spare capacity.
        totalPostings * (MemoryLayout<Posting>.stride + 4) * 3 / 2
            // A term's text and posting list are separate allocations, each with a 32-byte header.
            + termBytes + terms.count * 112 + texts.count * 64
    }

    // MARK: - Changing

    /// Indexes a text, which may have several parts, and replaces any text with the same number. Numbers should be
    /// small, because they are array indexes.
    package mutating func set(_ number: UInt32, _ parts: [String]) {
        remove(number)
        while texts.count <= Int(number) {
            texts.append(Text())
            scores.append(0)
        }
        var found: [UInt32] = []
        for part in parts {
            SearchTerms.forEach(in: part) { term in found.append(self.number(of: term)) }
        }
        found.sort()
        var text = Text(length: found.count, exists: true)
        var at = 0
        while at < found.count {
            var end = at + 1
            while end < found.count, found[end] == found[at] { end += 1 }
            text.terms.append(found[at])
            insert(Posting(text: number, count: UInt32(end - at)), Int(found[at]))
            at = end
        }
        texts[Int(number)] = text
        totalLength += text.length
        totalPostings += text.terms.count
        count += 1
    }

    /// Removes a text; nothing happens if there is none of that number.
    package mutating func remove(_ number: UInt32) {
        guard Int(number) < texts.count, texts[Int(number)].exists else { return }
        let text = texts[Int(number)]
        texts[Int(number)] = Text()
        for term in text.terms {
            let at = position(of: number, in: postings[Int(term)])
            postings[Int(term)].remove(at: at)
            if postings[Int(term)].isEmpty {
                postings[Int(term)] = []
                liveTerms -= 1
            }
        }
        totalLength -= text.length
        totalPostings -= text.terms.count
        count -= 1
        // Compact the dictionary once unused terms dominate it.
        if terms.count > 2 * liveTerms + 4_096 { renumber() }
    }

    private mutating func number(of term: RawSpan) -> UInt32 {
        let number = terms.index(of: term, default: ())
        if number == postings.count {
            postings.append([])
            termBytes += term.byteCount
        }
        return UInt32(number)
    }

    private mutating func insert(_ posting: Posting, _ term: Int) {
        if postings[term].isEmpty { liveTerms += 1 }
        if let last = postings[term].last, last.text > posting.text {
            postings[term].insert(posting, at: position(of: posting.text, in: postings[term]))
        } else {
            postings[term].append(posting)
        }
    }

    /// The index or insertion point of a text in a posting list.
    private func position(of text: UInt32, in list: [Posting]) -> Int {
        list.partitionPoint { $0.text >= text }
    }

    /// Removes unused terms from the dictionary and renumbers the others.
    private mutating func renumber() {
        var kept = ByteMap<()>()
        var lists: [[Posting]] = []
        var numbers = Array(repeating: UInt32.max, count: terms.count)
        termBytes = 0
        for old in numbers.indices where !postings[old].isEmpty {
            let key = terms.keys[old]
            numbers[old] = UInt32(kept.index(of: key.span.bytes, default: ()))
            lists.append(postings[old])
            termBytes += key.count
        }
        (terms, postings) = (kept, lists)
        for text in texts.indices {
            // The new ids have the same order as the old ones, so each text's list stays sorted.
            for at in texts[text].terms.indices { texts[text].terms[at] = numbers[Int(texts[text].terms[at])] }
        }
    }

    // MARK: - Finding

    /// Calls `body` with each text that has a term of the query, and with its score, in no particular order.
    package mutating func forEachMatch(_ query: String, _ body: (_ text: UInt32, _ score: Double) -> Void) {
        let wanted = Self.terms(of: query)
        guard count > 0, !wanted.isEmpty else { return }
        let average = Double(max(totalLength, 1)) / Double(count)
        let perTerm = Self.k1 * Self.b / average
        var touched: [UInt32] = []
        var bound = 0.0
        for term in wanted {
            let list = terms.index(of: term.span.bytes).map { postings[$0] } ?? []
            let idf = log10(1 + (Double(count - list.count) + 0.5) / (Double(list.count) + 0.5))
            bound += idf
            for posting in list {
                let text = Int(posting.text)
                let often = Double(posting.count)
                if scores[text] == 0 { touched.append(posting.text) }
                let norm = Self.k1 * (1 - Self.b) + perTerm * Double(texts[text].length)
                scores[text] += idf * (often / (often + norm))
            }
        }
        for text in touched {
            body(text, min(scores[Int(text)] / bound, 1))
            scores[Int(text)] = 0
        }
    }

    /// The distinct terms of a query, in byte order.
    package static func terms(of query: String) -> [[UInt8]] {
        var seen: Set<[UInt8]> = []
        SearchTerms.forEach(in: query) { term in
            if seen.count < maximumTerms { seen.insert(term.withUnsafeBytes { Array($0) }) }
        }
        return seen.sorted { $0.lexicographicallyPrecedes($1) }
    }
}
