/// The names for which a cluster's authority may sign (RFC 5280, section 4.2.1.10).
///
/// Clients add the authority to their trusted roots, and every node has its private key. The constraints keep a holder
/// of that key from impersonating public sites: they permit only private addresses, domains that the public DNS does
/// not delegate, and a list of single-label host names.
///
/// X.509 cannot express "any name without a dot", so single-label names are listed one by one. Each is permitted while
/// its subdomains are excluded; otherwise a host named `com` would open that whole domain. The list may differ between
/// nodes and over time. The authority's key, and with it its fingerprint, stays the same.
package struct NameConstraints: Equatable, Sendable {
    /// Domains that the public DNS does not delegate: those of RFC 6761, RFC 6762 and RFC 8375, ICANN's `internal`, and
    /// common defaults of routers and distributions.
    private static let domains = [
        "localhost", "local", "internal", "home.arpa", "test", "lan", "localdomain", "home", "corp",
    ]
    /// Loopback, RFC 1918, shared address space (RFC 6598), link-local (RFC 3927) and benchmarking (RFC 2544).
    private static let networks: [(start: UInt32, mask: UInt32)] = [
        (0x7f00_0000, 0xff00_0000), (0x0a00_0000, 0xff00_0000), (0xac10_0000, 0xfff0_0000), (0xc0a8_0000, 0xffff_0000),
        (0x6440_0000, 0xffc0_0000), (0xa9fe_0000, 0xffff_0000), (0xc612_0000, 0xfffe_0000),
    ]
    /// Loopback, unique local (RFC 4193) and link-local.
    private static let networks6 = ["::1/ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff", "fc00::/fe00::", "fe80::/ffc0::"]
    private static let maximumHosts = 64

    /// The permitted single-label names, in lower case.
    package private(set) var hosts: [String] = []

    /// Permits the first 64 single-label names among `names`, besides the private addresses and domains.
    package init(_ names: [String] = []) {
        for name in names.map({ $0.lowercased() }) where hosts.count < Self.maximumHosts {
            if Self.isLabel(name[...]), !Self.domains.contains(name), !hosts.contains(name) { hosts.append(name) }
        }
    }

    /// Whether a certificate for this name or address (without brackets) is valid under these constraints.
    package func permits(_ host: String) -> Bool {
        if let address = try? SocketAddress(parsing: host.contains(":") ? "[\(host)]:1" : "\(host):1") {
            if let ipv4 = address.ipv4 {
                // Reject IPv4-mapped forms such as `::ffff:10.0.0.1`, which a certificate would store as IPv6
                // addresses.
                return !host.contains(":") && Self.networks.contains { ipv4 & $0.mask == $0.start }
            }
            return address.isLoopback || address.high >> 57 == 0x7e || address.high >> 54 == 0x3fa
        }
        let name = host.lowercased()
        let labels = name.split(separator: ".", omittingEmptySubsequences: false)
        guard labels.allSatisfy({ Self.isLabel($0, mayBeNumeric: true) }) else { return false }
        return hosts.contains(name) || Self.domains.contains { name == $0 || name.hasSuffix(".\($0)") }
    }

    /// The extension in the syntax of x509v3_config(5).
    var text: String {
        func dotted(_ bits: UInt32) -> String {
            let bytes: [UInt32] = [bits >> 24, bits >> 16, bits >> 8, bits]
            return bytes.map { String($0 & 255) }.joined(separator: ".")
        }
        var parts = ["critical"]
        for name in Self.domains + hosts { parts.append("permitted;DNS:\(name)") }
        for network in Self.networks { parts.append("permitted;IP:\(dotted(network.start))/\(dotted(network.mask))") }
        for network in Self.networks6 { parts.append("permitted;IP:\(network)") }
        for host in hosts { parts.append("excluded;DNS:.\(host)") }
        return parts.joined(separator: ",")
    }

    /// A label of RFC 1123. Underscores are accepted because container networks use them.
    private static func isLabel(_ text: Substring, mayBeNumeric: Bool = false) -> Bool {
        func isDigit(_ byte: UInt8) -> Bool { (0x30...0x39).contains(byte) }
        func isAllowed(_ byte: UInt8) -> Bool {
            isDigit(byte) || (0x61...0x7a).contains(byte) || byte == 0x2d || byte == 0x5f
        }
        guard (1...63).contains(text.utf8.count), !text.hasPrefix("-"), !text.hasSuffix("-") else { return false }
        return text.utf8.allSatisfy(isAllowed) && (mayBeNumeric || !text.utf8.allSatisfy(isDigit))
    }
}
