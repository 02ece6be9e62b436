import CRDT
import Gossip

/// A running hash of all inputs and effects of all nodes, with an optional text log. Two runs with the same hash have
/// behaved identically, which is how tests check determinism.
struct Trace {
    private(set) var hash: UInt64 = 0
    /// The amount of text to record. Formatting is slow, so it is off by default.
    var detail: Detail = .none
    /// The most recent lines, oldest first.
    private(set) var lines: [String] = []
    /// The number of lines in a failure report.
    static let kept = 200

    enum Detail: Sendable {
        case none
        /// The last lines are kept, for the report of a failure.
        case lastLines
        /// Every line is also printed.
        case everything
    }

    var isWritten: Bool { detail != .none }

    mutating func fold(_ number: UInt64) { hash = XXH64.avalanche((hash << 7 | hash >> 57) ^ number) }
    mutating func fold(_ bytes: RawSpan) { hash = XXH64.hash(bytes, seed: hash) }

    /// Records a line. `text` is evaluated only if tracing is enabled.
    mutating func line(at time: UInt64, _ text: @autoclosure () -> String) {
        guard detail != .none else { return }
        let moment = Instant(microseconds: time).description
        let line = String(repeating: " ", count: max(0, 12 - moment.utf8.count)) + moment + "  " + text()
        if detail == .everything { print(line) }
        if lines.count >= 2 * Trace.kept { lines.removeFirst(lines.count - Trace.kept) }
        lines.append(line)
    }
}
