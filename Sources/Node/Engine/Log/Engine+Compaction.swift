import CRDT
import Gossip

/// Garbage collection: adds old signal operations to their signals' totals and discards them, and drops tombstones,
/// once every member of the cluster has received them.
///
/// An absent member cannot block this forever. Above a memory limit the data is compacted anyway, which
/// `Counters.compactedEarly` records. Operations that arrive late from that member can then only be approximated, and a
/// late write may survive a deletion that the member never received.
extension Engine {
    /// The maximum number of operations or tombstones compacted at once, so that the event loop is never blocked for
    /// long.
    private static let compactionsPerTurn = 2_048
    /// Each kind of data kept for absent members may fill `--documents-bytes` divided by this number.
    private static let absentShare = 16
    /// The typical memory use of a tombstone, including its name and its queue entry.
    private static let tombstoneBytes = 128

    /// The memory limit for data that is retained only because a member is absent. It applies separately to signal
    /// operations, to tombstones and to each kind of finished work.
    var bytesForAbsent: Int { settings.documentsBytes / Self.absentShare }

    /// Compacts one batch. Returns whether more work is due.
    mutating func compact(now: Instant) -> Bool {
        guard allows(.read), allows(.delete) else { return false }
        let isWaiting = cluster.awaitsAbsent
        let keptBytes = isWaiting ? bytesForAbsent : 0
        let folds = signals.map.count > 0 && signals.map.byteCount > keptBytes
        let drops = documents.tombstoneCount > keptBytes / Self.tombstoneBytes
        let areMany = drops && documents.tombstoneCount > settings.replication.maximumTombstones
        let old = folds || areMany ? cluster.collectable(.operations, now: now) ?? 0 : 0

        let (folded, hasMoreSignals) = signals.compact(through: folds ? old : 0, atMost: Self.compactionsPerTurn)
        var hasMore = hasMoreSignals
        counters.foldedOperations += folded

        var dropped = 0
        if drops {
            let dayOld = cluster.collectable(.tombstones, now: now) ?? 0
            tombstonesThrough = max(tombstonesThrough, dayOld, areMany ? old : 0)
            dropped = documents.collect(through: tombstonesThrough, atMost: Self.compactionsPerTurn)
            hasMore = hasMore || documents.isCollectionDue(through: tombstonesThrough)
        } else if isWaiting {
            tombstonesThrough = 0
        }
        counters.collectedTombstones += dropped
        if isWaiting { counters.compactedEarly += dropped + (folds ? folded : 0) }
        return hasMore
    }

    /// Runs the deletions that have to scan all documents or scopes, once a minute.
    mutating func sweep(_ reaction: inout Reaction) {
        guard sweepDue <= reaction.now, allows(.decide), allows(.delete) else { return }
        sweepDue = reaction.now.advanced(milliseconds: 60_000)
        removeOrphans(&reaction)
        expireRankings(&reaction)
    }

    /// Deletes the fields that were written to a document concurrently with its removal, once all members have applied
    /// them. No reader sees them, but they keep their blobs.
    private mutating func removeOrphans(_ reaction: inout Reaction) {
        let through = cluster.settledMs << 16
        for (name, last) in documents.orphans(through: through, atMost: Self.compactionsPerTurn)
        where coordinator(of: Array(name.utf8), preferred: nil) == replica {
            _ = try? put(name, [.expireDocument(written: last)], &reaction)
        }
    }
}
