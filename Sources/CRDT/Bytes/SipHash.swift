/// SipHash-1-3 (Aumasson and Bernstein, "SipHash: a fast short-input PRF", 2012).
///
/// It hashes names that a client must not be able to imitate. XXH64 can be run backwards to construct a text with a
/// given hash. SipHash reveals only 64 of its 256 bits of state, so that takes a search, even if the key is public.
package enum SipHash {
    package static func hash(_ bytes: RawSpan, key: UInt64) -> UInt64 {
        var (a, b): (UInt64, UInt64) = (0x736f_6d65_7073_6575 ^ key, 0x646f_7261_6e64_6f6d)
        var (c, d): (UInt64, UInt64) = (0x6c79_6765_6e65_7261 ^ key, 0x7465_6462_7974_6573)
        @inline(__always) func round(absorbing word: UInt64 = 0) {
            d ^= word
            (a, c) = (a &+ b, c &+ d)
            (b, d) = ((b &<< 13 | b &>> 51) ^ a, (d &<< 16 | d &>> 48) ^ c)
            (a, c) = ((a &<< 32 | a &>> 32) &+ d, c &+ b)
            (b, d) = ((b &<< 17 | b &>> 47) ^ c, (d &<< 21 | d &>> 43) ^ a)
            (a, c) = (a ^ word, c &<< 32 | c &>> 32)
        }
        var (at, end, last) = (0, bytes.byteCount, UInt64(0))
        while at &+ 8 <= end {
            round(absorbing: bytes.unsafeLoadUnaligned(fromUncheckedByteOffset: at, as: UInt64.self).littleEndian)
            at &+= 8
        }
        while end > at {
            end &-= 1
            last = last &<< 8 | UInt64(bytes.unsafeLoad(fromUncheckedByteOffset: end, as: UInt8.self))
        }
        round(absorbing: last | UInt64(truncatingIfNeeded: bytes.byteCount) &<< 56)
        c ^= 0xff
        round()
        round()
        round()
        return a ^ b ^ c ^ d
    }
}
