import CRDT

/// The IPv4 or IPv6 address and port of a node.
///
/// IPv4 addresses are stored in their IPv6-mapped form (RFC 4291, section 2.5.5.2), so one type covers both families.
public struct Address: Hashable, Comparable, Sendable, CustomStringConvertible {
    /// The upper 64 bits of the IPv6 address, in host byte order.
    public let high: UInt64
    /// The lower 64 bits of the IPv6 address, in host byte order.
    public let low: UInt64
    /// The port, in host byte order.
    public let port: UInt16

    /// Creates an address from the two halves of its IPv6 form.
    public init(high: UInt64, low: UInt64, port: UInt16) {
        self.high = high
        self.low = low
        self.port = port
    }

    /// Creates an IPv4 address from a number in host byte order: 127.0.0.1 is `0x7f000001`.
    public init(ipv4: UInt32, port: UInt16) { self.init(high: 0, low: 0xffff_0000_0000 | UInt64(ipv4), port: port) }

    /// The IPv4 address in host byte order; nil for an IPv6 address.
    public var ipv4: UInt32? { high == 0 && low >> 32 == 0xffff ? UInt32(truncatingIfNeeded: low) : nil }

    /// The multicast group for node discovery, in the organization-local scope (RFC 2365, section 6.2).
    package static func multicastGroup(port: UInt16) -> Address { Address(ipv4: 0xefff_4850, port: port) }

    /// Whether this is an IPv4 multicast address (RFC 5771).
    package var isGroup: Bool { ipv4.map { $0 >> 28 == 14 } ?? false }

    /// Whether this names one endpoint: it is not 0.0.0.0, `::` or multicast, and the port is not 0.
    package var isSpecific: Bool { port != 0 && !isGroup && (high != 0 || (low != 0 && low != 0xffff_0000_0000)) }

    /// Whether the two differ at most in their ports.
    package func hasHost(of other: Address) -> Bool { high == other.high && low == other.low }

    /// Orders by IP address, then by port.
    public static func < (a: Self, b: Self) -> Bool { (a.high, a.low, a.port) < (b.high, b.low, b.port) }

    /// Whether the address is in 127.0.0.0/8 or is `::1`.
    public var isLoopback: Bool { ipv4.map { $0 >> 24 == 127 } ?? (high == 0 && low == 1) }

    /// The address with its port, such as `127.0.0.1:7946` or `[::1]:7946`.
    public var description: String { "\(host):\(port)" }

    /// The address without its port, such as `127.0.0.1` or `[2001:db8::1]`. IPv6 uses the canonical text form of RFC
    /// 5952, section 4.
    public var host: String {
        if let ipv4 { return "\(ipv4 >> 24).\(ipv4 >> 16 & 255).\(ipv4 >> 8 & 255).\(ipv4 & 255)" }
        let groups = (0..<8).map { (i: Int) -> UInt64 in (i < 4 ? high : low) >> UInt64((3 - i % 4) * 16) & 0xffff }
        var longest = 0..<0
        for start in groups.indices {
            let end = groups[start...].firstIndex { $0 != 0 } ?? 8
            if end - start > max(longest.count, 1) { longest = start..<end }
        }
        func text(_ part: ArraySlice<UInt64>) -> String { part.map { String($0, radix: 16) }.joined(separator: ":") }
        guard !longest.isEmpty else { return "[\(text(groups[...]))]" }
        return "[\(text(groups[..<longest.lowerBound]))::\(text(groups[longest.upperBound...]))]"
    }

    /// Appends 18 bytes: the address and the port.
    package func encode(into out: inout [UInt8]) {
        out.append(littleEndian: high)
        out.append(littleEndian: low)
        out.append(littleEndian: port)
    }

    package init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        self.init(high: try cursor.u64(bytes), low: try cursor.u64(bytes), port: try cursor.u16(bytes))
    }
}
