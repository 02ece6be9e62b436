import Gossip

/// The snapshots in transit, and the merge of one that has arrived.
///
/// A peer's snapshot is collected in `incoming`, and becomes `merge` when it is complete. Both can happen while the
/// engine is `recovering`, because a damaged node repairs itself from its peers.
struct SnapshotTransfers: Sendable {
    var outgoing: [LinkID: Snapshot] = [:]
    var incoming: Engine.IncomingSnapshot?
    var merge: Merge?
    /// Whether the current merge interrupts a node that was serving clients, as opposed to a new or recovering node.
    var isMergingIntoState = false
    /// The last event loop iteration in which the merge made progress.
    var mergeTurn: Instant?
    /// When a peer's state last differed, and the number of merges before the current series of mismatches.
    var mismatches = (last: Instant(microseconds: 0), mergesBefore: 0)

    func checkInvariants() {
        precondition(merge != nil || !isMergingIntoState, "clients wait for a merge that has ended")
    }
}
