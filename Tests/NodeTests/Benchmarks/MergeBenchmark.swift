import Glibc
import Testing

/// The value of `MERGE_DOCUMENTS`, which enables the measurement.
private let measuredDocuments: String? = getenv("MERGE_DOCUMENTS").map { String(cString: $0) }

/// Measures how fast one node applies its peers' writes:
///
///     MERGE_DOCUMENTS=10000 swift test -c release --filter MergeBenchmark
///
/// Three peers write random fields of the documents. Their frames are recorded, and replayed to an empty node: first one
/// write that creates each document, then the measured writes. The time is the CPU time from a frame's arrival to the
/// document: checksum, decoding, causal check, running hash, log and merge. A million documents take about 1.5 GiB.
@Suite("Merge benchmark", .serialized)
struct MergeBenchmark {
    /// This thread's CPU time, in nanoseconds.
    private func processorTime() -> UInt64 {
        var time = timespec()
        clock_gettime(CLOCK_THREAD_CPUTIME_ID, &time)
        return UInt64(time.tv_sec) * 1_000_000_000 + UInt64(time.tv_nsec)
    }

    @Test("A node applies every entry that the writers send, in both kinds of frames", arguments: [false, true])
    func recordedTraffic(isLive: Bool) {
        let traffic = MergeWriters.traffic(documents: 40, entries: 300, isLive: isLive)
        #expect(isLive ? traffic.frames.count > 340 : traffic.frames.count < 40)
        for _ in 0..<2 {
            var reader = MergeReader()
            reader.take(traffic, frames: 0..<traffic.filled)
            #expect(reader.appliedEntries() == 40, "the documents first, so that they are not measured")
            reader.take(traffic, frames: traffic.filled..<traffic.frames.count)
            #expect(reader.appliedEntries() == 340)
        }
    }

    @Test("A node merges a million writes", .enabled(if: measuredDocuments != nil), arguments: [false, true])
    func speed(isLive: Bool) throws {
        let documents: Int = Int(measuredDocuments ?? "") ?? 0
        try #require(documents > 0, "MERGE_DOCUMENTS must be a positive number")
        let entries = 1_000_000
        let traffic = MergeWriters.traffic(documents: documents, entries: entries, isLive: isLive)
        let kind = isLive ? "one write per frame" : "catch-up frames"
        for _ in 0..<3 {
            var reader = MergeReader()
            reader.take(traffic, frames: 0..<traffic.filled)
            let started = processorTime()
            reader.take(traffic, frames: traffic.filled..<traffic.frames.count)
            let nanoseconds = max(1, Int(processorTime() - started))
            let perSecond = entries * 1_000_000_000 / nanoseconds
            print("merge, \(documents) documents, \(kind): \(perSecond) entries/s, \(nanoseconds / entries) ns each")
            let applied = reader.appliedEntries()
            #expect(applied == documents + entries)
        }
    }
}
