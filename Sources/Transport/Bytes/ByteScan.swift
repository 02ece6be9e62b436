import Glibc

/// Byte searches for the parsers. They work on raw pointers without bounds checks, so callers must pass ranges within
/// their span.
enum ByteScan {
    typealias Base = UnsafePointer<UInt8>

    /// The offset of the first `byte` in `start ..< end`.
    @inline(__always)
    static func find(_ byte: UInt8, _ base: Base, _ start: Int, _ end: Int) -> Int? {
        guard start < end, let hit = memchr(base + start, Int32(byte), end - start) else { return nil }
        return UnsafeRawPointer(hit) - UnsafeRawPointer(base)
    }

    /// Returns whether a byte is allowed in an HTTP token (RFC 9110, section 5.6.2).
    @inline(__always)
    static func isToken(_ byte: UInt8) -> Bool {
        // Bitmaps of the allowed bytes: `low` has !#$%&'*+-. and the digits, and `high` has the letters and ^_`|~
        let low: UInt64 = 0x03ff_6cfa_0000_0000
        let high: UInt64 = 0x57ff_ffff_c7ff_fffe
        return byte < 64 ? low >> UInt64(byte) & 1 != 0 : byte < 128 && high >> UInt64(byte & 63) & 1 != 0
    }

    /// Eight bytes that are tested at once. A test returns a word in which the top bit of each matching byte is set, and
    /// all other bits are arbitrary.
    struct Word {
        private static var ones: UInt64 { 0x0101_0101_0101_0101 }
        let bits: UInt64

        /// Finds the bytes in an ASCII range. Adding a constant to the low seven bits sets the top bit from a bound on.
        @inline(__always) func has(_ lowest: UInt8, through highest: UInt8) -> UInt64 {
            let low = bits & (Self.ones &* 0x7f)
            return (low &+ Self.ones &* UInt64(0x80 - lowest)) & ~(low &+ Self.ones &* UInt64(0x7f - highest)) & ~bits
        }

        @inline(__always) func has(_ byte: UInt8) -> UInt64 { has(byte, through: byte) }
        @inline(__always) var letters: UInt64 { Word(bits: bits | Self.ones &* 0x20).has(97, through: 122) }
    }

    /// The offset of the first byte in `start ..< end` that a test selects, or `end`. It is fastest if `end` is at least
    /// eight bytes beyond the result.
    @inline(__always)
    static func find(_ base: Base, _ start: Int, _ end: Int, where test: (Word) -> UInt64) -> Int {
        var at = start
        while end &- at >= 8 {
            let word = UInt64(littleEndian: UnsafeRawPointer(base + at).loadUnaligned(as: UInt64.self))
            let found = test(Word(bits: word)) & 0x8080_8080_8080_8080
            if found != 0 { return at &+ found.trailingZeroBitCount &>> 3 }
            at &+= 8
        }
        while at < end, test(Word(bits: UInt64(base[at]))) & 0x80 == 0 { at &+= 1 }
        return at
    }

    /// The offset of the first byte in `start ..< end` that is not allowed in an HTTP token, or `end`.
    @inline(__always)
    static func endOfToken(_ base: Base, _ start: Int, _ end: Int) -> Int {
        var at = find(base, start, end) { ~($0.letters | $0.has(45)) }
        while at < end, isToken(base[at]) { at &+= 1 }
        return at
    }

    /// The offset of the first control character other than a tab in `start ..< end`, or `end`.
    @inline(__always)
    static func findControl(_ base: Base, _ start: Int, _ end: Int) -> Int {
        var at = start
        while true {
            at = find(base, at, end) { ~($0.has(32, through: 126) | $0.bits) }
            guard at < end, base[at] == 9 else { return at }
            at &+= 1
        }
    }

    /// Returns whether `range` contains a control character other than a tab.
    static func hasControl(_ base: Base, _ range: Range<Int>) -> Bool {
        findControl(base, range.lowerBound, range.upperBound) < range.upperBound
    }

    /// Returns `range` without leading and trailing spaces and tabs.
    @inline(__always)
    static func trimmed(_ base: Base, _ range: Range<Int>) -> Range<Int> {
        var (start, end) = (range.lowerBound, range.upperBound)
        while start < end, base[start] == 32 || base[start] == 9 { start += 1 }
        while end > start, base[end - 1] == 32 || base[end - 1] == 9 { end -= 1 }
        return start..<end
    }

    /// Compares with `text`, ignoring ASCII case. It folds case by setting bit 5, so `text` must be a lower-case HTTP
    /// token.
    @inline(__always)
    static func equalsIgnoringCase(_ base: Base, _ range: Range<Int>, _ text: StaticString) -> Bool {
        equalsIgnoringCase(base, range, text.bytes)
    }

    @inline(__always)
    static func equalsIgnoringCase(_ base: Base, _ range: Range<Int>, _ text: UnsafeBufferPointer<UInt8>) -> Bool {
        guard range.count == text.count, let other = text.baseAddress else { return range.count == text.count }
        let (own, count) = (base + range.lowerBound, text.count)
        @inline(__always) func wordsMatch(_ at: Int) -> Bool {
            let word = UnsafeRawPointer(own + at).loadUnaligned(as: UInt32.self)
            return (word ^ UnsafeRawPointer(other + at).loadUnaligned(as: UInt32.self)) & ~0x2020_2020 == 0
        }
        guard count >= 4 else { return (0..<count).allSatisfy { own[$0] | 0x20 == other[$0] | 0x20 } }
        var at = 0
        while at < count &- 4 {
            guard wordsMatch(at) else { return false }
            at &+= 4
        }
        return wordsMatch(count &- 4)
    }

    /// The number in `range`; nil unless that consists of 1 to 18 decimal digits.
    @inline(__always)
    static func decimal(_ base: Base, _ range: Range<Int>) -> Int? {
        guard (1...18).contains(range.count) else { return nil }
        var number = 0
        for at in range {
            guard (48...57).contains(base[at]) else { return nil }
            number = number &* 10 &+ Int(base[at] &- 48)
        }
        return number
    }

    @inline(__always)
    static func hex(_ byte: UInt8) -> UInt8? {
        switch byte {
        case 48...57: byte - 48
        case 65...70: byte - 55
        case 97...102: byte - 87
        default: nil
        }
    }

    /// Calls `item` for each element of a comma-separated list (RFC 9110, section 5.6.1).
    static func forEachListItem(_ base: Base, _ range: Range<Int>, _ item: (Range<Int>) -> Void) {
        var at = range.lowerBound
        while at <= range.upperBound {
            let comma = find(44, base, at, range.upperBound) ?? range.upperBound
            let element = trimmed(base, at..<comma)
            if !element.isEmpty { item(element) }
            at = comma + 1
        }
    }
}

extension StaticString {
    @inlinable @inline(__always) var bytes: UnsafeBufferPointer<UInt8> {
        .init(start: utf8Start, count: utf8CodeUnitCount)
    }
}

extension RawSpan {
    /// Whether the bytes in `range` are the lower-case HTTP token `text`, in any case. They must be a token too.
    package func equalsIgnoringCase(_ range: Range<Int>, _ text: StaticString) -> Bool {
        extracting(range).withUnsafeBytes { name in
            guard let base = name.baseAddress?.assumingMemoryBound(to: UInt8.self) else { return false }
            return ByteScan.equalsIgnoringCase(base, 0..<name.count, text)
        }
    }

    /// Whether the bytes in `range` are exactly `text`.
    package func equals(_ range: Range<Int>, _ text: StaticString) -> Bool {
        guard range.count == text.utf8CodeUnitCount else { return false }
        return withUnsafeBytes { all in
            range.isEmpty || memcmp(all.baseAddress! + range.lowerBound, text.utf8Start, range.count) == 0
        }
    }

    /// Decodes `range` as UTF-8, replacing invalid sequences with U+FFFD.
    package func text(_ range: Range<Int>) -> String {
        withUnsafeBytes { String(decoding: UnsafeRawBufferPointer(rebasing: $0[range]), as: UTF8.self) }
    }
}
