extension WriteAheadLog {
    func writeMetrics(heldBy barrier: CommitBarrier, into out: inout MetricsWriter) {
        out.histogram("commit_seconds", "Time from submitting a commit to its sync.", counters.commitTimes)
        out.histogram("commit_bytes", "Size of commits.", counters.commitSizes)
        out.counter("journal_entries_total", "Entries of all logs written to the write-ahead log.", counters.entries)
        out.counter("journal_segments_total", "Segments of the write-ahead log started.", counters.segments)
        out.gauge("unsynced_bytes", "Bytes of the write-ahead log that are not yet on disk.", unsyncedBytes)
        out.gauge(
            "gate_effects", "Responses, frames and messages held until the writes that they depend on are on disk.",
            barrier.count
        )
        out.gauge("gate_bytes", "Bytes of output held until writes are on disk.", barrier.byteCount)
    }
}
