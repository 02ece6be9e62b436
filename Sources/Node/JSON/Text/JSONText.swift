import CRDT

/// Helpers that read scanned values and write JSON, working directly on bytes.
///
/// Events, grants and indexes store names as *canonical text*: the contents of a JSON string, without the quotes and
/// with minimal escaping. Equal strings have the same canonical text, so names can be compared and hashed as bytes and
/// copied into JSON without conversion.
public enum JSONText {
    /// Appends the canonical form of a scanned string, without quotes. A string without escapes is copied; any other is
    /// unescaped and then escaped minimally. Equal texts give equal bytes.
    package static func canonical(_ string: JSONScanner.Value, _ bytes: RawSpan, into out: inout [UInt8]) {
        guard string.isLoose else { return out.append(copying: bytes.extracting(string.inner)) }
        var text: [UInt8] = []
        unescape(string, bytes, into: &text)
        escape(text.span.bytes, into: &out)
    }

    /// The canonical text of a scanned string (its contents without quotes, minimally escaped), as a new array.
    @usableFromInline package static func canonical(_ string: JSONScanner.Value, _ bytes: RawSpan) -> [UInt8] {
        var out: [UInt8] = []
        canonical(string, bytes, into: &out)
        return out
    }

    /// Calls `body` with the canonical text of a scanned string: its contents without quotes, minimally escaped. A
    /// string without escapes is not copied.
    @inlinable public static func withCanonical<R, Failure: Error>(
        _ string: JSONScanner.Value, _ bytes: RawSpan, _ body: (RawSpan) throws(Failure) -> R
    ) throws(Failure) -> R {
        try string.isLoose ? body(canonical(string, bytes).span.bytes) : body(bytes.extracting(string.inner))
    }

    /// Escapes a plain string, such as a path or query parameter, into canonical text: the contents of a JSON string,
    /// without quotes and minimally escaped.
    package static func canonical(_ text: String) -> [UInt8] {
        var out: [UInt8] = []
        escape(text.utf8.span.bytes, into: &out)
        return out
    }

    /// The text of a scanned string.
    package static func text(_ string: JSONScanner.Value, _ bytes: RawSpan) -> String {
        guard string.isLoose else { return bytes.extracting(string.inner).string }
        var out: [UInt8] = []
        unescape(string, bytes, into: &out)
        return String(decoding: out, as: UTF8.self)
    }

    /// Unescapes canonical text, which is the contents of a JSON string without its quotes. Returns nil if it is
    /// malformed.
    package static func text(canonical bytes: RawSpan) -> String? {
        guard JSONScanner(bytes).plainEnd(from: 0, bytes) < bytes.byteCount else { return bytes.string }
        var quoted: [UInt8] = [UInt8(ascii: "\"")]
        quoted.append(copying: bytes)
        quoted.append(UInt8(ascii: "\""))
        var scanner = JSONScanner(0..<quoted.count)
        guard let value = try? scanner.document(quoted.span.bytes), value.kind == .string else { return nil }
        return text(value, quoted.span.bytes)
    }

    /// Appends the text of a scanned string.
    private static func unescape(_ string: JSONScanner.Value, _ bytes: RawSpan, into out: inout [UInt8]) {
        var at = string.inner.lowerBound
        let end = string.inner.upperBound
        func unit(_ at: Int) -> UInt32 {
            (0..<4).reduce(0) { value, i in
                value << 4 | (JSONScanner.digit(bytes.unsafeLoad(fromByteOffset: at + i, as: UInt8.self)) ?? 0)
            }
        }
        while at < end {
            let byte = bytes.unsafeLoad(fromByteOffset: at, as: UInt8.self)
            guard byte == UInt8(ascii: "\\") else {
                out.append(byte)
                at += 1
                continue
            }
            let letter = bytes.unsafeLoad(fromByteOffset: at + 1, as: UInt8.self)
            at += 2
            switch letter {
            case UInt8(ascii: "b"): out.append(0x08)
            case UInt8(ascii: "f"): out.append(0x0c)
            case UInt8(ascii: "n"): out.append(0x0a)
            case UInt8(ascii: "r"): out.append(0x0d)
            case UInt8(ascii: "t"): out.append(0x09)
            case UInt8(ascii: "u"):
                var scalar = unit(at)
                at += 4
                if scalar & 0xfc00 == 0xd800 {
                    scalar = 0x10000 + (scalar & 0x3ff) << 10 + unit(at + 2) & 0x3ff
                    at += 6
                }
                // The scanner has refused lone surrogates, so this is always a scalar.
                if let scalar = Unicode.Scalar(scalar) { out.append(contentsOf: UTF8.encode(scalar)!) }
            default: out.append(letter)
            }
        }
    }

    /// Appends a text with the fewest escapes that JSON needs, without quotes.
    package static func escape(_ text: RawSpan, into out: inout [UInt8]) {
        let scanner = JSONScanner(0..<text.byteCount)
        var next = scanner.plainEnd(from: 0, text)
        guard next < text.byteCount else { return out.append(copying: text) }
        // The node concatenates strings, which can create a run of combining marks that its own scanner would reject.
        // Break such runs up.
        if text.byteCount > 2 * CombiningMarks.maximum, text.withUnsafeBytes({ $0[next...].contains { $0 >= 0xcc } }),
            let safe = CombiningMarks.streamSafe(text.withUnsafeBytes { String(decoding: $0, as: UTF8.self) })
        {
            let bytes = Array(safe.utf8)
            return escape(bytes.span.bytes, into: &out)
        }
        // Copy the runs between escapes at once. Appending single bytes dominates the time for a long text.
        var start = 0
        while next < text.byteCount {
            let (i, byte) = (next, text.unsafeLoad(fromUncheckedByteOffset: next, as: UInt8.self))
            next += 1
            guard byte < 0x20 || byte == UInt8(ascii: "\"") || byte == UInt8(ascii: "\\") else { continue }
            out.append(copying: text.extracting(start..<i))
            (start, next) = (next, scanner.plainEnd(from: next, text))
            switch byte {
            case UInt8(ascii: "\""): out.append(constant: "\\\"")
            case UInt8(ascii: "\\"): out.append(constant: "\\\\")
            case 0x0a: out.append(constant: "\\n")
            case 0x0d: out.append(constant: "\\r")
            case 0x09: out.append(constant: "\\t")
            case 0x08: out.append(constant: "\\b")
            case 0x0c: out.append(constant: "\\f")
            default:
                out.append(constant: "\\u00")
                out.append(hexDigit(byte >> 4))
                out.append(hexDigit(byte & 15))
            }
        }
        out.append(copying: text.extracting(start..<text.byteCount))
    }

    /// Appends a scanned value without the white space between its parts.
    package static func compact(_ value: JSONScanner.Value, _ bytes: RawSpan, into out: inout [UInt8]) {
        out.append(atMost: value.range.count) { $0.append(compact: value, bytes) }
    }

    @usableFromInline static func removeSpace(
        _ value: JSONScanner.Value, _ bytes: RawSpan, into out: inout ByteAppender
    ) {
        var scanner = JSONScanner(value.range)
        var start = scanner.at
        while scanner.at < value.range.upperBound {
            switch scanner.byte(bytes) {
            case UInt8(ascii: "\""):
                // Skip the string, whose white space must be kept. The value has already been validated, so this cannot
                // fail.
                guard (try? scanner.string(bytes)) != nil else { return }
            case 0...0x20:
                out.append(copying: bytes.extracting(start..<scanner.at))
                scanner.skipSpace(bytes)
                start = scanner.at
            default: scanner.at += 1
            }
        }
        out.append(copying: bytes.extracting(start..<scanner.at))
    }

    /// The number in a range that was scanned as one, rounded correctly.
    ///
    /// Up to 15 digits and small exponents are exact in two steps (Clinger, "How to Read Floating Point Numbers
    /// Accurately", PLDI 1990, section 3); the rest goes through the standard library.
    package static func double(_ bytes: RawSpan, _ range: Range<Int>) -> Double? {
        var (mantissa, digits, scale, at) = (UInt64(0), 0, 0, range.lowerBound)
        let isNegative = bytes.unsafeLoad(fromByteOffset: at, as: UInt8.self) == UInt8(ascii: "-")
        if isNegative { at += 1 }
        var isFraction = false
        while at < range.upperBound {
            let byte = bytes.unsafeLoad(fromByteOffset: at, as: UInt8.self)
            if byte == UInt8(ascii: ".") {
                isFraction = true
            } else if byte &- UInt8(ascii: "0") < 10, digits < 16 {
                mantissa = mantissa &* 10 &+ UInt64(byte &- UInt8(ascii: "0"))
                digits &+= mantissa == 0 ? 0 : 1
                scale &+= isFraction ? 1 : 0
            } else {
                break
            }
            at += 1
        }
        guard at == range.upperBound, digits <= 15, scale <= 22 else {
            return bytes.extracting(range).withUnsafeBytes { Double(String(decoding: $0, as: UTF8.self)) }
        }
        let value = Double(mantissa) / powers[scale]
        return isNegative ? -value : value
    }

    private static let powers: [Double] = [
        1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15, 1e16, 1e17, 1e18, 1e19,
        1e20, 1e21, 1e22,
    ]

    /// Converts a number to eight hexadecimal digits in parallel, with the first digit in the lowest byte.
    @inlinable public static func hexText(_ value: UInt32) -> UInt64 {
        var x = UInt64(value)
        x = (x & 0xffff_0000) << 16 | x & 0xffff
        x = (x << 8 | x) & 0x00ff_00ff_00ff_00ff
        x = (x << 4 | x) & 0x0f0f_0f0f_0f0f_0f0f
        let isLetter = (x &+ 0x0606_0606_0606_0606) >> 4 & 0x0101_0101_0101_0101
        return (x &+ 0x3030_3030_3030_3030 &+ isLetter &* 39).byteSwapped
    }

    /// Converts a number to sixteen hexadecimal digits, in two words of eight. Assumes a little-endian processor.
    @inlinable @inline(__always) public static func hexText(wide value: UInt64) -> SIMD2<UInt64> {
        let bytes = SIMD8<UInt16>(truncatingIfNeeded: unsafeBitCast(value.bigEndian, to: SIMD8<UInt8>.self))
        let nibbles = unsafeBitCast((bytes &>> 4) | (bytes & 15) &<< 8, to: SIMD16<Int8>.self)
        let isLetter = unsafeBitCast(nibbles .> JSONScanner.block(of: 9), to: SIMD16<Int8>.self)
        let digits = nibbles &+ JSONScanner.block(of: 48) &+ (isLetter & JSONScanner.block(of: 39))
        return unsafeBitCast(digits, to: SIMD2<UInt64>.self)
    }

    /// The inverse of `hexText`, for upper or lower case; nil if a byte is not a digit.
    static func number(hexText text: UInt64) -> UInt32? {
        let isLetter = text >> 6 & 0x0101_0101_0101_0101
        var x = ((text &+ isLetter &* 9) & 0x0f0f_0f0f_0f0f_0f0f).byteSwapped
        x = (x >> 4 | x) & 0x00ff_00ff_00ff_00ff
        x = (x >> 8 | x) & 0x0000_ffff_0000_ffff
        let number = UInt32(truncatingIfNeeded: x >> 16 | x)
        return hexText(number) == text | isLetter << 5 ? number : nil
    }

    /// Writes the lowest `digits` nibbles (4, 8, 12 or 16) as lower-case hexadecimal.
    @inlinable @inline(__always) public static func write(
        hex value: UInt64, digits: Int, to room: UnsafeMutableRawPointer
    ) {
        let text = hexText(UInt32(truncatingIfNeeded: value))
        if digits & 7 == 4 {
            let upper = digits == 4 ? text : hexText(UInt32(truncatingIfNeeded: value >> 32))
            room.storeBytes(of: UInt32(truncatingIfNeeded: upper >> 32), as: UInt32.self)
        } else if digits == 16 {
            room.storeBytes(of: hexText(UInt32(truncatingIfNeeded: value >> 32)), as: UInt64.self)
        }
        if digits >= 8 { room.storeBytes(of: text, toByteOffset: digits - 8, as: UInt64.self) }
    }

    package static func hexDigit(_ value: UInt8) -> UInt8 {
        value < 10 ? UInt8(ascii: "0") + value : UInt8(ascii: "a") + value - 10
    }
}

extension [UInt8] {
    /// Appends a string as JSON, quoted and escaped.
    package mutating func append(json text: String) {
        append(UInt8(ascii: "\""))
        JSONText.escape(text.utf8.span.bytes, into: &self)
        append(UInt8(ascii: "\""))
    }

    /// Appends an unsigned integer in decimal.
    package mutating func append(json number: UInt64) { append(atMost: 20) { $0.append(json: number) } }

    /// Appends a signed integer in decimal.
    package mutating func append(json number: Int) {
        if number < 0 { append(UInt8(ascii: "-")) }
        append(json: UInt64(number.magnitude))
    }

    /// Appends a finite number in the fewest digits that read back to the same bits.
    package mutating func append(json number: Double) {
        let text = number.description
        append(copying: text.utf8.span.bytes)
    }

    /// Appends the lowest `digits` nibbles (4, 8, 12 or 16) as lower-case hexadecimal.
    package mutating func append(hex value: UInt64, digits: Int) {
        append(exactly: digits) { JSONText.write(hex: value, digits: digits, to: $0) }
    }
}

extension ByteAppender {
    /// Appends a whole number: at most 20 bytes.
    @inlinable public mutating func append(json number: UInt64) {
        var (digits, bound) = (1, UInt64(10))
        while digits < 16, number >= bound &* 1_000 { (digits, bound) = (digits &+ 4, bound &* 10_000) }
        while digits < 20, number >= bound { (digits, bound) = (digits &+ 1, bound &* 10) }
        append(exactly: digits) { room in
            var (rest, at) = (number, digits)
            while at > 1 {
                at &-= 2
                let pair = UInt16(truncatingIfNeeded: rest % 100)
                let text = pair / 10 | (pair % 10) << 8 | 0x3030
                room.storeBytes(of: text.littleEndian, toByteOffset: at, as: UInt16.self)
                rest /= 100
            }
            if at == 1 { room.storeBytes(of: UInt8(truncatingIfNeeded: 48 &+ rest), as: UInt8.self) }
        }
    }

    /// Appends a number as sixteen hexadecimal digits.
    @inlinable @inline(__always) public mutating func append(hex number: UInt64) {
        append(exactly: 16) { $0.storeBytes(of: JSONText.hexText(wide: number), as: SIMD2<UInt64>.self) }
    }

    /// Appends the canonical text of a scanned string, which is never longer than the string. Returns its range.
    @discardableResult @inlinable @inline(__always)
    public mutating func append(canonical text: JSONScanner.Value, _ bytes: RawSpan) -> Range<Int> {
        let start = count
        if text.isLoose {
            append(copying: JSONText.canonical(text, bytes).span.bytes)
        } else {
            append(copying: bytes.extracting(text.inner))
        }
        return start..<count
    }

    /// Appends a scanned value without the white space between its parts.
    @inlinable @inline(__always) public mutating func append(compact value: JSONScanner.Value, _ bytes: RawSpan) {
        guard value.isLoose, value.kind != .string else { return append(copying: bytes.extracting(value.range)) }
        JSONText.removeSpace(value, bytes, into: &self)
    }
}
