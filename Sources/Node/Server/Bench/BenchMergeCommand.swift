import CLISupport
import Commands
import Glibc
import JSON

/// `hypha bench merge`: how fast one node applies its peers' writes. The time covers everything from a frame's arrival
/// to the document: checksum, decoding, causal check, running hash, log, merge. It is the CPU time of the one thread
/// that does all of this.
struct BenchMergeCommand: Command {
    var documents = 10_000
    var entries = 1_000_000
    var repeats = 3
    var push = false
    var json = false

    static let page = HelpPage(
        name: "bench merge", summary: "Measure how fast a node merges its peers' writes, without a network.",
        detail: """
            Three peers in this process write random fields of the documents. Their frames are recorded, and then \
            replayed
            to an empty node: first one write that creates each document, then the measured writes.
            Needs no cluster and opens no socket; a million documents and writes take about 1.5 GiB.
            """,
        examples: [
            ("bench merge", "10,000 documents, in the large frames of a catch-up"),
            ("bench merge --push", "one write per frame, like live traffic"),
            ("bench merge --documents 1000000", "more data than fits into the processor's cache"),
        ])

    static var flags: [Flag<Self>] {
        [
            .count("documents", \.documents, "Documents, with four fields each", 1...2_000_000, variable: false),
            .count("entries", \.entries, "Writes to measure", 1...5_000_000, variable: false),
            .count("repeats", \.repeats, "Repetitions, each with a new node", 1...100, variable: false),
            .toggle("push", \.push, "One write per frame instead of 128 KiB of writes"),
            .toggle("json", \.json, "Print the result as JSON"),
        ]
    }

    func run() throws {
        let traffic = MergeWriters.traffic(self)
        var result = MergeResult(settings: self, frames: traffic.frames.count)
        for _ in 0..<repeats {
            var reader = MergeReader()
            let started = Self.processorTime()
            reader.take(traffic, frames: 0..<traffic.filled)
            let filled = Self.processorTime()
            reader.take(traffic, frames: traffic.filled..<traffic.frames.count)
            let ended = Self.processorTime()
            result.fills.append(filled &- started)
            result.merges.append(ended &- filled)
            result.missing = max(result.missing, documents + entries - reader.appliedEntries())
        }
        printOutput(result.output)
        guard result.missing == 0 else { throw ExitCode.failure }
    }

    /// This thread's CPU time, in nanoseconds.
    private static func processorTime() -> UInt64 {
        var time = timespec()
        clock_gettime(CLOCK_THREAD_CPUTIME_ID, &time)
        return UInt64(time.tv_sec) * 1_000_000_000 + UInt64(time.tv_nsec)
    }
}

struct MergeResult {
    let settings: BenchMergeCommand
    let frames: Int
    /// The time to create the documents in each repetition, in nanoseconds.
    var fills: [UInt64] = []
    /// The time to apply the measured writes in each repetition, in nanoseconds.
    var merges: [UInt64] = []
    /// Entries that were not applied, in the worst repeat.
    var missing = 0

    /// A text for people, or one line of JSON.
    var output: String { settings.json ? line(jsonValue) : text }

    private func perSecond(_ count: Int, _ nanoseconds: UInt64) -> Int {
        Int(Double(count) / Double(max(1, nanoseconds)) * 1e9)
    }

    private var text: String {
        let each = Double(merges.min() ?? 0) / Double(settings.entries)
        let rows = [
            ("entries/s", merges.map { grouped(perSecond(settings.entries, $0)) }.joined(separator: "  ")),
            ("best", "\(fixed(each, 0)) ns per entry"),
            ("filling/s", fills.map { grouped(perSecond(settings.documents, $0)) }.joined(separator: "  ")),
            ("faults", "\(missing) missing"),
        ]
        let title =
            "merge: \(grouped(settings.entries)) entries of 3 writers on \(grouped(settings.documents)) documents, "
            + "\(grouped(frames)) frames\n"
        return title + rows.map { "  \(padded($0.0, 13)) \($0.1)\n" }.joined()
    }

    private var jsonValue: JSONValue {
        let numbers = { (count: Int, times: [UInt64]) in
            JSONValue.array(times.map { .number(perSecond(count, $0)) })
        }
        return [
            "bench": "merge", "documents": .number(settings.documents), "entries": .number(settings.entries),
            "frames": .number(frames), "entries_per_second": numbers(settings.entries, merges),
            "fills_per_second": numbers(settings.documents, fills), "missing": .number(missing),
        ]
    }
}
