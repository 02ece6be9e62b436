import CRDT
import JSON

/// The rankings of all scopes: for each pattern, the counts of its successes and failures (docs/reference/rankings.md).
///
/// Like signals, rankings are derived from SEMP events. The accepting node stores a reading of the scope's clock in a reward or
/// penalty, and every node then counts that event. The table is a lattice, so snapshots merge without a causal context.
/// Expiry keeps it one: a single time, `expiredThrough`, is the tombstone of all scopes that have not changed since.
///
/// An outcome that is concurrent with the expiry of its scope leaves some nodes with the old counts, and others without. The
/// peers then find that their `digest`s differ, and merge their states.
///
/// This type knows neither the log nor the callers. `Learning` connects it to both. Scopes and patterns are
/// canonical JSON text.
package struct RankingTable: Sendable {
    struct Scope: Sendable {
        /// The memory of a scope without patterns, besides its name.
        static let emptyBytes = 384

        var ranking = Ranking()
        /// The hybrid time of the last outcome or deletion.
        var changed: UInt64 = 0
        /// The bytes that each owner's events have added. This is an estimate, and may differ between nodes.
        var charges = SharedPool()
        /// A cache of `ranking.digest`.
        var digest: UInt64?
    }

    private(set) var scopes = ByteMap<Scope>()
    /// A hybrid time. Every scope has changed after it.
    private(set) var expiredThrough: UInt64 = 0
    /// The sum of the scopes' `charges`.
    private(set) var charges = SharedPool()
    /// The memory of all scopes, without spare capacity.
    private(set) var byteCount = 0
    /// The number of patterns with counts, in all scopes.
    private(set) var patternCount = 0

    // MARK: - Reading

    /// The ranking of a scope, which is empty if the scope is unknown.
    package subscript(scope: RawSpan) -> Ranking {
        scopes.index(of: scope).map { scopes.values[$0].ranking } ?? Ranking()
    }

    /// The scopes that have counts.
    package var names: [Name] {
        zip(scopes.keys, scopes.values).compactMap { name, scope in
            scope.ranking.counters.count > 0 ? Name(canonical: name.span.bytes) : nil
        }
    }

    /// The hybrid time of a scope's last outcome or deletion; 0 if the scope is unknown.
    func changed(_ scope: RawSpan) -> UInt64 { scopes.index(of: scope).map { scopes.values[$0].changed } ?? 0 }

    func nextReading(in scope: RawSpan) -> UInt64 {
        scopes.index(of: scope).map { scopes.values[$0].ranking.nextReading } ?? Ranking().nextReading
    }

    func hasCounts(for patterns: [[UInt8]], in scope: RawSpan) -> Bool {
        let counters = self[scope].counters
        return patterns.allSatisfy { counters.index(of: $0.span.bytes) != nil }
    }

    func hasScope(unchangedAfter time: UInt64) -> Bool { scopes.values.contains { $0.changed <= time } }

    /// A hash of the replicated state, for the comparison with a peer.
    mutating func digest() -> UInt64 {
        scopes.values.indices.reduce(0) { sum, index in
            let digest = scopes.values[index].digest ?? scopes.values[index].ranking.digest
            scopes.values[index].digest = digest
            let name = scopes.keys[index]
            return sum &+ XXH64.hash(name.span.bytes, seed: digest)
        }
    }

    // MARK: - Writing

    /// Counts an event for each of its patterns, if it has a reading. Returns the bytes by which the table has grown.
    /// Applying it again changes nothing.
    mutating func apply(_ event: EventView, _ json: RawSpan, at stamp: HybridTimestamp) -> Int {
        guard let outcome = event.outcome else { return 0 }
        return update(json.extracting(event.address), at: stamp.time) { ranking in
            event.eachPattern(json) { ranking.record(outcome, of: $0, reading: event.rankingClock, at: stamp) }
        }
    }

    mutating func apply(_ entry: RankingEntry, at stamp: HybridTimestamp) {
        switch entry {
        case .advance(let scope, let reading): update(scope.span.bytes, at: stamp.time) { $0.advance(to: reading) }
        case .expire(let time): expire(through: time)
        }
    }

    /// Charges an owner for bytes that `apply` has added to a scope.
    mutating func charge(_ bytes: Int, in scope: RawSpan, to owner: Owner) {
        guard let index = scopes.index(of: scope), !owner.isOperator else { return }
        charge(bytes, at: index, to: owner)
    }

    private mutating func charge(_ bytes: Int, at index: Int, to owner: Owner) {
        scopes.values[index].charges.add(bytes, to: owner)
        charges.add(bytes, to: owner)
    }

    /// Changes a scope's ranking, and returns the bytes by which the table has grown.
    @discardableResult @inline(__always)
    private mutating func update(_ scope: RawSpan, at time: UInt64, _ change: (inout Ranking) -> Void) -> Int {
        guard time > expiredThrough else { return 0 }
        let count = scopes.count
        let index = scopes.index(of: scope, default: Scope())
        let before = index < count ? byteCount(at: index) : 0
        patternCount -= scopes.values[index].ranking.counters.count
        change(&scopes.values[index].ranking)
        patternCount += scopes.values[index].ranking.counters.count
        scopes.values[index].changed = max(scopes.values[index].changed, time)
        scopes.values[index].digest = nil
        let growth = byteCount(at: index) - before
        byteCount += growth
        if growth < 0 { limitCharges(at: index, to: scopes.values[index].ranking.byteCount) }
        return growth
    }

    private func byteCount(at index: Int) -> Int {
        Scope.emptyBytes + scopes.keys[index].count + scopes.values[index].ranking.byteCount
    }

    /// Lowers a scope's charges in proportion, until their sum is at most `limit`.
    private mutating func limitCharges(at index: Int, to limit: Int) {
        let old = scopes.values[index].charges
        guard old.total > limit else { return }
        let fraction = Double(limit) / Double(old.total)
        for (owner, bytes) in old.held { charge(Int(Double(bytes) * fraction) - bytes, at: index, to: owner) }
    }

    private mutating func expire(through time: UInt64) {
        guard time > expiredThrough else { return }
        expiredThrough = time
        for index in scopes.values.indices where scopes.values[index].changed <= time {
            limitCharges(at: index, to: 0)
            byteCount -= byteCount(at: index)
            patternCount -= scopes.values[index].ranking.counters.count
        }
        scopes.removeAll { $0.changed <= time }
    }

    // MARK: - Snapshots

    /// The position of a snapshot in the table.
    struct Walk: Sendable {
        fileprivate var scope = 0, pattern = 0
    }

    /// Whether a snapshot needs no chunk.
    var isEmpty: Bool { scopes.count == 0 && expiredThrough == 0 }

    /// Appends a chunk of about `limit` bytes, and returns whether more follow.
    ///
    /// A chunk is `expiredThrough` (8 bytes), followed by rows. A row has a scope's name (varint length), `changed` (8 bytes), a
    /// piece of its ranking, and a list (varint count) of owners (varint length) with their charges (varint). Only the last
    /// row of a scope has charges.
    func encodeChunk(_ walk: inout Walk, atMost limit: Int, into out: inout [UInt8]) -> Bool {
        out.append(littleEndian: expiredThrough)
        while walk.scope < scopes.count, out.count < limit {
            let (name, scope, free) = (scopes.keys[walk.scope], scopes.values[walk.scope], limit - out.count)
            out.append(varint: UInt64(name.count))
            out += name
            out.append(littleEndian: scope.changed)
            walk.pattern = scope.ranking.encode(from: walk.pattern, atMost: free, into: &out)
            let isLast = walk.pattern == scope.ranking.counters.count
            let charged = isLast ? scope.charges.held.sorted { $0.key < $1.key } : []
            out.append(varint: UInt64(charged.count))
            for (owner, bytes) in charged {
                out.append(text: owner.key.text)
                out.append(varint: UInt64(bytes))
            }
            if isLast { walk = Walk(scope: walk.scope + 1) }
        }
        return walk.scope < scopes.count
    }

    /// Merges a chunk of `encodeChunk`. Both sides may have charged an owner for the same events, so the larger sum wins.
    mutating func merge(chunk bytes: RawSpan) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        expire(through: try cursor.u64(bytes))
        while cursor.remaining > 0 {
            let name = bytes.extracting(try cursor.block(bytes, limit: .max))
            let (changed, theirs) = (try cursor.u64(bytes), try Ranking(&cursor, bytes))
            update(name, at: changed) { $0.merge(theirs) }
            let index = changed > expiredThrough ? scopes.index(of: name) : nil
            for _ in 0..<(try cursor.count(bytes, limit: .max)) {
                let owner = Owner(key: Name(try cursor.text(bytes, limit: DocumentMap.maximumNameBytes)))
                // The limit keeps a peer's numbers from overflowing a sum.
                let sum = try cursor.count(bytes, limit: 1 << 40)
                if let index { charge(max(0, sum - scopes.values[index].charges[owner]), at: index, to: owner) }
            }
            if let index { limitCharges(at: index, to: byteCount(at: index)) }
        }
    }
}
