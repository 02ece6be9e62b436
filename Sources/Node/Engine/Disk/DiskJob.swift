/// An operation on a durable node's data directory. Jobs run one at a time, in order.
package enum DiskJob: Sendable {
    /// Append these bytes to the newest segment and sync them. The result is `committed` or `full`. After `full`, none
    /// of the bytes may remain in the file.
    case commit([UInt8])
    /// Create the segment with this number and these bytes, and sync it and its directory. Later commits go there. The
    /// result is `committed` or `full`. After `full`, the file must not exist.
    case segment(UInt64, [UInt8])
    /// Check for free space. The result is `room`.
    case probeSpace
    /// Append these bytes to the unfinished snapshot with this number. Has no result.
    case snapshot(UInt64, [UInt8])
    /// Sync the unfinished snapshot and atomically give it its final name. The result is `snapshotSaved`, or
    /// `snapshotLost` if any write failed, in which case the snapshot is discarded.
    case finishSnapshot(UInt64)
    /// Discard the unfinished snapshot. Has no result.
    case dropSnapshot(UInt64)
    /// Remove these files. Has no result: removal of any remaining files is retried after the next start.
    case remove([DataFile])
}

package enum DiskResult: Sendable {
    /// The oldest pending `commit` or `segment` is on the disk. `hasCapacity` is false once the disk is nearly full: the
    /// next commits still fit, but later ones may not.
    case committed(hasCapacity: Bool)
    /// The oldest pending `commit` or `segment` did not fit. It will be retried.
    case full
    /// Whether the disk has free space.
    case room(Bool)
    /// The snapshot with this number is completely on the disk.
    case snapshotSaved(UInt64)
    /// The snapshot with this number could not be written, for the given reason. Earlier snapshots are unaffected.
    case snapshotLost(UInt64, String)
    /// A new measurement, about once a second and after large writes. It is not the result of a job.
    indirect case measured(DiskSpace)
    /// The file with this path has disappeared; nil once all files are back. Meanwhile the disk completes no job.
    case fileMissing(String?)
    /// The disk failed with this message. Its contents are now unknown, so no effect that depends on them may be
    /// released. The server ends the process with this reason.
    case failed(String)
}

/// Exclusive access to a data directory during startup, before the node runs.
package protocol DataDirectory {
    /// The directory's segments and completed snapshots, in sorted order.
    mutating func files() throws(StoreError) -> [DataFile]
    /// In bytes.
    mutating func size(of file: DataFile) throws(StoreError) -> UInt64
    /// Reads `count` bytes at an offset. Returns fewer only at the end of the file.
    mutating func read(_ file: DataFile, from offset: UInt64, count: Int) throws(StoreError) -> [UInt8]
    /// Keeps a copy of a damaged file for inspection, and leaves the original in place. Idempotent.
    mutating func quarantine(_ file: DataFile) throws(StoreError)
}

/// The reason why a data directory cannot be used.
package struct StoreError: Error, Equatable, Sendable, CustomStringConvertible {
    package enum Cause: Equatable, Sendable {
        /// The operating system failed to list or read a file.
        case unreadable
        /// A file was written by a newer version of Hypha.
        case newerFormat
        /// The data is from Hypha 0.1.0, or has missed an upgrade.
        case olderFormat
        /// The data belongs to a cluster with another name.
        case otherCluster
        /// Data is missing or damaged, and no known peer could have it.
        case damaged
    }

    package let cause: Cause
    /// The problem and its remedy.
    package let message: String

    package init(_ cause: Cause, _ message: String) {
        self.cause = cause
        self.message = message
    }

    package static let missingKey = StoreError(
        .unreadable,
        "part of the data is encrypted with the cluster's key, or an earlier one, which is missing; pass a saved copy of the "
            + "file `keys`, or that of any member, with --key-file; a directory with the file `keyset` needs only the cluster "
            + "key of its time, which may also be in HYPHA_KEY"
    )

    package var description: String { message }
}
