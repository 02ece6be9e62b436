import CRDT

/// A universally unique identifier, RFC 9562: 36 characters as text, 16 bytes as a key.
package struct UUID: Hashable, Comparable {
    package let high: UInt64
    package let low: UInt64

    package init(high: UInt64, low: UInt64) {
        self.high = high
        self.low = low
    }

    /// Creates a version 4 UUID from random bits (RFC 9562, section 5.4).
    package init(random a: UInt64, _ b: UInt64) {
        high = a & ~0xf000 | 0x4000
        low = b & ~(0b11 << 62) | 0b10 << 62
    }

    /// Creates a version 8 UUID from computed bits, such as the hash of a name (RFC 9562, section 5.8).
    package init(computed a: UInt64, _ b: UInt64) {
        high = a & ~0xf000 | 0x8000
        low = b & ~(0b11 << 62) | 0b10 << 62
    }

    /// Whether this is a version 8 UUID.
    package var isComputed: Bool { high & 0xf000 == 0x8000 }

    /// Reads 8-4-4-4-12 hexadecimal digits in either case; nil for anything else.
    package init?(_ text: RawSpan) {
        guard text.byteCount == 36 else { return nil }
        func isDash(_ at: Int) -> Bool { text.unsafeLoad(fromByteOffset: at, as: UInt8.self) == UInt8(ascii: "-") }
        func number(_ first: Int, _ second: Int) -> UInt64? {
            let a = text.unsafeLoadUnaligned(fromByteOffset: first, as: UInt32.self).littleEndian
            let b = text.unsafeLoadUnaligned(fromByteOffset: second, as: UInt32.self).littleEndian
            return JSONText.number(hexText: UInt64(b) << 32 | UInt64(a)).map { UInt64($0) }
        }
        guard isDash(8), isDash(13), isDash(18), isDash(23), let a = number(0, 4), let b = number(9, 14),
            let c = number(19, 24), let d = number(28, 32)
        else { return nil }
        self.init(high: a << 32 | b, low: c << 32 | d)
    }

    package init?(_ text: String) { self.init(text.utf8.span.bytes) }

    package static func < (a: Self, b: Self) -> Bool { (a.high, a.low) < (b.high, b.low) }

    /// Appends the 36 characters, in lower case.
    package func write(into out: inout [UInt8]) { out.append(atMost: 36) { write(into: &$0) } }

    package func write(into out: inout ByteAppender) {
        let (first, second) = (JSONText.hexText(wide: high), JSONText.hexText(wide: low))
        out.append(exactly: 36) { room in
            room.storeBytes(of: first.x, as: UInt64.self)
            room.storeBytes(of: UInt32(truncatingIfNeeded: first.y), toByteOffset: 9, as: UInt32.self)
            room.storeBytes(of: UInt32(first.y >> 32), toByteOffset: 14, as: UInt32.self)
            room.storeBytes(of: UInt32(truncatingIfNeeded: second.x), toByteOffset: 19, as: UInt32.self)
            room.storeBytes(of: UInt32(second.x >> 32), toByteOffset: 24, as: UInt32.self)
            room.storeBytes(of: second.y, toByteOffset: 28, as: UInt64.self)
            let dash = UInt8(ascii: "-")
            room.storeBytes(of: dash, toByteOffset: 8, as: UInt8.self)
            room.storeBytes(of: dash, toByteOffset: 13, as: UInt8.self)
            room.storeBytes(of: dash, toByteOffset: 18, as: UInt8.self)
            room.storeBytes(of: dash, toByteOffset: 23, as: UInt8.self)
        }
    }

    /// The 36-character text form, in lower case.
    package var text: String {
        var out: [UInt8] = []
        write(into: &out)
        return String(decoding: out, as: UTF8.self)
    }
}
