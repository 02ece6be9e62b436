/// The checksum of all data on the disk: CRC-32C (Castagnoli; RFC 3720, appendix B.4), computed eight bytes at a time
/// ("slicing-by-8", Kounavis and Berry, ISCC 2005).
enum CRC32C {
    /// Table k holds the contribution of a byte that is followed by k more bytes.
    private static let tables: [UInt32] = {
        var tables = [UInt32](repeating: 0, count: 8 * 256)
        for byte in 0..<256 {
            var sum = UInt32(byte)
            for _ in 0..<8 { sum = sum & 1 == 1 ? sum >> 1 ^ 0x82f6_3b78 : sum >> 1 }
            tables[byte] = sum
        }
        for k in 1..<8 {
            for byte in 0..<256 {
                let before = tables[(k - 1) * 256 + byte]
                tables[k * 256 + byte] = before >> 8 ^ tables[Int(before & 0xff)]
            }
        }
        return tables
    }()

    /// The checksum of `bytes`. Pass the checksum of the preceding bytes as `before` to continue it.
    static func sum(_ bytes: RawSpan, after before: UInt32 = 0) -> UInt32 {
        tables.withUnsafeBufferPointer { tables in
            bytes.withUnsafeBytes { bytes in
                func entry(_ table: Int, _ byte: UInt8) -> UInt32 { tables[table &* 256 &+ Int(byte)] }
                var (sum, at) = (~before, 0)
                while at <= bytes.count &- 8 {
                    // Only the first four bytes depend on the sum. Loading the others is cheaper than shifting them.
                    let word = bytes.loadUnaligned(fromByteOffset: at, as: UInt32.self).littleEndian ^ sum
                    func mixed(_ k: Int) -> UInt32 { entry(7 - k, UInt8(truncatingIfNeeded: word >> (8 * k))) }
                    func plain(_ k: Int) -> UInt32 { entry(7 - k, bytes[at &+ k]) }
                    sum = plain(4) ^ plain(5) ^ plain(6) ^ plain(7) ^ mixed(0) ^ mixed(1) ^ mixed(2) ^ mixed(3)
                    at &+= 8
                }
                for byte in bytes[at...] { sum = sum >> 8 ^ entry(0, UInt8(truncatingIfNeeded: sum) ^ byte) }
                return ~sum
            }
        }
    }
}
