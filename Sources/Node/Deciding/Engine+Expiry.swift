import CRDT
import Engine
import Gossip

/// Deletion by age. It reaches every node and cannot be undone, so one wrong clock must not cause it.
extension Engine {
    /// When to try again if this node's clock is in doubt, in milliseconds since the Unix epoch; nil if it is not.
    package func clockDoubtMs(_ reaction: borrowing Reaction) -> UInt64? {
        cluster.trustsClock ? nil : nowMs(reaction) + 10_000
    }

    /// Until when a finished document has to stay, in milliseconds since the Unix epoch; nil if it may be deleted now.
    ///
    /// `dueMs` is `keptMs` after its end, by the clock of the node that ended it. That clock may have been behind, so
    /// the document's last stamp has to be as old.
    package func keptUntilMs(
        _ document: String, dueMs: UInt64, keptMs: UInt64, _ reaction: borrowing Reaction
    ) -> UInt64? {
        let nowMs = nowMs(reaction)
        guard dueMs <= nowMs else { return dueMs }
        let lastMs = documents.fields(of: document).map(\.stamp.milliseconds).max() ?? 0
        let ageMs = cluster.stampMs(reaction.now) - min(lastMs, cluster.stampMs(reaction.now))
        return ageMs < keptMs ? nowMs + keptMs - ageMs : clockDoubtMs(reaction)
    }
}
