/// Base64 with the URL-safe alphabet and without padding (RFC 4648, section 5).
package enum Base64URL {
    private static let alphabet: StaticString = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"
    private static let standardAlphabet: StaticString =
        "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"

    /// The value of each byte as a digit. Files have megabytes of random digits, on which branches are mispredicted.
    private static let values = table(of: [alphabet], padding: invalid)
    private static let valuesInEitherAlphabet = table(of: [alphabet, standardAlphabet], padding: ignored)
    private static let ignored: UInt8 = 64, invalid: UInt8 = 65

    private static func table(of alphabets: [StaticString], padding: UInt8) -> [UInt8] {
        var table = [UInt8](repeating: invalid, count: 256)
        for alphabet in alphabets { for value in 0..<64 { table[Int(alphabet.utf8Start[value])] = UInt8(value) } }
        table[Int(UInt8(ascii: "="))] = padding
        return table
    }

    /// A streaming encoder. Call `finish` after the last byte to write the remaining bits.
    struct Writer {
        private var pending: UInt32 = 0
        private var bits: UInt32 = 0

        @inline(__always) mutating func append(_ byte: UInt8, into out: inout ByteAppender) {
            pending = pending << 8 | UInt32(byte)
            bits &+= 8
            while bits >= 6 {
                bits &-= 6
                out.append(Base64URL.alphabet.utf8Start[Int(pending &>> bits & 63)])
            }
        }

        mutating func finish(into out: inout ByteAppender) {
            guard bits > 0 else { return }
            out.append(Base64URL.alphabet.utf8Start[Int(pending << (6 - bits) & 63)])
            (pending, bits) = (0, 0)
        }
    }

    package static func encode(_ bytes: [UInt8]) -> String {
        var (writer, text) = (Writer(), [UInt8]())
        text.append(atMost: bytes.count * 4 / 3 + 1) { out in
            for byte in bytes { writer.append(byte, into: &out) }
            writer.finish(into: &out)
        }
        return String(decoding: text, as: UTF8.self)
    }

    /// Encodes with the standard alphabet and with padding (RFC 4648, section 4).
    package static func padded(_ bytes: [UInt8]) -> String {
        let groups = (bytes.count + 2) / 3
        return String(unsafeUninitializedCapacity: 4 * groups) { text in
            for group in 0..<groups {
                let count = min(3, bytes.count - 3 * group)
                var bits = 0
                for i in 0..<3 { bits = bits << 8 | (i < count ? Int(bytes[3 * group + i]) : 0) }
                for i in 0..<4 {
                    let digit = standardAlphabet.utf8Start[bits >> (18 - 6 * i) & 63]
                    text[4 * group + i] = i <= count ? digit : UInt8(ascii: "=")
                }
            }
            return 4 * groups
        }
    }

    /// Decodes text in either alphabet, with or without padding.
    package static func decode(any text: String) throws(DecodeError) -> [UInt8] {
        let digits = Array(text.utf8)
        return try decode(digits.span.bytes, values: valuesInEitherAlphabet)
    }

    /// Writes the lowest `6 * digits` bits of `bits` as that many base64 digits, most significant first.
    @inline(__always) static func write(_ bits: UInt64, digits: Int, to buffer: UnsafeMutableRawPointer) {
        var (rest, at) = (bits, digits)
        while at > 0 {
            at &-= 1
            buffer.storeBytes(of: alphabet.utf8Start[Int(rest & 63)], toByteOffset: at, as: UInt8.self)
            rest >>= 6
        }
    }

    /// Decodes the output of `encode`. Only the canonical encoding is accepted, so each byte string has exactly one
    /// text.
    package static func decode(_ text: RawSpan) throws(DecodeError) -> [UInt8] {
        try decode(text, values: values)
    }

    private static func decode(_ text: RawSpan, values: [UInt8]) throws(DecodeError) -> [UInt8] {
        var out: [UInt8] = []
        out.reserveCapacity(text.byteCount / 4 * 3 + 2)
        var pending: UInt32 = 0
        var bits: UInt32 = 0
        for i in 0..<text.byteCount {
            let digit = values[Int(text.unsafeLoad(fromByteOffset: i, as: UInt8.self))]
            guard digit != invalid else { throw .badValue(field: "base64url") }
            guard digit != ignored else { continue }
            pending = pending << 6 | UInt32(digit)
            bits += 6
            if bits >= 8 {
                bits -= 8
                out.append(UInt8(truncatingIfNeeded: pending >> bits))
            }
        }
        // Reject a surplus digit and non-zero trailing bits, which would allow several texts for the same bytes.
        guard bits < 6, pending & (1 << bits - 1) == 0 else { throw .badValue(field: "base64url") }
        return out
    }
}
