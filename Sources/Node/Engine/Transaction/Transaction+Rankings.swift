import CRDT
import Gossip
import JSON

extension LogReader {
    /// The ranking of a scope. Its patterns are canonical text.
    package func ranking(of scope: Name) -> Ranking {
        let text = scope.canonical
        return engine.learning.rankings[text.span.bytes]
    }

    /// The scopes that have counts, in no particular order.
    package var rankedScopes: [Name] { engine.learning.rankings.names }

    /// When a scope's ranking has last changed, in milliseconds since the Unix epoch.
    package func rankingUpdatedMs(of scope: Name) -> UInt64 {
        let text = scope.canonical
        return engine.kernel.cluster.log.leads.wallMs(
            atStampMs: engine.learning.rankings.changed(text.span.bytes) >> 16)
    }
}

extension EventWriter {
    /// Makes every node forget the outcomes of a scope, including concurrent ones. This is a write, and cannot be staged.
    package mutating func forgetRanking(of scope: Name) -> HybridTimestamp {
        let text = scope.canonical
        let reading = engine.learning.rankings[text.span.bytes].forgettingReading
        return engine.append(.ranking, RankingEntry.advance(scope: text, reading: reading).encoded, &reaction)
    }
}
