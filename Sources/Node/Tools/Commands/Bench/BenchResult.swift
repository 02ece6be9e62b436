import HyphaClient
import CLISupport
import JSON

/// The result of a benchmark of a cluster.
struct BenchResult {
    let title: String
    let load: Load
    /// The name of the counted unit, in the plural.
    let unit: String
    /// The latency of each counted unit, in nanoseconds.
    let delays: DelayHistogram
    /// Error counters, all of which are zero in a successful run.
    let faults: [(name: String, count: Int)]
    var firstError: String?
    /// The CPU time per unit, summed over all nodes; nil if not measured.
    var cpuSeconds: Double?

    /// Whether there were no faults and at least one measurement.
    var isClean: Bool { faults.allSatisfy { $0.count == 0 } && delays.count > 0 }
    private var perSecond: Double { Double(delays.count) / load.seconds }
    private static let shares: [(String, Double)] = [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p99.9", 0.999)]

    /// Prints the result. Throws a failure exit code if there were faults or no measurements.
    func report() throws(ExitCode) {
        printOutput(output(json: load.json))
        guard isClean else { throw .failure }
    }

    /// Human-readable text, or one line of JSON with delays in milliseconds.
    func output(json: Bool) -> String { json ? line(jsonValue) : text }

    private var text: String {
        let milliseconds = { (value: Double) in "\(fixed(value / 1e6, 2)) ms" }
        let percentiles = Self.shares.map { "\($0.0) \(milliseconds(Double(delays.percentile($0.1))))" }
        let spread = percentiles + ["max \(milliseconds(Double(delays.maximum)))"]
        var lines = [
            "\(title), \(fixed(load.seconds, 1)) s at \(load.nodes.map(\.description).joined(separator: " "))",
            "  \(padded(unit + "/s", 13)) \(grouped(Int(perSecond)))",
            "  \(padded("delay", 13)) \(spread.joined(separator: "  "))",
            "  \(padded("faults", 13)) \(faults.map { "\($0.count) \(words($0.name))" }.joined(separator: ", "))",
        ]
        if let cpuSeconds {
            lines.append("  \(padded("processors", 13)) \(milliseconds(cpuSeconds * 1e9)) each, all nodes together")
        }
        if let firstError { lines.append("  \(padded("first error", 13)) \(firstError)") }
        return lines.joined(separator: "\n") + "\n"
    }

    private func words(_ name: String) -> String { String(name.map { $0 == "_" ? " " : $0 }) }

    private var jsonValue: JSONValue {
        let number = { (value: Double) in JSONValue.number(fixed(value, 4)) }
        var fields: [(key: String, value: JSONValue)] = [
            ("bench", .string(title)), ("nodes", .texts(load.nodes.map(\.description))),
            ("seconds", number(load.seconds)), (unit, .number("\(delays.count)")),
            ("\(unit)_per_second", number(perSecond)),
        ]
        for (name, share) in Self.shares {
            fields.append(("\(name.filter { $0 != "." })_ms", number(Double(delays.percentile(share)) / 1e6)))
        }
        fields += [("max_ms", number(Double(delays.maximum) / 1e6)), ("mean_ms", number(delays.mean / 1e6))]
        if let cpuSeconds { fields.append(("cpu_ms", number(cpuSeconds * 1_000))) }
        for fault in faults { fields.append((fault.name, .number("\(fault.count)"))) }
        if let firstError { fields.append(("first_error", .string(firstError))) }
        return .object(fields)
    }
}

/// Formats a number with thousands separators, such as `1,234,567`.
package func grouped(_ value: Int) -> String {
    let digits = Array(String(abs(value)))
    let text = digits.enumerated().reduce(into: "") { out, entry in
        if entry.offset > 0, (digits.count - entry.offset).isMultiple(of: 3) { out.append(",") }
        out.append(entry.element)
    }
    return value < 0 ? "-" + text : text
}
