/// Counts delays in buckets, 64 for every doubling: a percentile is at most 1.6 % above the true value, and the memory
/// is always 30 KiB. Based on Gil Tene's HdrHistogram.
struct DelayHistogram: Sendable {
    /// Each value below 64 has its own bucket. For larger values, the six bits after the highest set bit select it.
    private var counts = [UInt64](repeating: 0, count: 59 * 64)
    private(set) var count: UInt64 = 0
    private(set) var maximum: UInt64 = 0
    private var sum = 0.0

    mutating func record(_ value: UInt64) {
        counts[Self.bucket(of: value)] += 1
        count += 1
        maximum = max(maximum, value)
        sum += Double(value)
    }

    /// The mean of all values; 0 if there are none.
    var mean: Double { count == 0 ? 0 : sum / Double(count) }

    /// The smallest value that at least `share` of all values do not exceed, accurate to the width of its bucket.
    func percentile(_ share: Double) -> UInt64 {
        let wanted = max(1, UInt64((share * Double(count)).rounded(.up)))
        var seen: UInt64 = 0
        for (bucket, amount) in counts.enumerated() where amount > 0 {
            seen += amount
            if seen >= wanted { return min(Self.largest(in: bucket), maximum) }
        }
        return maximum
    }

    static func bucket(of value: UInt64) -> Int {
        if value < 64 { return Int(value) }
        let exponent = 63 - value.leadingZeroBitCount
        return (exponent - 5) * 64 + Int(value >> UInt64(exponent - 6) & 63)
    }

    /// The largest value that falls into a bucket.
    static func largest(in bucket: Int) -> UInt64 {
        if bucket < 64 { return UInt64(bucket) }
        let shift = UInt64(bucket / 64 - 1)
        return (UInt64(64 + bucket % 64) << shift) | ((1 << shift) - 1)
    }
}
