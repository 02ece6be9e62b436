import Glibc

/// The heads that were read last. A client sends the same head again and again, but for the length of the body; so most heads
/// need not be read, only compared.
struct HeadMemory {
    private final class Entry {
        let text: [UInt8]
        let head: HTTPHead

        init(text: [UInt8], head: HTTPHead) { (self.text, self.head) = (text, head) }
    }

    private var entries: [Entry] = []
    private var serial: UInt32 = 0
    /// The entry that the next new head replaces.
    private var oldest = 0
    private static let most = 4

    /// The head with which the bytes begin, if it is one of these.
    func head(of bytes: RawSpan) -> HTTPHead? {
        for entry in entries {
            let (text, digits) = (entry.text, entry.head.lengthDigits.range)
            guard bytes.byteCount >= text.count else { continue }
            let length = bytes.withUnsafeBytes { bytes -> UInt32? in
                let start = bytes.baseAddress.unsafelyUnwrapped
                let isSame = text.withUnsafeBytes { text in
                    let known = text.baseAddress.unsafelyUnwrapped
                    return memcmp(start, known, digits.lowerBound) == 0
                        && memcmp(start + digits.upperBound, known + digits.upperBound, text.count - digits.upperBound)
                            == 0
                }
                guard isSame else { return nil }
                var length: UInt32 = 0
                for at in digits {
                    let digit = bytes[at] &- 48
                    guard digit < 10 else { return nil }
                    length = length * 10 + UInt32(digit)
                }
                return length
            }
            guard let length else { continue }
            var head = entry.head
            head.contentLength = length
            return head
        }
        return nil
    }

    /// Remembers a head that was read from the start of these bytes.
    mutating func note(_ head: HTTPHead, _ bytes: RawSpan) {
        // What these say depends on the length.
        guard !head.flags.contains(.hasExpectation), head.lengthDigits.range.count < 9 else { return }
        var head = head
        serial &+= 1
        head.serial = max(1, serial)
        let entry = Entry(text: bytes.withUnsafeBytes { Array($0[..<Int(head.end)]) }, head: head)
        guard entries.count == Self.most else { return entries.append(entry) }
        entries[oldest] = entry
        oldest = (oldest + 1) % Self.most
    }
}
