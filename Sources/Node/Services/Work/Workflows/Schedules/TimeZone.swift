import CRDT
import JSON

/// The offsets of a time zone from UTC, read from a TZif file of the tz database (RFC 8536). All times are seconds
/// since the Unix epoch, and offsets are seconds east of UTC.
struct TimeZone: Sendable {
    static let utc = TimeZone()

    /// A day and a time of day in a POSIX TZ string, of the form `Mm.w.d/time`. The tz database uses no other form.
    private struct Change: Sendable {
        let month: Int, week: Int, weekday: Int, time: Int

        /// The local time of the change.
        func time(inYear year: Int) -> Int {
            let first = ISOTime.days(year: year, month: month, day: 1)
            // 1 January 1970 was a Thursday. Week 5 means the last one.
            let day = (weekday + 7 - (first + 4) % 7) % 7 + 7 * (week - 1)
            return (first + (day < ISOTime.length(ofMonth: month, year: year) ? day : day - 7)) * 86_400 + time
        }
    }

    private var firstOffset = 0
    private var transitions: [(time: Int, offset: Int)] = []
    /// The yearly rule that applies after the last transition.
    private var rule: (standard: Int, daylight: Int, start: Change, end: Change)?

    private init() {}

    /// Nil unless the bytes are a TZif file of version 2 or later, without leap seconds.
    init?(tzif bytes: [UInt8]) {
        func number(at offset: Int, size: Int) -> Int {
            guard offset + size <= bytes.count else { return 0 }
            return bytes[offset + 1..<offset + size].reduce(Int(Int8(bitPattern: bytes[offset]))) { $0 << 8 | Int($1) }
        }
        /// The counts in a header, and the end of its data block (sections 3.1 and 3.2).
        func block(at start: Int, timeSize: Int) -> (times: Int, types: Int, end: Int)? {
            let counts = (0..<6).map { number(at: start + 20 + 4 * $0, size: 4) }
            guard bytes.dropFirst(start).starts(with: "TZif".utf8), counts.allSatisfy({ $0 >= 0 }), counts[2] == 0,
                counts[4] > 0
            else { return nil }
            let end = start + 44 + counts[3] * (timeSize + 1) + counts[4] * 6 + counts[5] + counts[0] + counts[1]
            return end < bytes.count ? (counts[3], counts[4], end) : nil
        }
        guard let start = block(at: 0, timeSize: 4)?.end, let (count, types, end) = block(at: start, timeSize: 8) else {
            return nil
        }
        let offsets = (0..<types).map { number(at: start + 44 + 9 * count + 6 * $0, size: 4) }
        guard offsets.allSatisfy({ abs($0) <= 93_599 }) else { return nil }
        firstOffset = offsets[0]
        for at in 0..<count {
            let type = Int(bytes[start + 44 + 8 * count + at])
            guard type < types else { return nil }
            transitions.append((number(at: start + 44 + 8 * at, size: 8), offsets[type]))
        }
        let footer = String(decoding: bytes[end...].filter { $0 != 0x0a }, as: UTF8.self).split(separator: ",")
        guard footer.count > 1 else { return }
        guard footer.count == 3, let (standard, daylight) = Self.offsets(footer[0]), let first = Self.change(footer[1]),
            let last = Self.change(footer[2])
        else { return nil }
        rule = (standard, daylight, first, last)
    }

    /// Parses `EST5EDT` or `<+1030>-10:30<+11>-11`, in which offsets are west of UTC (section 3.3).
    private static func offsets(_ text: Substring) -> (standard: Int, daylight: Int)? {
        var isQuoted = false
        let numbers = text.split { character in
            isQuoted = character == "<" || isQuoted && character != ">"
            return isQuoted || character == ">" || character.isLetter
        }.map(seconds)
        guard let standard = numbers.first ?? nil, let daylight = numbers.count > 1 ? numbers[1] : standard - 3_600
        else { return nil }
        return (-standard, -daylight)
    }

    private static func change(_ text: Substring) -> Change? {
        let parts = text.dropFirst().split(separator: "/")
        guard text.first == "M", let day = parts.first?.split(separator: ".").compactMap({ Int($0) }), day.count == 3,
            1...12 ~= day[0], 1...5 ~= day[1], 0...6 ~= day[2], let time = parts.count > 1 ? seconds(parts[1]) : 7_200
        else { return nil }
        return Change(month: day[0], week: day[1], weekday: day[2], time: time)
    }

    /// Parses `[+-]h[:mm[:ss]]`.
    private static func seconds(_ text: Substring) -> Int? {
        let parts = text.split(separator: ":").map { Int16($0).map { abs(Int($0)) } }
        guard 1...3 ~= parts.count, !parts.contains(nil) else { return nil }
        return zip(parts, [3_600, 60, 1]).reduce(0) { $0 + ($1.0 ?? 0) * $1.1 } * (text.first == "-" ? -1 : 1)
    }

    /// The offset at a time, and the time at which it changes next.
    func period(at time: Int) -> (offset: Int, end: Int?) {
        var known = transitions
        if let rule, time >= transitions.last?.time ?? .min {
            let year = max(1971, Int(ISOTime.civil(days: UInt64(max(0, time) / 86_400)).year))
            let yearly = (year - 1...year + 1).flatMap { year in
                [
                    (rule.start.time(inYear: year) - rule.standard, rule.daylight),
                    (rule.end.time(inYear: year) - rule.daylight, rule.standard),
                ]
            }
            known =
                transitions.suffix(1) + yearly.filter { $0.0 > transitions.last?.time ?? .min }.sorted { $0.0 < $1.0 }
        }
        let next = known.partitionPoint { $0.time > time }
        return (next == 0 ? firstOffset : known[next - 1].offset, next < known.count ? known[next].time : nil)
    }
}
