/// Learns which of several approaches, called *patterns*, succeeds most often, from the outcomes at any number of replicas.
///
/// ```swift
/// var ranking = Ranking()
/// let pattern = ranking.choose(among: ["regex", "parser"], using: &generator)!
/// ranking.record(.success, of: pattern, reading: ranking.nextReading, at: stamp)
/// ranking.merge(rankingOfAnotherReplica)
/// ```
///
/// Old outcomes fade with new outcomes, and not with time. Each outcome advances a logical ``clock``, and an
/// ``OutcomeCounter`` for each pattern weighs its outcomes by that clock. A ranking thus remembers about 60 outcomes for each
/// pattern, however often they occur. Choosing by these counts is discounted Thompson sampling (Raj and Kalyani, "Taming
/// Non-stationary Bandits: A Bayesian Approach", 2017).
///
/// Replicas can exchange their states, or their calls of `record`, or both. Patterns are
/// compared by their UTF-8 bytes.
public struct Ranking: Mergeable, Sendable {
    /// The number of outcomes for each pattern after which a weight has fallen by the factor e.
    private static let memory: UInt64 = 60
    /// The clock advances as if there were at least this many patterns, so that the first ones do not fade too fast.
    private static let minimumPatterns = 3
    /// The memory of a pattern besides its name and its sums: its entry in the table, and two array headers.
    private static let bytesPerPattern = 96

    /// The highest reading so far, in units of which ``OutcomeCounter/clockUnit`` make one.
    public private(set) var clock: UInt64 = 0
    /// No counter is empty, and none has outcomes that have faded at `clock`.
    package private(set) var counters = ByteMap<OutcomeCounter>()
    /// The memory of the patterns and their counters, in bytes, without spare capacity.
    package private(set) var byteCount = 0

    /// Creates a ranking without outcomes.
    public init() {}

    // MARK: - Writing

    /// The reading for a new outcome at this replica.
    public var nextReading: UInt64 {
        let patterns = UInt64(max(Self.minimumPatterns, counters.count))
        return reading(after: max(1, OutcomeCounter.clockUnit / (Self.memory * patterns)))
    }

    /// The reading to pass to ``advance(to:)`` to forget all outcomes. It is 100 units ahead, so it also covers at least
    /// 10,000 outcomes that other replicas record concurrently.
    public var forgettingReading: UInt64 { reading(after: 100 * OutcomeCounter.clockUnit) }

    private func reading(after distance: UInt64) -> UInt64 { min(clock + distance, OutcomeCounter.maximumReading) }

    /// Counts an outcome. Those of one replica must be recorded in the order of their stamps; a repeated one is ignored.
    ///
    /// - Parameter reading: The ``nextReading`` of the replica at which the outcome has occurred.
    public mutating func record(_ outcome: TrialOutcome, of pattern: String, reading: UInt64, at stamp: HybridTimestamp)
    {
        let name = Array(pattern.utf8)
        record(outcome, of: name.span.bytes, reading: reading, at: stamp)
    }

    package mutating func record(
        _ outcome: TrialOutcome, of pattern: RawSpan, reading: UInt64, at stamp: HybridTimestamp
    ) {
        advance(to: reading)
        guard !OutcomeCounter.hasFaded(reading, at: clock) else { return }
        update(pattern) { $0.add(outcome, reading: reading, at: stamp) }
    }

    /// Raises the clock to a reading, unless it is there already. Patterns whose outcomes have all faded are removed.
    ///
    /// - Parameter reading: At most ``OutcomeCounter/maximumReading``.
    public mutating func advance(to reading: UInt64) {
        precondition(reading <= OutcomeCounter.maximumReading, "the reading \(reading) is too high")
        let beginsEra = OutcomeCounter.era(of: reading) > OutcomeCounter.era(of: clock)
        clock = max(clock, reading)
        guard beginsEra else { return }
        for index in counters.values.indices { counters.values[index].dropFaded(at: clock) }
        counters.removeAll(where: \.isEmpty)
        byteCount = zip(counters.keys, counters.values).reduce(0) {
            $0 + Self.bytesPerPattern + $1.0.count + $1.1.byteCount
        }
    }

    /// Changes the counter of a pattern, which must not be empty afterwards.
    @inline(__always) private mutating func update(_ pattern: RawSpan, _ change: (inout OutcomeCounter) -> Void) {
        let index = counters.index(of: pattern, default: OutcomeCounter())
        let before = counters.values[index].byteCount
        change(&counters.values[index])
        byteCount += counters.values[index].byteCount - before
        if before == 0 { byteCount += Self.bytesPerPattern + pattern.byteCount }
    }

    /// Merges the clock and the counters of `other`, and returns whether anything changed.
    @discardableResult public mutating func merge(_ other: borrowing Ranking) -> Bool {
        var changed = clock < other.clock
        advance(to: other.clock)
        for (pattern, counter) in zip(other.counters.keys, other.counters.values) {
            changed = merge(counter, of: pattern.span.bytes) || changed
        }
        return changed
    }

    @discardableResult private mutating func merge(_ counter: OutcomeCounter, of pattern: RawSpan) -> Bool {
        var (counter, changed) = (counter, false)
        counter.dropFaded(at: clock)
        if !counter.isEmpty { update(pattern) { changed = $0.merge(counter) } }
        return changed
    }

    // MARK: - Reading

    /// The counts of a pattern, which are zero if it is unknown.
    public func counts(of pattern: String) -> OutcomeCounts {
        let name = Array(pattern.utf8)
        return counts(of: name.span.bytes)
    }

    package func counts(of pattern: RawSpan) -> OutcomeCounts {
        counters.index(of: pattern).map { counters.values[$0].counts(at: clock) } ?? OutcomeCounts()
    }

    /// All patterns that have counts, with the highest success rate first, and equal ones by name.
    public var standings: [(pattern: String, counts: OutcomeCounts)] {
        order.map { (String(decoding: counters.keys[$0], as: UTF8.self), counters.values[$0].counts(at: clock)) }
    }

    /// The indices of `counters` in the order of `standings`.
    package var order: [Int] {
        let rates = counters.values.map { $0.counts(at: clock).successRate }
        return rates.indices.sorted {
            rates[$0] == rates[$1]
                ? counters.keys[$0].lexicographicallyPrecedes(counters.keys[$1]) : rates[$0] > rates[$1]
        }
    }

    /// Chooses a pattern with the probability that it is the best one: it draws a success rate for each, and the highest
    /// wins. Returns nil only if `patterns` is empty.
    ///
    /// See Thompson, "On the likelihood that one unknown probability exceeds another" (Biometrika 25, 1933).
    public func choose(among patterns: [String], using generator: inout some RandomNumberGenerator) -> String? {
        choose(among: patterns, named: { Array($0.utf8) }, using: &generator)
    }

    package func choose<Candidate>(
        among candidates: [Candidate], named name: (Candidate) -> [UInt8],
        using generator: inout some RandomNumberGenerator
    ) -> Candidate? {
        let draws = candidates.map(name).map { counts(of: $0.span.bytes).sample(using: &generator) }
        return zip(candidates, draws).max { $0.1 < $1.1 }?.0
    }

    /// Whether two rankings have the same clock and counters.
    public static func == (a: Ranking, b: Ranking) -> Bool {
        a.clock == b.clock && a.counters.count == b.counters.count
            && zip(a.counters.keys, a.counters.values).allSatisfy { pattern, counter in
                b.counters.index(of: pattern.span.bytes).map { b.counters.values[$0] } == counter
            }
    }

    /// A hash that is the same for equal rankings, in every process.
    package var digest: UInt64 {
        var encoded: [UInt8] = []
        return counters.keys.indices.reduce(XXH64.avalanche(clock)) { sum, index in
            encoded.removeAll(keepingCapacity: true)
            encode(patternAt: index, into: &encoded)
            return sum &+ XXH64.hash(encoded.span.bytes)
        }
    }
}

extension Ranking {
    /// Appends the clock and the number of patterns as varints. Each pattern follows as a varint length, its name, and the
    /// output of ``OutcomeCounter/encode(into:)``. The order of the patterns is unspecified.
    public func encode(into out: inout [UInt8]) { _ = encode(from: 0, atMost: .max, into: &out) }

    /// Encodes a ranking with only the patterns from an index of `counters` on, until they fill `limit` bytes. Returns the
    /// index at which to continue. Merging all such pieces gives the whole.
    package func encode(from start: Int, atMost limit: Int, into out: inout [UInt8]) -> Int {
        var (patterns, end) = ([UInt8](), start)
        while end < counters.count, patterns.count < limit {
            encode(patternAt: end, into: &patterns)
            end += 1
        }
        out.append(varint: clock)
        out.append(varint: UInt64(end - start))
        out += patterns
        return end
    }

    private func encode(patternAt index: Int, into out: inout [UInt8]) {
        out.append(varint: UInt64(counters.keys[index].count))
        out += counters.keys[index]
        counters.values[index].encode(into: &out)
    }

    /// Decodes the output of ``encode(into:)`` and advances the cursor past it.
    ///
    /// - Throws: ``DecodeError`` if the input is truncated or malformed.
    public init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        clock = try cursor.varint(bytes)
        guard clock <= OutcomeCounter.maximumReading else { throw .badValue(field: "clock") }
        for _ in 0..<(try cursor.count(bytes, limit: .max)) {
            let (pattern, counter) = (try cursor.block(bytes, limit: .max), try OutcomeCounter(&cursor, bytes))
            guard counter.highestReading <= clock else { throw .badValue(field: "reading") }
            merge(counter, of: bytes.extracting(pattern))
        }
    }
}
