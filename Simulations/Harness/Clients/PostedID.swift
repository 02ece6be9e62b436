import CRDT
import Gossip

/// An event id: a UUID stored as two integers, which the checkers can compare and hash faster than text.
struct PostedID: Hashable, Sendable {
    let high: UInt64
    let low: UInt64

    /// Generates a random UUID (RFC 9562, version 4).
    init(_ rng: inout SeededRandom) {
        high = rng.next() & ~0xf000 | 0x4000
        low = rng.next() & ~(3 << 62) | 2 << 62
    }

    /// Parses the 36 characters at `range`; returns nil if they are not a lower-case UUID.
    init?(_ bytes: [UInt8], _ range: Range<Int>) {
        guard range.count == 36 else { return nil }
        var words: (UInt64, UInt64) = (0, 0)
        var digits = 0
        for i in range {
            if [8, 13, 18, 23].contains(i - range.lowerBound) {
                guard bytes[i] == UInt8(ascii: "-") else { return nil }
                continue
            }
            guard let digit = hexadecimalDigit(bytes[i]) else { return nil }
            if digits < 16 { words.0 = words.0 << 4 | digit } else { words.1 = words.1 << 4 | digit }
            digits += 1
        }
        (high, low) = words
    }

    init?(text: String) {
        let bytes = Array(text.utf8)
        self.init(bytes, 0..<bytes.count)
    }

    /// The canonical lower-case form.
    var text: String {
        let h = Array(ReplicaID(high).description.utf8) + Array(ReplicaID(low).description.utf8)
        func part(_ range: Range<Int>) -> String { String(decoding: h[range], as: UTF8.self) }
        return "\(part(0..<8))-\(part(8..<12))-\(part(12..<16))-\(part(16..<20))-\(part(20..<32))"
    }
}

private func hexadecimalDigit(_ byte: UInt8) -> UInt64? {
    switch byte {
    case UInt8(ascii: "0")...UInt8(ascii: "9"): UInt64(byte - UInt8(ascii: "0"))
    case UInt8(ascii: "a")...UInt8(ascii: "f"): UInt64(byte - UInt8(ascii: "a") + 10)
    default: nil
    }
}

/// Parses 1 to 16 lower-case hexadecimal digits; returns nil for other input.
func hexadecimal(_ bytes: [UInt8], _ range: Range<Int>) -> UInt64? {
    guard !range.isEmpty, range.count <= 16 else { return nil }
    var value: UInt64 = 0
    for i in range {
        guard let digit = hexadecimalDigit(bytes[i]) else { return nil }
        value = value << 4 | digit
    }
    return value
}
