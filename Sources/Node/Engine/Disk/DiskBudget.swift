import Gossip

/// A measurement of the file system that holds a data directory, in bytes.
package struct DiskSpace: Equatable, Sendable {
    package let capacity: Int
    package let freeBytes: Int
    /// The part of `reserveSize` that the node has allocated. It is not in `freeBytes`.
    package let reservedBytes: Int

    package init(capacity: Int, freeBytes: Int, reservedBytes: Int = 0) {
        (self.capacity, self.freeBytes, self.reservedBytes) = (capacity, freeBytes, reservedBytes)
    }

    /// The space that a node allocates in advance, to record deletions and to rewrite its files on a full disk.
    package var reserveSize: Int { min(capacity / 12, 16 << 20) }

    /// The free space that history and blobs leave to other programs, and to the node's documents and pending events.
    package var margin: Int { reserveSize + min(capacity / 10, 2 << 30) }

    /// The smallest limit of the log.
    var logFloor: Int { max(1 << 20, min(capacity / 32, 64 << 20)) }
}

/// The limits that keep a node's files within the free space of its disk (docs/reference/storage.md, "Disk space").
///
/// The log and the archive are history, and get the space that nothing else needs. Documents, pending events and blobs
/// never give way. If they leave too little for the next snapshot, the node accepts only requests that delete or finish
/// something. Deleted data leaves the disk only with a snapshot, so this keeps a way back.
///
/// Each limit is a fraction of the space that its user already has or could take. Tenants and nodes on one file system
/// therefore converge to equal shares without knowing of each other, and some space stays free for blobs (Choudhury and
/// Hahne, "Dynamic Queue Length Thresholds for Shared-Memory Packet Switches", 1998).
struct DiskBudget: Equatable, Sendable {
    /// The sizes of a core's data, in bytes.
    struct Usage: Sendable {
        /// The segments of the write-ahead log.
        var log = 0
        var archive = 0
        /// The part of the next snapshot that is not written yet.
        var snapshot = 0
        /// Whether a snapshot is due or being written. The level then does not improve, so that no other writes take
        /// the space that was freed for it.
        var isSaving = false
        /// See `UnfitSnapshot`. The entries of peers wait until there is room for clearly more than this.
        var unfitSnapshot: Int?
    }

    enum Level: Comparable, Sendable {
        case ample
        /// Clients may only delete or finish something.
        case full
        /// The entries of peers must wait too, because the rest of the reserve is needed to make room.
        case exhausted
    }

    let space: DiskSpace
    let level: Level
    /// Whether the next snapshot fits without the reserve. Running work adds to the state, so it needs this.
    let hasRoomForWork: Bool
    /// These two replace `--log-bytes` and `--history-bytes`, and are never larger.
    let logBytes: Int, archiveBytes: Int
    /// The size of the protected events that the archive keeps even beyond `archiveBytes`.
    let protectedBytes: Int

    /// `limits` are the configured ones. `previous` is the level before this measurement.
    init(_ space: DiskSpace, _ usage: Usage, limits: (log: Int, archive: Int), previous: Level = .ample) {
        self.space = space
        let reserve = space.reserveSize
        // The free space once the reserve is complete and the snapshot is written.
        let free = space.freeBytes + space.reservedBytes - reserve - usage.snapshot
        let spare = free - space.margin
        hasRoomForWork = free >= 0
        logBytes = min(limits.log, max(space.logFloor, (spare + usage.log + usage.archive) / 4))
        archiveBytes = min(limits.archive, max(0, (spare + usage.archive) / 4 * 3))
        protectedBytes = archiveBytes < limits.archive ? min(4 * space.logFloor, limits.archive / 2) : 0
        let hysteresis = previous == .ample ? 0 : reserve / 4
        let neededForPeers = usage.unfitSnapshot.map { $0 + space.margin } ?? reserve * 5 / 8
        let measured: Level =
            space.freeBytes + space.reservedBytes < neededForPeers
            ? .exhausted : free < reserve + hysteresis ? .full : .ample
        level = usage.isSaving ? max(measured, previous) : measured
    }

    /// How many bytes of peers' entries may wait for the disk. Once they are applied, their commit has to fit.
    var burstBytes: Int { max(space.freeBytes / 8, space.reserveSize / 8) }

    /// The most bytes of a peer's snapshot that may wait for the disk.
    var roomForCommit: Int { space.freeBytes + space.reserveSize / 8 }

    /// The largest snapshot that can be written now. A quarter of the reserve is kept for commits.
    var roomForSnapshot: Int { space.freeBytes + space.reservedBytes - space.reserveSize / 4 }
}

/// A peer's snapshot that has filled the disk before it was complete. Its parts were discarded, so the disk has room
/// again, but the next transfer would end in the same way.
struct UnfitSnapshot: Sendable {
    /// The peer's state may shrink, so the node tries again after this pause.
    private static let retryMs: UInt64 = 30_000

    private let receivedBytes: Int
    private let retryAt: Instant

    init(receivedBytes: Int, now: Instant) {
        (self.receivedBytes, retryAt) = (receivedBytes, now.advanced(milliseconds: Self.retryMs))
    }

    /// The size of the parts that did fit; nil once the pause is over.
    func bytes(at now: Instant) -> Int? { now < retryAt ? receivedBytes : nil }
}
