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

    /// Returns whether `range` contains a control character other than a tab. Checks eight bytes at a time.
    @inline(__always)
    static func hasControl(_ base: Base, _ range: Range<Int>) -> Bool {
        let ones: UInt64 = 0x0101_0101_0101_0101
        let tops: UInt64 = 0x8080_8080_8080_8080
        var at = range.lowerBound
        while range.upperBound - at >= 8 {
            let word = UnsafeRawPointer(base + at).loadUnaligned(as: UInt64.self)
            // Subtracting 0x20 from a smaller byte sets its top bit. DEL (0x7f) is found by XOR-ing it to zero and
            // subtracting 1.
            let below = (word &- ones &* 0x20) & ~word & tops
            let delete = word ^ (ones &* 0x7f)
            let isDelete = (delete &- ones) & ~delete & tops
            if below | isDelete != 0 {
                for byte in 0..<8 where isControl(base[at + byte]) { return true }
            }
            at += 8
        }
        while at < range.upperBound {
            if isControl(base[at]) { return true }
            at += 1
        }
        return false
    }

    @inline(__always)
    private static func isControl(_ byte: UInt8) -> Bool { (byte < 0x20 && byte != 9) || byte == 0x7f }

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
        guard range.count == text.utf8CodeUnitCount else { return false }
        let other = text.utf8Start
        for i in 0..<range.count where base[range.lowerBound + i] | 0x20 != other[i] | 0x20 { return false }
        return true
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

extension RawSpan {
    /// Returns whether the bytes contain `text`, which must not be empty.
    package func contains(_ text: StaticString) -> Bool {
        withUnsafeBytes { bytes in
            guard var at = bytes.baseAddress else { return false }
            let (end, count) = (at + bytes.count, text.utf8CodeUnitCount)
            while end - at >= count, let found = memchr(at, Int32(text.utf8Start[0]), end - at - count + 1) {
                if memcmp(found, text.utf8Start, count) == 0 { return true }
                at = UnsafeRawPointer(found) + 1
            }
            return false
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
