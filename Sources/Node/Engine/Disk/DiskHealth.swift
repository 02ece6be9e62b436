/// The server's measurements of a durable node's disk, since the process started.
package struct DiskHealth: Sendable {
    /// The duration of each sync: `fdatasync`, and `fsync` of the directory.
    package var syncs = Histogram(.seconds)
    /// Bytes written to segments and snapshots.
    package var bytesWritten = 0
    /// Completed snapshots.
    package var snapshots = 0
    /// Snapshots abandoned because the disk was full or a write failed.
    package var snapshotsLost = 0
    /// Commits that failed because the disk was full.
    package var refusals = 0
    /// Files that could not be removed. Removal is retried after the next start.
    package var unremoved = 0
    /// Bytes preallocated after the end of the newest segment.
    package var reservedBytes = 0
    /// The size of the write-ahead log and the snapshots, and the free space of the file system, as of a recent job.
    package var usedBytes: Int?, freeBytes: Int?
    package var waitingJobs = 0
    /// How long the current job has been running; 0 if there is none.
    package var busyMicroseconds: UInt64 = 0

    package init() {}

    package func writeMetrics(into out: inout MetricsWriter) {
        out.counter("fsyncs_total", "Syncs of the data directory.", Int(syncs.count))
        out.histogram("fsync_seconds", "Duration of syncs.", syncs)
        out.counter("disk_written_bytes_total", "Bytes written to the data directory.", bytesWritten)
        out.counter("disk_snapshots_total", "Snapshots written to the data directory.", snapshots)
        out.counter("disk_snapshots_lost_total", "Snapshots that could not be written.", snapshotsLost)
        out.counter("disk_refusals_total", "Commits that failed because the disk was full.", refusals)
        out.counter("disk_unremoved_total", "Files that could not be removed.", unremoved)
        out.gauge("disk_reserved_bytes", "Disk space reserved for the write-ahead log.", reservedBytes)
        if let usedBytes {
            out.gauge("disk_used_bytes", "Disk space that the write-ahead log and the snapshots take.", usedBytes)
        }
        if let freeBytes { out.gauge("disk_free_bytes", "Free space on the data directory's file system.", freeBytes) }
        out.gauge("disk_waiting_jobs", "Jobs queued for the disk.", waitingJobs)
        out.gauge(
            "disk_busy_seconds", "Time that the disk has spent on its current job.",
            microseconds: Int64(clamping: busyMicroseconds))
    }
}
