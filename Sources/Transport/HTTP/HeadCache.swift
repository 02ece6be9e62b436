import Glibc

/// A cache of the four most recently parsed request heads.
///
/// Clients tend to repeat the same head with a different `Content-Length`, and comparing bytes is cheaper than parsing
/// them. The value is the sole owner of its memory, slot numbers are masked to 0...3, and a stored head never exceeds
/// `slotBytes`.
struct HeadCache: ~Copyable {
    /// Longer heads are not cached.
    private static var slotBytes: Int { 2_048 }

    /// The cached heads, where a serial of 0 marks a free slot. An `InlineArray` would be copied for every request.
    private let heads = UnsafeMutablePointer<HTTPRequestHead>.allocate(capacity: 4)
    private let texts = UnsafeMutableRawPointer.allocate(byteCount: 4 * slotBytes, alignment: 16)
    /// The last serial number issued. It must never wrap around, because handlers assume that equal serials mean equal
    /// heads, and hence the same credentials.
    private var serial: UInt64 = 0

    init() { heads.initialize(repeating: HTTPRequestHead(), count: 4) }

    deinit {
        heads.deallocate()
        texts.deallocate()
    }

    /// Returns the cached head that `bytes` starts with, if any, with the actual content length filled in.
    func head(of bytes: RawSpan) -> HTTPRequestHead? {
        // Try the newest head first.
        for age in 0..<UInt64(4) {
            let slot = Int((serial &- age) & 3)
            guard heads[slot].serial != 0, let length = bodyLength(bytes, ifHeadIn: slot) else { continue }
            var head = heads[slot]
            head.contentLength = length
            return head
        }
        return nil
    }

    private func bodyLength(_ bytes: RawSpan, ifHeadIn slot: Int) -> UInt32? {
        let (count, digits) = (Int(heads[slot].end), heads[slot].lengthDigits.range)
        guard bytes.byteCount >= count else { return nil }
        let known = texts + slot * Self.slotBytes
        return bytes.withUnsafeBytes { bytes in
            let start = bytes.baseAddress.unsafelyUnwrapped
            guard memcmp(start, known, digits.lowerBound) == 0,
                memcmp(start + digits.upperBound, known + digits.upperBound, count - digits.upperBound) == 0
            else { return nil }
            var length: UInt32 = 0
            for at in digits {
                let digit = bytes[at] &- 48
                guard digit < 10 else { return nil }
                length = length &* 10 &+ UInt32(digit)
            }
            return length
        }
    }

    /// Returns whether the head with this serial number is still cached.
    func contains(_ serial: UInt64) -> Bool { serial != 0 && heads[Int(serial & 3)].serial == serial }

    /// Empties the cache. Serial numbers are not reused.
    mutating func removeAll() { heads.update(repeating: HTTPRequestHead(), count: 4) }

    /// Caches a head that was parsed from the start of `bytes`, evicting the oldest one.
    mutating func note(_ head: HTTPRequestHead, _ bytes: RawSpan) {
        // Do not cache a head that is too large, or whose `Content-Length` has nine or more digits. Also skip heads
        // with `Expect`: its effect depends on the content length, which may differ when the head is reused.
        guard !head.flags.contains(.hasExpectation), head.lengthDigits.range.count < 9, head.end <= Self.slotBytes
        else {
            return
        }
        serial += 1
        let slot = Int(serial & 3)
        heads[slot] = head
        heads[slot].serial = serial
        let text = texts + slot * Self.slotBytes
        bytes.extracting(0..<Int(head.end)).withUnsafeBytes {
            text.copyMemory(from: $0.baseAddress!, byteCount: $0.count)
        }
    }
}
