/// A file in a data directory, identified by its kind and number.
///
/// - A **segment** is a piece of the write-ahead log: every start, and every snapshot, begins a new one.
/// - A **snapshot** holds the state that results from all segments with lower numbers.
package struct DataFile: Hashable, Comparable, Sendable, CustomStringConvertible {
    package enum Kind: UInt8, Comparable, Sendable, CaseIterable {
        /// Records in the order in which they were written.
        case segment
        /// The whole state at one moment.
        case snapshot

        package static func < (a: Self, b: Self) -> Bool { a.rawValue < b.rawValue }

        package var prefix: String { self == .segment ? "log-" : "state-" }
    }

    package let kind: Kind
    /// Numbers increase. A snapshot has the number of the first segment that it does not include.
    package let number: UInt64

    package static func segment(_ number: UInt64) -> DataFile { DataFile(kind: .segment, number: number) }
    package static func snapshot(_ number: UInt64) -> DataFile { DataFile(kind: .snapshot, number: number) }

    private init(kind: Kind, number: UInt64) {
        self.kind = kind
        self.number = number
    }

    /// Parses a file name; nil if it is not the name of a segment or snapshot.
    package init?(name: String) {
        guard let kind = Kind.allCases.first(where: { name.hasPrefix($0.prefix) }) else { return nil }
        let digits = name.dropFirst(kind.prefix.count)
        guard digits.utf8.count == 16, digits.utf8.allSatisfy({ (48...57).contains($0) || (97...102).contains($0) }),
            let number = UInt64(digits, radix: 16)
        else { return nil }
        self.init(kind: kind, number: number)
    }

    /// `log-` or `state-`, followed by the number as sixteen hexadecimal digits.
    package var name: String {
        let digits = String(number, radix: 16)
        return kind.prefix + String(repeating: "0", count: 16 - digits.utf8.count) + digits
    }

    package var description: String { name }

    package static func < (a: Self, b: Self) -> Bool { (a.kind, a.number) < (b.kind, b.number) }
}
