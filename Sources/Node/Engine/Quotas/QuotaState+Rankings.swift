import CRDT
import Gossip
import JSON

/// Connects `RankingTable` to the log and the quotas.
extension QuotaState {
    static let rankingsLimitName = "rankings_bytes"

    /// Rankings may fill the memory for documents divided by this number.
    private static let rankingsShare = 16

    /// The reading to store in a new event that updates `patterns`; nil if the event counts for nothing.
    ///
    /// An event is never refused for the sake of the rankings, because its signals and its subscribers do not need them.
    mutating func rankingClock(
        for draft: some EventDraft, _ bytes: RawSpan, patterns: [[UInt8]], _ learning: Learning,
        _ kernel: borrowing Kernel
    ) -> UInt64? {
        guard let scope = draft.rankedScope else { return nil }
        return JSONText.withCanonical(scope, bytes) { scope in
            // No owner can be near its share while a quarter of the limit is used.
            let hasSpace = learning.rankings.byteCount < rankingsLimit(learning, kernel) / 4
            let counts =
                hasSpace || learning.rankings.hasCounts(for: patterns, in: scope) || admitToRankings(learning, kernel)
            return counts ? learning.rankings.nextReading(in: scope) : nil
        }
    }

    private func rankingsLimit(_ learning: Learning, _ kernel: borrowing Kernel) -> Int {
        memory(learning, kernel).limit / Self.rankingsShare
    }

    /// Whether the caller may add patterns.
    private mutating func admitToRankings(_ learning: Learning, _ kernel: borrowing Kernel) -> Bool {
        let (owner, name) = (
            kernel.currentRequest.caller.isNode ? .operator : kernel.currentRequest.caller.owner, Self.rankingsLimitName
        )
        let refusal = check(
            Quota(rankingsLimit(learning, kernel)), name, for: owner, held: learning.rankings.charges[owner],
            total: learning.rankings.byteCount)
        if refusal != nil { refusals[name, default: 0] += 1 }
        return refusal == nil
    }

    func rankingsLevel(_ learning: Learning, _ kernel: borrowing Kernel) -> Level {
        Level(
            name: Self.rankingsLimitName, used: learning.rankings.byteCount, limit: rankingsLimit(learning, kernel),
            remedy:
                "forget a scope with DELETE /api/rankings/{scope}, or start the nodes with a larger --documents-bytes, "
                + "so that the outcomes of new patterns count")
    }
}
