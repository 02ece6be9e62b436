import JSON

/// The times that a line of crontab(5) names: minute, hour, day of the month, month and weekday. If both days are
/// restricted, either may match.
///
/// Daylight saving follows cron(8). A *fixed* time, whose minute and hour do not start with `*`, runs once: at the end
/// of the gap if the clocks skip it, and at its first occurrence if they repeat it. Other expressions follow the clock.
struct CronTimes: Sendable {
    /// For each field, a bit set of the matching numbers.
    private var fields: [UInt64] = []
    /// Whether the day of the month or the weekday is `*`.
    private let isOneDayFree: Bool
    private let isFixed: Bool

    private static let names = ["minute", "hour", "day of the month", "month", "weekday"]
    private static let ranges = [0...59, 0...23, 1...31, 1...12, 0...7]

    private static let months = "jan feb mar apr may jun jul aug sep oct nov dec".split(separator: " ")
    private static let weekdays = "sun mon tue wed thu fri sat".split(separator: " ")
    private static let nicknames = [
        "@yearly": "0 0 1 1 *", "@annually": "0 0 1 1 *", "@monthly": "0 0 1 * *", "@weekly": "0 0 * * 0",
        "@daily": "0 0 * * *",
        "@midnight": "0 0 * * *", "@hourly": "0 * * * *",
    ]

    init(_ text: String) throws(NodeError) {
        let parts = (Self.nicknames[text] ?? text.lowercased()).split(whereSeparator: \.isWhitespace)
        guard parts.count == 5 else {
            throw .invalid(
                "expected 5 fields, such as \"30 8 * * 1-5\" for 08:30 on working days, or a name such as @daily, found \(text.shown)"
            )
        }
        for (number, part) in parts.enumerated() {
            guard
                let bits = Self.bits(
                    part, Self.ranges[number], names: number == 3 ? Self.months : number == 4 ? Self.weekdays : [])
            else {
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
        isFixed = !parts[0].hasPrefix("*") && !parts[1].hasPrefix("*")
        guard nextMinute(from: 0) != nil else {
            throw .invalid("\(text.shown) matches no date; check the day and the month")
        }
    }

    private static func bits(_ text: Substring, _ range: ClosedRange<Int>, names: [Substring]) -> UInt64? {
        var bits: UInt64 = 0
        for item in text.split(separator: ",", omittingEmptySubsequences: false) {
            let halves = item.split(separator: "/", omittingEmptySubsequences: false)
            guard (1...2).contains(halves.count), let step = halves.count == 2 ? Int(halves[1]) : 1, step > 0 else {
                return nil
            }
            var (first, last) = (range.lowerBound, range.upperBound)
            if halves[0] != "*" {
                let ends = halves[0].split(separator: "-", omittingEmptySubsequences: false).map { word in
                    Int(word) ?? names.firstIndex(of: word).map { $0 + range.lowerBound }
                }
                guard (1...2).contains(ends.count), let low = ends[0], let high = ends[ends.count - 1] else {
                    return nil
                }
                (first, last) = (low, ends.count == 1 && halves.count == 2 ? range.upperBound : high)
                // Sunday ends a range, as in `fri-sun`.
                if range.upperBound == 7, first > 0, last == 0 { last = 7 }
            }
            guard first <= last, range.contains(first), range.contains(last) else { return nil }
            for number in stride(from: first, through: last, by: step) { bits |= 1 << UInt64(number) }
        }
        return bits
    }

    private func fits(_ field: Int, _ number: Int) -> Bool { fields[field] >> UInt64(number) & 1 == 1 }

    /// The first matching time after `ms`, in milliseconds since the Unix epoch.
    func next(after ms: UInt64, in zone: TimeZone) -> UInt64? {
        var time = Int(ms / 1_000) + 1
        while case let (offset, end) = zone.period(at: time),
            let minute = nextMinute(from: (max(0, time + offset) + 59) / 60)
        {
            let candidate = minute * 60 - offset
            if let end, candidate >= end {
                if isFixed, minute * 60 < end + zone.period(at: end).offset { return UInt64(end) * 1_000 }
                time = end
                continue
            }
            let earlier = zone.period(at: candidate - 86_400).offset
            guard isFixed, earlier > offset, zone.period(at: minute * 60 - earlier).offset == earlier else {
                return UInt64(candidate) * 1_000
            }
            time = candidate + 1
        }
        return nil
    }

    /// The first matching minute of a clock without daylight saving. A date and a weekday recur within 40 years.
    private func nextMinute(from first: Int) -> Int? {
        for days in first / 1_440...first / 1_440 + 366 * 40 {
            let (_, month, day) = ISOTime.civil(days: UInt64(days))
            // 1 January 1970 was a Thursday.
            let (inMonth, inWeek) = (fits(2, Int(day)), fits(4, (days + 4) % 7))
            guard fits(3, Int(month)), isOneDayFree ? inMonth && inWeek : inMonth || inWeek else { continue }
            for at in max(first, days * 1_440)..<(days + 1) * 1_440 where fits(1, at / 60 % 24) && fits(0, at % 60) {
                return at
            }
        }
        return nil
    }
}
