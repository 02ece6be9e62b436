/// Counts how often each of several options was chosen over time. The HTML report charts their shares.
struct ShareChart: Sendable {
    static let intervalUs: UInt64 = 5_000_000

    let title: String
    let options: [String]
    /// The start of the first interval.
    let start: UInt64
    /// The number of choices, by interval and then by option.
    private(set) var counts: [[Int]] = []

    init(title: String, options: [String], start: UInt64) {
        (self.title, self.options, self.start) = (title, options, start)
    }

    mutating func add(_ option: Int, at time: UInt64) {
        while counts.count <= interval(at: time) { counts.append(options.map { _ in 0 }) }
        counts[interval(at: time)][option] += 1
    }

    /// The number of choices of each option in a period that begins and ends with an interval.
    func totals(in period: Range<UInt64>) -> [Int] {
        let rows = counts.prefix(interval(at: period.upperBound)).dropFirst(interval(at: period.lowerBound))
        return options.indices.map { option in rows.reduce(0) { $0 + $1[option] } }
    }

    private func interval(at time: UInt64) -> Int { Int((time - start) / Self.intervalUs) }
}
