import Gossip

/// A histogram for `/metrics`, with fixed buckets that double in size.
///
/// Adding a value takes a count of leading zeros and three additions, and does not allocate, so hot paths can afford
/// it. In exchange, a percentile is accurate only to a factor of two.
package struct Histogram: Equatable, Sendable {
    /// The unit of the values. The upper limit of the first bucket is 2^rawValue.
    package enum Unit: Int, Sendable {
        /// Durations, given in microseconds and shown in seconds. Bucket limits range from 16 µs to 8.4 s.
        case seconds = 4
        /// Sizes. Bucket limits range from 64 bytes to 32 MiB.
        case bytes = 6
    }

    /// The number of buckets, including the last one, which has no upper limit.
    static let bucketCount = 21

    package let unit: Unit
    package private(set) var count: UInt64 = 0
    /// In microseconds or bytes.
    package private(set) var sum: UInt64 = 0
    private var buckets = InlineArray<21, UInt64>(repeating: 0)

    package init(_ unit: Unit) { self.unit = unit }

    /// Adds a value, in microseconds or bytes, `times` times.
    package mutating func observe(_ value: UInt64, times: UInt64 = 1) {
        // Bucket i has the inclusive upper limit 2^(unit.rawValue + i).
        let bits = UInt64.bitWidth - (value &- 1).leadingZeroBitCount
        let bucket = value == 0 ? 0 : max(0, bits - unit.rawValue)
        buckets[min(bucket, Self.bucketCount - 1)] &+= times
        count &+= times
        sum &+= value &* times
    }

    /// Adds the time from `start` to `end`, or zero if `end` is earlier.
    package mutating func observe(from start: Instant, to end: Instant) {
        observe(end > start ? end.microseconds - start.microseconds : 0)
    }

    package func count(inBucket bucket: Int) -> UInt64 { buckets[bucket] }

    /// The largest value that falls into a bucket, in microseconds or bytes; nil for the last one.
    package func limit(ofBucket bucket: Int) -> UInt64? {
        bucket < Self.bucketCount - 1 ? 1 << UInt64(bucket + unit.rawValue) : nil
    }

    package static func == (a: Self, b: Self) -> Bool {
        a.unit == b.unit && a.count == b.count && a.sum == b.sum
            && (0..<bucketCount).allSatisfy { a.buckets[$0] == b.buckets[$0] }
    }
}
