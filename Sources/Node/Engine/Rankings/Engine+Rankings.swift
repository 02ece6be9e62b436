import CRDT
import Gossip
import JSON

/// Connects `RankingTable` to the log and the quotas.
extension Engine {
    static let rankingsLimitName = "rankings_bytes"
    /// Rankings may fill the memory for documents divided by this number.
    private static let rankingsShare = 16
    /// How long a scope's ranking outlives its last change.
    private static let rankingLifetimeMs: UInt64 = 30 * 86_400_000

    // MARK: - Accepting events

    /// The reading to store in a new event that updates `patterns`; nil if the event counts for nothing.
    ///
    /// An event is never refused for the sake of the rankings, because its signals and its subscribers do not need them.
    mutating func rankingClock(for draft: some EventDraft, _ bytes: RawSpan, patterns: [[UInt8]]) -> UInt64? {
        guard let scope = draft.rankedScope else { return nil }
        return JSONText.withCanonical(scope, bytes) { scope in
            // No owner can be near its share while a quarter of the limit is used.
            let hasSpace = rankings.byteCount < rankingsLimit / 4
            let counts = hasSpace || rankings.hasCounts(for: patterns, in: scope) || admitToRankings()
            return counts ? rankings.nextReading(in: scope) : nil
        }
    }

    private var rankingsLimit: Int { memory.limit / Self.rankingsShare }

    /// Whether the caller may add patterns.
    private mutating func admitToRankings() -> Bool {
        let (owner, name) = (
            currentRequest.caller.isNode ? .operator : currentRequest.caller.owner, Self.rankingsLimitName
        )
        let refusal = quotas.check(
            Quota(rankingsLimit), name, for: owner, held: rankings.charges[owner], total: rankings.byteCount)
        if refusal != nil { quotas.refusals[name, default: 0] += 1 }
        return refusal == nil
    }

    var rankingsLevel: Level {
        Level(
            name: Self.rankingsLimitName, used: rankings.byteCount, limit: rankingsLimit,
            remedy:
                "forget a scope with DELETE /api/rankings/{scope}, or start the nodes with a larger --documents-bytes, "
                + "so that the outcomes of new patterns count")
    }

    // MARK: - Applying entries

    /// Counts the outcome in the event at a position, and charges its writer for the growth. Duplicates count too, because a
    /// sum cannot be undone.
    @inline(__always) mutating func applyToRankings(_ view: EventView, _ json: RawSpan, at position: Int) {
        guard view.rankingClock > 0 else { return }
        let stamp = cluster.log.stamp(at: position)
        let addedBytes = rankings.apply(view, json, at: stamp)
        guard addedBytes > 0 else { return }
        rankings.charge(addedBytes, in: json.extracting(view.address), to: owner(ofEventAt: position, stamp))
    }

    mutating func apply(ranking position: Int, _ body: Range<Int>, at stamp: HybridTimestamp) {
        guard let entry = cluster.log.read(position, { try? RankingEntry($0.extracting(body)) }) else {
            return counters.malformedPuts += 1
        }
        rankings.apply(entry, at: stamp)
    }

    // MARK: - Forgetting

    fileprivate mutating func write(_ entry: RankingEntry, _ reaction: inout Reaction) -> HybridTimestamp {
        let stamp = nextStamp(now: reaction.now)
        scratch.removeAll(keepingCapacity: true)
        entry.encode(into: &scratch)
        _ = write(.ranking, time: stamp.time, &reaction)
        applyNewEntries(&reaction)
        return stamp
    }

    /// Drops the scopes that no member has changed for 30 days. The age counts from the time up to which this node has all
    /// writes, so that a member that has just returned can first deliver its outcomes.
    mutating func expireRankings(_ reaction: inout Reaction) {
        guard cluster.settledMs > Self.rankingLifetimeMs, allows(.deleteByAge), awayMembers.isEmpty else { return }
        let time = (cluster.settledMs - Self.rankingLifetimeMs) << 16
        guard rankings.hasScope(unchangedAfter: time),
            coordinator(of: Array("rankings".utf8), preferred: nil) == replica
        else { return }
        _ = write(.expire(through: time), &reaction)
    }
}

extension LogReader {
    /// The ranking of a scope. Its patterns are canonical text.
    package func ranking(of scope: Name) -> Ranking {
        let text = scope.canonical
        return engine.rankings[text.span.bytes]
    }

    /// The scopes that have counts, in no particular order.
    package var rankedScopes: [Name] { engine.rankings.names }

    /// When a scope's ranking has last changed, in milliseconds since the Unix epoch.
    package func rankingUpdatedMs(of scope: Name) -> UInt64 {
        let text = scope.canonical
        return engine.cluster.log.leads.wallMs(atStampMs: engine.rankings.changed(text.span.bytes) >> 16)
    }
}

extension EventWriter {
    /// Makes every node forget the outcomes of a scope, including concurrent ones. This is a write, and cannot be staged.
    package mutating func forgetRanking(of scope: Name) -> HybridTimestamp {
        let text = scope.canonical
        let reading = engine.rankings[text.span.bytes].forgettingReading
        return engine.write(.advance(scope: text, reading: reading), &reaction)
    }
}
