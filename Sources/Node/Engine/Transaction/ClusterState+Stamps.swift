import CRDT

extension ClusterState {
    /// Whether this node is up to date, is not leaving, and has room in its journal.
    package var canServe: Bool { engine.canServe }

    /// A stamp that no other node or call gets, for names that must be unique and ordered by time.
    package mutating func uniqueStamp() -> HybridTimestamp { engine.nextStamp(now: reaction.now) }
}
