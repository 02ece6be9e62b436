/// The identity of a replica, and of the log of writes that it produces.
///
/// Choose a random, non-zero number. The id belongs to the data and not to the host: a node whose data was lost,
/// restored from a backup or copied must write under a new id. Otherwise the same id and sequence number could refer to
/// two different writes.
public struct ReplicaID: Hashable, Comparable, BitwiseCopyable, Sendable, CustomStringConvertible {
    /// The id as an integer. Zero is reserved.
    public let rawValue: UInt64

    /// Creates an id from a random or previously stored number.
    @inlinable public init(_ rawValue: UInt64) { self.rawValue = rawValue }

    /// Orders ids by ``rawValue``. This order breaks ties between stamps.
    @inlinable public static func < (a: Self, b: Self) -> Bool { a.rawValue < b.rawValue }

    /// The id as 16 lower-case hexadecimal digits.
    public var description: String { hexadecimal(rawValue, digits: 16) }

    /// Parses exactly 16 hexadecimal digits. Returns nil for any other text.
    public init?(text: some StringProtocol) {
        guard text.utf8.count == 16, let value = parsedHexadecimal(text) else { return nil }
        rawValue = value
    }
}

/// Parses hexadecimal digits. `UInt64(_:radix:)` would also accept a sign.
func parsedHexadecimal(_ text: some StringProtocol) -> UInt64? {
    guard let first = text.utf8.first, first != UInt8(ascii: "+"), first != UInt8(ascii: "-") else { return nil }
    return UInt64(text, radix: 16)
}

/// `value` in lower-case hexadecimal, padded with zeros to `digits`.
func hexadecimal(_ value: UInt64, digits: Int) -> String {
    let text = String(value, radix: 16)
    return String(repeating: "0", count: max(0, digits - text.utf8.count)) + text
}
