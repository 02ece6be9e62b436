import Glibc

/// The heads that were read last. A client sends the same head again and again, but for the length of the body; so most heads
/// need not be read, only compared.
///
/// The pointers are safe: only this value has the memory, slots are numbers below 4, and each text stays within its `slotBytes`.
struct HeadCache: ~Copyable {
    /// Longer heads are read each time.
    private static var slotBytes: Int { 2_048 }

    /// A serial of 0 marks a free slot. Not an inline array, which would be copied whole for every request.
    private let heads = UnsafeMutablePointer<HTTPRequestHead>.allocate(capacity: 4)
    private let texts = UnsafeMutableRawPointer.allocate(byteCount: 4 * slotBytes, alignment: 16)
    /// Too wide to wrap around: a handler takes equal numbers for equal heads, and so for the same caller.
    private var serial: UInt64 = 0

    init() { heads.initialize(repeating: HTTPRequestHead(), count: 4) }

    deinit {
        heads.deallocate()
        texts.deallocate()
    }

    /// The head with which the bytes begin, if it is one of these.
    func head(of bytes: RawSpan) -> HTTPRequestHead? {
        // The newest first.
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

    /// Whether the head with this serial number is still remembered.
    func contains(_ serial: UInt64) -> Bool { serial != 0 && heads[Int(serial & 3)].serial == serial }

    /// Forgets all heads. Their serial numbers are not used again.
    mutating func removeAll() { heads.update(repeating: HTTPRequestHead(), count: 4) }

    /// Remembers a head that was read from the start of these bytes, in place of the oldest one.
    mutating func note(_ head: HTTPRequestHead, _ bytes: RawSpan) {
        // What these say depends on the length.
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
