import CRDT
import Gossip

/// Folds signal operations and drops tombstones once every member of the roster has read them.
///
/// A member that has been away for long does not hold them without end: past a memory limit they are compacted without
/// it, and counted. Its late operations can then only be approximated, and a late write may outlast a deletion that
/// it did not know of.
extension Engine {
    /// Operations or tombstones compacted in one turn, so that no turn is long.
    private static let choresPerTurn = 2_048
    /// The part of `--documents-bytes` that each kind of data may fill for absent members.
    private static let absentShare = 16
    /// The usual size of a tombstone, with its name and its place in the queue.
    private static let tombstoneBytes = 128

    /// The memory for absent members, in bytes: for operations, for tombstones, and for each kind of finished work.
    var bytesForAbsent: Int { settings.documentsBytes / Self.absentShare }

    /// Compacts a little. Returns whether more is due.
    mutating func compact(now: Instant) -> Bool {
        guard !isCatchingUp else { return false }
        let isWaiting = cluster.awaitsAbsent
        let keptBytes = isWaiting ? bytesForAbsent : 0
        let folds = signals.count > 0 && signals.byteCount > keptBytes
        let drops = documents.tombstoneCount > keptBytes / Self.tombstoneBytes
        let areMany = drops && documents.tombstoneCount > settings.replication.maximumTombstones
        let old = folds || areMany ? cluster.collectable(.operations, now: now) ?? 0 : 0

        let (operations, through) = (signals.operationCount, max(folds ? old : 0, signals.target))
        var hasMore = signals.count > 0 && through > 0 && signals.collapse(through: through, atMost: Self.choresPerTurn)
        let folded = operations - signals.operationCount
        counters.foldedOperations += folded

        var dropped = 0
        if drops {
            let dayOld = cluster.collectable(.tombstones, now: now) ?? 0
            tombstonesThrough = max(tombstonesThrough, dayOld, areMany ? old : 0)
            dropped = documents.collect(through: tombstonesThrough, atMost: Self.choresPerTurn)
            hasMore = hasMore || documents.isCollectionDue(through: tombstonesThrough)
        } else if isWaiting {
            tombstonesThrough = 0
        }
        counters.collectedTombstones += dropped
        if isWaiting { counters.compactedEarly += dropped + (folds ? folded : 0) }
        return hasMore
    }
}
