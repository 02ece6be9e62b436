/// The approaches among which the agents of `hypha demo` choose.
enum DateParser: String, CaseIterable {
    case monthFirst = "month-first", dayFirst = "day-first", iso, rfc2822

    /// Whether the parser reads a record correctly. A record names its weekday, so that needs no answer key.
    ///
    /// - Parameter record: For example `Tue 03/17/2026`.
    func succeeds(on record: String) -> Bool {
        guard let space = record.firstIndex(of: " "), let date = parse(record[space...].dropFirst()) else {
            return false
        }
        return record.hasPrefix(date.weekday)
    }

    private func parse(_ text: Substring) -> CalendarDate? {
        let fields = text.split(separator: separator)
        guard fields.count >= 3 else { return nil }
        let (year, month, day): (Int?, Int?, Int?) =
            switch self {
            case .monthFirst: (Int(fields[2]), Int(fields[0]), Int(fields[1]))
            case .dayFirst: (Int(fields[2]), Int(fields[1]), Int(fields[0]))
            case .iso: (Int(fields[0]), Int(fields[1]), Int(fields[2]))
            case .rfc2822: (Int(fields[2]), CalendarDate.month(named: fields[1]), Int(fields[0]))
            }
        guard let year, let month, let day else { return nil }
        return CalendarDate(year: year, month: month, day: day)
    }

    private var separator: Character {
        switch self {
        case .monthFirst, .dayFirst: "/"
        case .iso: "-"
        case .rfc2822: " "
        }
    }
}

/// A valid day of the Gregorian calendar.
struct CalendarDate {
    private static let months = ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"]
    private static let weekdays = ["Sun", "Mon", "Tue", "Wed", "Thu", "Fri", "Sat"]

    let year: Int, month: Int, day: Int

    init?(year: Int, month: Int, day: Int) {
        let isLeap = year.isMultiple(of: 4) && (!year.isMultiple(of: 100) || year.isMultiple(of: 400))
        let lengths = [31, isLeap ? 29 : 28, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31]
        guard (1...9_999).contains(year), (1...12).contains(month), (1...lengths[month - 1]).contains(day) else {
            return nil
        }
        (self.year, self.month, self.day) = (year, month, day)
    }

    static func random() -> CalendarDate {
        while true {
            let date = Self(year: .random(in: 2020...2030), month: .random(in: 1...12), day: .random(in: 1...31))
            if let date { return date }
        }
    }

    static func month(named name: Substring) -> Int? { months.firstIndex(of: String(name)).map { $0 + 1 } }

    var monthName: String { Self.months[month - 1] }

    /// Computed with Sakamoto's method.
    var weekday: String {
        let offsets = [0, 3, 2, 5, 0, 3, 5, 1, 4, 6, 2, 4]
        let years = month < 3 ? year - 1 : year
        let leapDays = years / 4 - years / 100 + years / 400
        return Self.weekdays[(years + leapDays + offsets[month - 1] + day) % 7]
    }
}
