import CRDT
import Gossip
import JSON

/// Garbage collection: adds old signal operations to their signals' totals and discards them, and drops tombstones,
/// once every member of the cluster has received them.
///
/// An absent member cannot block this forever. Above a memory limit the data is compacted anyway, which
/// `NodeCounters.compactedEarly` records. Operations that arrive late from that member can then only be approximated, and a
/// late write may survive a deletion that the member never received.
struct Compaction: Sendable {
    /// Tombstones whose hybrid timestamp is at most this value may be garbage-collected.
    private var tombstonesThrough: UInt64 = 0

    /// When to search for orphaned fields and expired rankings again.
    private var sweepDue = Instant(microseconds: 0)

    /// The maximum number of operations or tombstones compacted at once, so that the event loop is never blocked for
    /// long.
    private static let compactionsPerTurn = 2_048

    /// The typical memory use of a tombstone, including its name and its queue entry.
    private static let tombstoneBytes = 128

    /// Compacts one batch. Returns whether more work is due.
    mutating func compact(now: Instant, _ learning: inout Learning, _ kernel: inout Kernel) -> Bool {
        guard kernel.allows(.read), kernel.allows(.delete) else { return false }
        let isWaiting = kernel.cluster.awaitsAbsent
        let keptBytes = isWaiting ? kernel.bytesForAbsent : 0
        let folds = learning.signals.map.count > 0 && learning.signals.map.byteCount > keptBytes
        let drops = kernel.documents.tombstoneCount > keptBytes / Self.tombstoneBytes
        let areMany = drops && kernel.documents.tombstoneCount > kernel.settings.replication.maximumTombstones
        let old = folds || areMany ? kernel.cluster.collectable(.operations, now: now) ?? 0 : 0

        let (folded, hasMoreSignals) = learning.compact(through: folds ? old : 0, atMost: Self.compactionsPerTurn)
        var hasMore = hasMoreSignals
        kernel.counters.foldedOperations += folded

        var dropped = 0
        if drops {
            let dayOld = kernel.cluster.collectable(.tombstones, now: now) ?? 0
            tombstonesThrough = max(tombstonesThrough, dayOld, areMany ? old : 0)
            dropped = kernel.documents.collect(through: tombstonesThrough, atMost: Self.compactionsPerTurn)
            hasMore = hasMore || kernel.documents.isCollectionDue(through: tombstonesThrough)
        } else if isWaiting {
            tombstonesThrough = 0
        }
        kernel.counters.collectedTombstones += dropped
        if isWaiting { kernel.counters.compactedEarly += dropped + (folds ? folded : 0) }
        return hasMore
    }

    /// Whether the deletions that have to scan all documents or scopes are due. That is once a minute.
    mutating func beginSweep(now: Instant, _ kernel: borrowing Kernel) -> Bool {
        guard sweepDue <= now, kernel.allows(.decide), kernel.allows(.delete) else { return false }
        sweepDue = now.advanced(milliseconds: 60_000)
        return true
    }

    /// The documents with fields that were written concurrently with their removal, once all members have applied those.
    /// No reader sees them, but they keep their blobs.
    static func orphans(_ kernel: borrowing Kernel) -> [(name: String, lastWrite: HybridTimestamp)] {
        kernel.documents.orphans(through: kernel.cluster.settledMs << 16, atMost: compactionsPerTurn)
    }
}
