import HyphaClient
import CLISupport

/// The settings that all benchmarks of a cluster share.
struct Load {
    var nodes = [NodeURL.local]
    var durationMs: UInt64 = 3_000
    var warmupMs: UInt64 = 500
    var json = false

    var seconds: Double { Double(durationMs) / 1_000 }

    static func flags<Settings>(_ path: WritableKeyPath<Settings, Load>) -> [Flag<Settings>] {
        [
            .list(
                "node", "URL,…", path.appending(path: \.nodes), "Nodes to spread the load over",
                default: "\(NodeURL.local)"
            ) { (text) throws(BadValue) in
                let node = try NodeURL.read(text)
                guard !node.isSecure else {
                    throw BadValue(expected: "an http:// URL, because benchmarks do not use TLS")
                }
                return node
            },
            .value(
                "duration", "DURATION", path.appending(path: \.durationMs), "How long to measure", default: "3s",
                variable: false, Read.duration(100...600_000)),
            .value(
                "warmup", "DURATION", path.appending(path: \.warmupMs), "How long to run before measuring",
                default: "500ms", variable: false, Read.duration(0...60_000)),
            .toggle("json", path.appending(path: \.json), "Print the result as JSON"),
        ]
    }
}

/// The phases of a benchmark, in nanoseconds of the monotonic clock: warm-up from `start`, and measurement from `warm`
/// until `stop`.
struct Schedule {
    let start: UInt64
    let warm: UInt64
    let stop: UInt64
    /// How long posted events may still arrive after the end.
    static let drainNanoseconds: UInt64 = 5_000_000_000

    init(_ load: Load, start: UInt64) {
        self.start = start
        warm = start + load.warmupMs * 1_000_000
        stop = warm + load.durationMs * 1_000_000
    }

    func isMeasured(_ nanoseconds: UInt64) -> Bool { nanoseconds >= warm && nanoseconds < stop }
}
