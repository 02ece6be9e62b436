import HyphaClient
import CLISupport

/// The settings that all benchmarks of a cluster share.
struct Load {
    var nodes = [NodeURL.local]
    var seconds = 3.0
    var warmup = 0.5
    var json = false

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
                "seconds", "SECONDS", path.appending(path: \.seconds), "How long to measure", default: "3",
                variable: false, Read.decimal("a number of seconds from 0.1 to 600") { (0.1...600).contains($0) }),
            .value(
                "warmup", "SECONDS", path.appending(path: \.warmup), "How long to run before measuring", default: "0.5",
                variable: false, Read.decimal("a number of seconds from 0 to 60") { (0...60).contains($0) }),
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
        warm = start + UInt64(load.warmup * 1e9)
        stop = warm + UInt64(load.seconds * 1e9)
    }

    func isMeasured(_ nanoseconds: UInt64) -> Bool { nanoseconds >= warm && nanoseconds < stop }
}
