import JSON

/// The moments that a crontab line names, in UTC: minute, hour, day of the month, month and weekday (POSIX, `crontab`). If both days are
/// restricted, either fits.
struct CronTimes: Sendable {
    /// For each field a bit for each number that fits.
    private var fields: [UInt64] = []
    /// Whether the day of the month or the weekday is `*`.
    private let isOneDayFree: Bool

    private static let names = ["minute", "hour", "day of the month", "month", "weekday"]
    private static let ranges = [0...59, 0...23, 1...31, 1...12, 0...7]

    init(_ text: String) throws(NodeError) {
        let parts = text.split(separator: " ")
        guard parts.count == 5 else {
            throw .invalid(
                "expected 5 fields, such as \"30 8 * * 1-5\" for 08:30 UTC on working days, found \(text.shown)")
        }
        for (number, part) in parts.enumerated() {
            guard let bits = Self.bits(part, Self.ranges[number]) else {
                throw .invalid(
                    field: Self.names[number],
                    "expected *, numbers from \(Self.ranges[number].lowerBound) to \(Self.ranges[number].upperBound), "
                        + "ranges such as 1-5 or steps such as */10, found \(String(part).shown)")
            }
            fields.append(bits)
        }
        // Sunday is 0 and 7.
        if fields[4] >> 7 & 1 == 1 { fields[4] |= 1 }
        isOneDayFree = parts[2].hasPrefix("*") || parts[4].hasPrefix("*")
    }

    private static func bits(_ text: Substring, _ range: ClosedRange<Int>) -> UInt64? {
        var bits: UInt64 = 0
        for item in text.split(separator: ",", omittingEmptySubsequences: false) {
            let halves = item.split(separator: "/", omittingEmptySubsequences: false)
            guard (1...2).contains(halves.count), let step = halves.count == 2 ? Int(halves[1]) : 1, step > 0 else {
                return nil
            }
            var (first, last) = (range.lowerBound, range.upperBound)
            if halves[0] != "*" {
                let ends = halves[0].split(separator: "-", omittingEmptySubsequences: false).map { Int($0) }
                guard (1...2).contains(ends.count), let low = ends[0], let high = ends[ends.count - 1] else {
                    return nil
                }
                (first, last) = (low, ends.count == 1 && halves.count == 2 ? range.upperBound : high)
            }
            guard first <= last, range.contains(first), range.contains(last) else { return nil }
            for number in stride(from: first, through: last, by: step) { bits |= 1 << UInt64(number) }
        }
        return bits
    }

    private func fits(_ field: Int, _ number: Int) -> Bool { fields[field] >> UInt64(number) & 1 == 1 }

    /// The first moment after another one, in milliseconds since the Unix epoch; nil if there is none, as on 30 February.
    func next(after ms: UInt64) -> UInt64? {
        let first = ms / 60_000 + 1
        for days in first / 1_440...first / 1_440 + 366 * 8 {
            let (_, month, day) = ISOTime.civil(days: days)
            // The first of January 1970 was a Thursday.
            let (inMonth, inWeek) = (fits(2, Int(day)), fits(4, Int((days + 4) % 7)))
            guard fits(3, Int(month)), isOneDayFree ? inMonth && inWeek : inMonth || inWeek else { continue }
            let minutes = max(first, days * 1_440)..<(days + 1) * 1_440
            for at in minutes where fits(1, Int(at / 60 % 24)) && fits(0, Int(at % 60)) { return at * 60_000 }
        }
        return nil
    }
}
