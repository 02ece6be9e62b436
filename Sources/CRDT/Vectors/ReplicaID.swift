/// The id of one log, which is the sequence of entries that one node writes until its data is lost.
///
/// A random 64-bit number, drawn when the log is created. It belongs to the log and not to the host. A node whose data
/// was lost, restored or copied writes under a new id. So a replica and a sequence never name two entries.
public struct ReplicaID: Hashable, Comparable, BitwiseCopyable, Sendable, CustomStringConvertible {
    /// The number. No log has the number zero.
    public let rawValue: UInt64

    /// Wraps a number that was drawn at random or read from the wire.
    @inlinable public init(_ rawValue: UInt64) { self.rawValue = rawValue }

    /// By number.
    @inlinable public static func < (a: Self, b: Self) -> Bool { a.rawValue < b.rawValue }

    /// 16 lower-case hexadecimal digits, as clients see it.
    public var description: String { hexadecimal(rawValue, digits: 16) }

    /// Reads what `description` returned; nil for any other text.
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
