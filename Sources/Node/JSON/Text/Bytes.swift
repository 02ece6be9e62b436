import CRDT

/// Conversions, and readers that decode a single JSON value without building a `JSONValue`.
extension RawSpan {
    package var array: [UInt8] { withUnsafeBytes { Array($0) } }

    /// The bytes as text. Invalid UTF-8 is repaired with U+FFFD.
    package var string: String { withUnsafeBytes { String(decoding: $0, as: UTF8.self) } }

    /// The text of a JSON string as UTF-8; nil for any other value.
    package var jsonText: [UInt8]? {
        withUnsafeBytes { bytes in
            guard bytes.count >= 2, bytes[0] == UInt8(ascii: "\""), bytes[bytes.count - 1] == UInt8(ascii: "\"") else {
                return nil
            }
            guard bytes.contains(UInt8(ascii: "\\")) else { return Array(bytes[1..<bytes.count - 1]) }
            return (try? JSONValue(Array(bytes)))?.string.map { Array($0.utf8) }
        }
    }

    /// A JSON number of 1 to 15 digits; nil for any other value.
    package var jsonNumber: UInt64? {
        withUnsafeBytes { bytes in
            guard (1...15).contains(bytes.count) else { return nil }
            var number: UInt64 = 0
            for byte in bytes {
                guard byte &- UInt8(ascii: "0") < 10 else { return nil }
                number = number * 10 + UInt64(byte - UInt8(ascii: "0"))
            }
            return number
        }
    }
}

extension [UInt8] {

    /// Appends milliseconds since the Unix epoch as ISO 8601 text; `null` for nil and for times from 2^47 ms.
    package mutating func append(time milliseconds: UInt64?) {
        guard let milliseconds, milliseconds < 1 << 47 else { return append(constant: "null") }
        append(UInt8(ascii: "\""))
        ISOTime.write(milliseconds: milliseconds, into: &self)
        append(UInt8(ascii: "\""))
    }
}

extension Collection<UInt8> {
    /// Two lower-case hexadecimal digits for each byte.
    package var hex: String { String(decoding: flatMap { [$0 >> 4, $0 & 15] }.map(JSONText.hexDigit), as: UTF8.self) }

    /// Compares secrets. For equal lengths, the time does not depend on where they differ.
    package func equalsInConstantTime(_ other: some Collection<UInt8>) -> Bool {
        count == other.count && zip(self, other).reduce(0) { $0 | ($1.0 ^ $1.1) } == 0
    }
}
