/// The name of a blob: the SHA-256 digest of its bytes (FIPS 180-4), written as `sha256:` and 64 lowercase hexadecimal
/// digits. Digests are ordered like their text.
package struct BlobDigest: Hashable, Comparable, Sendable, CustomStringConvertible {
    private static let prefix = Array("sha256:".utf8)
    private static let textBytes = 71
    private static let key = Array("\"$blob\"".utf8)

    /// The digest as a big-endian number.
    private var a: UInt64 = 0, b: UInt64 = 0, c: UInt64 = 0, d: UInt64 = 0

    /// - Precondition: There are 32 bytes.
    package init(bytes: [UInt8]) {
        precondition(bytes.count == 32, "a digest has 32 bytes, not \(bytes.count)")
        for byte in bytes { shift(in: byte, bits: 8) }
    }

    package init?(_ text: String) {
        guard let digest = Array(text.utf8).withUnsafeBytes({ BlobDigest(text: $0[...]) }) else { return nil }
        self = digest
    }

    private init?(text: Slice<UnsafeRawBufferPointer>) {
        guard text.count == Self.textBytes, text.starts(with: Self.prefix) else { return nil }
        for digit in text.suffix(64) {
            switch digit {
            case UInt8(ascii: "0")...UInt8(ascii: "9"): shift(in: digit - UInt8(ascii: "0"), bits: 4)
            case UInt8(ascii: "a")...UInt8(ascii: "f"): shift(in: digit - UInt8(ascii: "a") + 10, bits: 4)
            default: return nil
            }
        }
    }

    /// Reads the 32 bytes of a digest.
    package init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        for _ in 0..<32 { shift(in: try cursor.u8(bytes), bits: 8) }
    }

    private mutating func shift(in value: UInt8, bits: UInt64) {
        a = a << bits | b >> (64 - bits)
        b = b << bits | c >> (64 - bits)
        c = c << bits | d >> (64 - bits)
        d = d << bits | UInt64(value)
    }

    package var bytes: [UInt8] {
        var bytes: [UInt8] = []
        for word in [a, b, c, d] { bytes.append(littleEndian: word.byteSwapped) }
        return bytes
    }

    package var firstByte: UInt8 { UInt8(a >> 56) }

    package var hex: String {
        [a, b, c, d].map { word in
            let digits = String(word, radix: 16)
            return String(repeating: "0", count: 16 - digits.utf8.count) + digits
        }.joined()
    }

    package var description: String { "sha256:" + hex }

    package static func < (x: Self, y: Self) -> Bool { (x.a, x.b, x.c, x.d) < (y.a, y.b, y.c, y.d) }

    // MARK: - References

    /// The distinct blobs that JSON text refers to, in order.
    ///
    /// A reference is a field `"$blob": "sha256:…"` without escapes. Quotes inside a JSON string are always escaped, so a
    /// search for these bytes needs no parser, and also works on JSON that is embedded in a binary record.
    package static func references(in bytes: RawSpan) -> [BlobDigest] {
        guard bytes.byteCount > textBytes, mayOccur(in: bytes) else { return [] }
        return Set(candidates(in: bytes).compactMap { $0 }).sorted()
    }

    /// Every field `$blob` whose value is a string that starts with `sha256:`; nil for one that is not a digest.
    package static func candidates(in bytes: RawSpan) -> [BlobDigest?] {
        bytes.withUnsafeBytes { text in
            var found: [BlobDigest?] = []
            for at in text.indices.dropFirst() where text[at] == UInt8(ascii: "$") {
                guard text[(at - 1)...].starts(with: key), at < 2 || text[at - 2] != UInt8(ascii: "\\") else {
                    continue
                }
                let colon = text[(at - 1 + key.count)...].drop { $0 <= UInt8(ascii: " ") }
                let quote = colon.dropFirst().drop { $0 <= UInt8(ascii: " ") }
                guard colon.first == UInt8(ascii: ":"), quote.first == UInt8(ascii: "\"") else { continue }
                let value = quote.dropFirst().prefix(textBytes + 1).prefix { $0 != UInt8(ascii: "\"") }
                if value.starts(with: prefix) { found.append(BlobDigest(text: value)) }
            }
            return found
        }
    }

    /// A fast test that is false for most text without a reference. It looks for a dollar sign, 64 bytes at a time.
    package static func mayOccur(in bytes: RawSpan) -> Bool {
        bytes.withUnsafeBytes { text in
            guard let base = text.baseAddress, text.count >= 64 else { return text.contains(UInt8(ascii: "$")) }
            typealias Lanes = SIMD16<UInt8>
            @inline(__always) func matches(_ at: Int) -> SIMDMask<Lanes.MaskStorage> {
                base.loadUnaligned(fromByteOffset: at, as: Lanes.self) .== Lanes(repeating: UInt8(ascii: "$"))
            }
            @inline(__always) func block(_ at: Int) -> SIMDMask<Lanes.MaskStorage> {
                (matches(at) .| matches(at &+ 16)) .| (matches(at &+ 32) .| matches(at &+ 48))
            }
            let last = text.count &- 64
            var (seen, at) = (block(last), 0)
            while at < last {
                seen .|= block(at)
                at &+= 64
            }
            let halves = unsafeBitCast(seen, to: SIMD2<UInt64>.self)
            return halves.x | halves.y != 0
        }
    }
}
