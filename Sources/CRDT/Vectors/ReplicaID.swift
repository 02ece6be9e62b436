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

    /// The requirement of `Hashable` that sets and dictionaries call. It mixes in the table's seed, and takes a tenth of the
    /// instructions of `Hasher`.
    @inlinable public func _rawHashValue(seed: Int) -> Int {
        Int(truncatingIfNeeded: XXH64.avalanche(rawValue ^ UInt64(truncatingIfNeeded: seed)))
    }

    /// The id as 16 lower-case hexadecimal digits.
    public var description: String { hexadecimal(rawValue) }

    /// Parses exactly 16 hexadecimal digits. Returns nil for any other text.
    public init?(text: some StringProtocol) {
        guard let value = parsedHexadecimal(String(text).utf8[...]) else { return nil }
        rawValue = value
    }
}

/// Parses exactly 16 hexadecimal digits. `UInt64(_:radix:)` would also accept a sign.
func parsedHexadecimal(_ text: Substring.UTF8View) -> UInt64? {
    guard text.count == 16 else { return nil }
    var value: UInt64 = 0
    for byte in text {
        switch byte {
        case UInt8(ascii: "0")...UInt8(ascii: "9"): value = value << 4 | UInt64(byte - UInt8(ascii: "0"))
        case UInt8(ascii: "a")...UInt8(ascii: "f"): value = value << 4 | UInt64(byte - UInt8(ascii: "a") + 10)
        case UInt8(ascii: "A")...UInt8(ascii: "F"): value = value << 4 | UInt64(byte - UInt8(ascii: "A") + 10)
        default: return nil
        }
    }
    return value
}

/// The 16 lower-case hexadecimal digits of `value`.
func hexadecimal(_ value: UInt64) -> String {
    String(unsafeUninitializedCapacity: 16) { text in
        write(hexadecimal: value, to: text, at: 0)
        return 16
    }
}

func write(hexadecimal value: UInt64, to text: UnsafeMutableBufferPointer<UInt8>, at start: Int) {
    for at in 0..<16 {
        let digit = UInt8(truncatingIfNeeded: value >> (60 - 4 * at)) & 15
        text[start + at] = digit + (digit < 10 ? UInt8(ascii: "0") : UInt8(ascii: "a") - 10)
    }
}
