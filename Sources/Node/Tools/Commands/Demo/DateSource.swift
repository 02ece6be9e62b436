import CLISupport
import Synchronization

/// An endless supply of records with dates, which all agents of `hypha demo` share. They are not told its format.
final class DateSource: Sendable {
    enum Format {
        case mail, american, european, iso

        func text(of date: CalendarDate) -> String {
            let (day, month) = (Self.twoDigits(date.day), Self.twoDigits(date.month))
            return switch self {
            case .mail: "\(date.weekday), \(day) \(date.monthName) \(date.year) 10:15:00 +0000"
            case .american: "\(date.weekday) \(month)/\(day)/\(date.year)"
            case .european: "\(date.weekday) \(day)/\(month)/\(date.year)"
            case .iso: "\(date.weekday) \(date.year)-\(month)-\(day)"
            }
        }

        private static func twoDigits(_ number: Int) -> String { number < 10 ? "0\(number)" : "\(number)" }
    }

    /// The number of records before a change of the format. The agents have learnt the first one long before that.
    private static let recordsBeforeChange = 200

    let name: String
    private let format: Format, laterFormat: Format
    private let delivered = Atomic(0)

    init(_ name: String, _ format: Format, later laterFormat: Format? = nil) {
        (self.name, self.format, self.laterFormat) = (name, format, laterFormat ?? format)
    }

    /// The scope in which the agents learn how to read this source.
    var scope: String { "demo.\(name)" }

    /// A record in the first format.
    var sample: String { format.text(of: .random()) }

    func nextRecord() -> String {
        let number = delivered.add(1, ordering: .relaxed).oldValue
        if number == Self.recordsBeforeChange, laterFormat != format {
            printOutput("\nThe source \(name) now changes its format. Nobody tells the agents.\n\n")
        }
        return (number < Self.recordsBeforeChange ? format : laterFormat).text(of: .random())
    }
}
