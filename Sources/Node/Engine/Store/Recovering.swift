import CRDT
import Gossip

/// The state of a node that has read entries from its disk but cannot apply them, because earlier entries are lost or
/// because it stopped in the middle of a snapshot merge.
///
/// The node fetches the missing entries from its peers like any node that is behind, and serves no requests meanwhile.
/// It then applies the blocked entries that no peer had, and treats any entries that are still missing as lost. A state
/// with gaps could expose part of an atomic write, so a damaged node does this only after it has reached every member
/// of the roster.
struct Recovering: Sendable {
    var blocked: [SnapshotPart]
    /// The last entry of each log that is blocked, or included in a postponed merge.
    let ends: VersionVector
    /// Whether the disk is damaged and the operator has not passed `--accept-loss`.
    let needsPeer: Bool
    /// Without `needsPeer`, the node waits for absent members only until this time.
    let until: Instant
    /// In disk order.
    var postponed: [PostponedMerge] = []
}

/// A peer's snapshot on a damaged disk, whose merge would skip entries that the node has lost or cannot apply.
///
/// The snapshot omits the pinned events and the ids that the node had when it arrived. After the merge, the version
/// vector would cover them, and no peer would send them again. So it is merged only if no peer can replace it.
struct PostponedMerge: Sendable {
    let parts: [SnapshotPart]
    let heads: Heads
}
