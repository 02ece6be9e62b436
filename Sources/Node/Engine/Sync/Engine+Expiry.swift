import CRDT
import Engine
import Gossip
import JSON

/// Deletion by age. It reaches every node and cannot be undone, so one wrong clock must not cause it.
extension Engine {
    /// When to try again if this node's clock is in doubt, in milliseconds since the Unix epoch; nil if it is not.
    package func clockDoubtMs(_ reaction: borrowing Reaction) -> UInt64? {
        cluster.trustsClock ? nil : nowMs(reaction) + 10_000
    }

    /// Deletes a finished task, vote or execution, and counts it if an absent member has not read its end.
    @discardableResult
    package mutating func forgetFinished(
        _ document: String, _ reaction: inout Reaction
    ) throws(NodeError) -> HybridTimestamp {
        let isEarly = cluster.awaitsAbsent && documents.fields(of: document).lastStampMs > cluster.settledMs
        let stamp = try put(document, [.remove], &reaction)
        if isEarly { counters.compactedEarly += 1 }
        return stamp
    }
}

extension [DocumentMap.Field] {
    /// The time of the latest write on the stamp clock, in milliseconds.
    var lastStampMs: UInt64 { map(\.stamp.milliseconds).max() ?? 0 }
}
