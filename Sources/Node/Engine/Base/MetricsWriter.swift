import CRDT
import JSON

/// Writes `/metrics` in the Prometheus text format, version 0.0.4.
///
/// Each component writes its own metric families. Names are given without the prefix `hypha_`, and counters end with
/// `_total`. Times are in seconds and sizes in bytes. Every metric is also listed in `docs/reference/metrics.md`, and a
/// test compares the two.
package struct MetricsWriter: Sendable {
    /// The Prometheus type of a metric family.
    package enum Kind: String, Sendable { case counter, gauge, histogram }

    /// Label names and values, in output order. A family has the same names in every sample. Values must come from a
    /// limited set (routes, states, peers). Agents are the only values that clients choose.
    package typealias Labels = KeyValuePairs<StaticString, String>

    /// The most values of the label `agent` in one family. Each is a time series that Prometheus has to store.
    package static let maximumAgents = 100

    package private(set) var bytes: [UInt8] = []
    /// The family being written.
    private var name = ""
    private var written: Set<String> = []

    package init() { bytes.reserveCapacity(32 << 10) }

    // MARK: - Families without labels

    /// Writes a counter: a total since the process started.
    package mutating func counter(_ name: String, _ help: String, _ value: Int) {
        family(name, .counter, help)
        sample([:], value)
    }

    /// Writes a gauge: a value that can rise and fall.
    package mutating func gauge(_ name: String, _ help: String, _ value: Int) {
        family(name, .gauge, help)
        sample([:], value)
    }

    /// Writes a gauge for a duration, converted to seconds.
    package mutating func gauge(_ name: String, _ help: String, microseconds: Int64) {
        family(name, .gauge, help)
        begin("", [:])
        if microseconds < 0 { bytes.append(UInt8(ascii: "-")) }
        append(microseconds: microseconds.magnitude)
        bytes.append(UInt8(ascii: "\n"))
    }

    /// Writes a counter for a duration, converted to seconds.
    package mutating func counter(_ name: String, _ help: String, microseconds: UInt64) {
        family(name, .counter, help)
        sample([:], microseconds: microseconds)
    }

    package mutating func histogram(_ name: String, _ help: String, _ value: Histogram) {
        family(name, .histogram, help)
        sample([:], value)
    }

    // MARK: - Families with labels

    /// Begins a family, whose samples follow. A family without samples is still listed, so that it can be discovered.
    package mutating func family(_ name: String, _ kind: Kind, _ help: String) {
        assert(written.insert(name).inserted, "hypha_\(name) is written twice")
        assert(name.hasSuffix("_total") == (kind == .counter), "hypha_\(name): counters end with _total, others do not")
        self.name = name
        bytes += "# HELP hypha_\(name) ".utf8
        append(escaped: help, quotes: false)
        bytes += "\n# TYPE hypha_\(name) \(kind.rawValue)\n".utf8
    }

    /// Writes a sample of the current family.
    package mutating func sample(_ labels: Labels, _ value: Int) {
        begin("", labels)
        bytes.append(json: value)
        bytes.append(UInt8(ascii: "\n"))
    }

    /// Writes a duration of the current family, converted to seconds.
    package mutating func sample(_ labels: Labels, microseconds: UInt64) {
        begin("", labels)
        append(microseconds: microseconds)
        bytes.append(UInt8(ascii: "\n"))
    }

    /// Writes a histogram of the current family.
    package mutating func sample(_ labels: Labels, _ value: Histogram) {
        var seen: UInt64 = 0
        for bucket in 0..<Histogram.bucketCount {
            seen += value.count(inBucket: bucket)
            begin("_bucket", labels, limit: .some(value.limit(ofBucket: bucket)), of: value.unit)
            bytes.append(json: seen)
            bytes.append(UInt8(ascii: "\n"))
        }
        begin("_sum", labels)
        append(value.sum, of: value.unit)
        bytes.append(UInt8(ascii: "\n"))
        begin("_count", labels)
        bytes.append(json: value.count)
        bytes.append(UInt8(ascii: "\n"))
    }

    // MARK: - Text

    /// Writes a sample's name and labels. `limit` is a bucket's upper limit: nil if the sample is not a bucket, and an
    /// inner nil for the last bucket.
    private mutating func begin(
        _ suffix: StaticString, _ labels: Labels, limit: UInt64?? = nil, of unit: Histogram.Unit = .bytes
    ) {
        bytes.append(constant: "hypha_")
        bytes.append(contentsOf: name.utf8)
        bytes.append(constant: suffix)
        var separator = UInt8(ascii: "{")
        for (label, value) in labels {
            bytes.append(separator)
            separator = UInt8(ascii: ",")
            bytes.append(constant: label)
            bytes.append(constant: "=\"")
            append(escaped: value, quotes: true)
            bytes.append(UInt8(ascii: "\""))
        }
        if let limit {
            bytes.append(separator)
            separator = UInt8(ascii: ",")
            bytes.append(constant: "le=\"")
            if let limit { append(limit, of: unit) } else { bytes.append(constant: "+Inf") }
            bytes.append(UInt8(ascii: "\""))
        }
        bytes.append(constant: separator == UInt8(ascii: ",") ? "} " : " ")
    }

    private mutating func append(_ amount: UInt64, of unit: Histogram.Unit) {
        switch unit {
        case .seconds: append(microseconds: amount)
        case .bytes: bytes.append(json: amount)
        }
    }

    /// Microseconds as seconds with six decimals.
    private mutating func append(microseconds: UInt64) {
        bytes.append(json: microseconds / 1_000_000)
        bytes.append(UInt8(ascii: "."))
        var place: UInt64 = 100_000
        while place > 0 {
            bytes.append(UInt8(ascii: "0") + UInt8(microseconds / place % 10))
            place /= 10
        }
    }

    private mutating func append(escaped text: String, quotes: Bool) {
        for byte in text.utf8 {
            switch byte {
            case UInt8(ascii: "\\"): bytes.append(constant: "\\\\")
            case UInt8(ascii: "\n"): bytes.append(constant: "\\n")
            case UInt8(ascii: "\"") where quotes: bytes.append(constant: "\\\"")
            default: bytes.append(byte)
            }
        }
    }
}
