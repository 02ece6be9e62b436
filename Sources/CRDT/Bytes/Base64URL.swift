/// Base64 with the URL-safe alphabet and without padding (RFC 4648, section 5).
package enum Base64URL {
    private static let alphabet: StaticString = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"

    /// A streaming encoder. Call `finish` after the last byte to write the remaining bits.
    struct Writer {
        private var pending: UInt32 = 0
        private var bits: UInt32 = 0

        mutating func append(_ byte: UInt8, into out: inout [UInt8]) {
            pending = pending << 8 | UInt32(byte)
            bits += 8
            while bits >= 6 {
                bits -= 6
                out.append(Base64URL.alphabet.utf8Start[Int(pending >> bits & 63)])
            }
        }

        mutating func finish(into out: inout [UInt8]) {
            guard bits > 0 else { return }
            out.append(Base64URL.alphabet.utf8Start[Int(pending << (6 - bits) & 63)])
            (pending, bits) = (0, 0)
        }
    }

    package static func encode(_ bytes: [UInt8]) -> String {
        var (writer, text) = (Writer(), [UInt8]())
        for byte in bytes { writer.append(byte, into: &text) }
        writer.finish(into: &text)
        return String(decoding: text, as: UTF8.self)
    }

    /// Encodes with the standard alphabet and with padding (RFC 4648, section 4).
    package static func padded(_ bytes: [UInt8]) -> String {
        let digits = encode(bytes).utf8.map {
            $0 == UInt8(ascii: "-") ? UInt8(ascii: "+") : $0 == UInt8(ascii: "_") ? UInt8(ascii: "/") : $0
        }
        return String(
            decoding: digits + Array(repeating: UInt8(ascii: "="), count: (4 - digits.count % 4) % 4), as: UTF8.self)
    }

    /// Decodes text in either alphabet, with or without padding.
    package static func decode(any text: String) throws(DecodeError) -> [UInt8] {
        let digits = text.utf8.filter { $0 != UInt8(ascii: "=") }.map { byte in
            byte == UInt8(ascii: "+") ? UInt8(ascii: "-") : byte == UInt8(ascii: "/") ? UInt8(ascii: "_") : byte
        }
        return try decode(digits.span.bytes)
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
        var out: [UInt8] = []
        out.reserveCapacity(text.byteCount / 4 * 3 + 2)
        var pending: UInt32 = 0
        var bits: UInt32 = 0
        for i in 0..<text.byteCount {
            let byte = text.unsafeLoad(fromByteOffset: i, as: UInt8.self)
            let digit: UInt8
            switch byte {
            case UInt8(ascii: "A")...UInt8(ascii: "Z"): digit = byte - UInt8(ascii: "A")
            case UInt8(ascii: "a")...UInt8(ascii: "z"): digit = byte - UInt8(ascii: "a") + 26
            case UInt8(ascii: "0")...UInt8(ascii: "9"): digit = byte - UInt8(ascii: "0") + 52
            case UInt8(ascii: "-"): digit = 62
            case UInt8(ascii: "_"): digit = 63
            default: throw .badValue(field: "base64url")
            }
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
