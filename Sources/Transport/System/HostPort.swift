/// A host, by name or address, and a port: `node-2.lan:7946`, `127.0.0.1:5000` or `[::1]:5000`.
package struct HostPort: Hashable, Sendable, CustomStringConvertible {
    /// A name or an address; an IPv6 address without its brackets.
    package let host: String
    /// Listening on port 0 lets the system choose a port.
    package let port: UInt16

    package init(host: String, port: UInt16) { (self.host, self.port) = (host, port) }

    /// Reads `host:port`; nil for anything else.
    package init?(_ text: String) {
        guard let colon = text.lastIndex(of: ":"), let port = Self.port(text[text.index(after: colon)...]) else {
            return nil
        }
        let host = text[..<colon]
        if host.hasPrefix("["), host.hasSuffix("]") {
            let inner = host.dropFirst().dropLast()
            guard inner.contains(":"), inner.utf8.allSatisfy("0123456789abcdefABCDEF:.".utf8.contains) else {
                return nil
            }
            self.init(host: String(inner), port: port)
        } else {
            // RFC 1123 names, and underscores because container networks use them.
            guard (1...253).contains(host.utf8.count), host.allSatisfy(Self.isAllowedInName) else { return nil }
            self.init(host: String(host), port: port)
        }
    }

    /// `host:port`, with brackets around an IPv6 address.
    package var description: String { host.contains(":") ? "[\(host)]:\(port)" : "\(host):\(port)" }

    /// Whether only this machine can reach the host. `localhost` is the only name that counts as loopback.
    package var isLoopback: Bool {
        host == "localhost" || host == "::1" || host == "0:0:0:0:0:0:0:1"
            || (host.hasPrefix("127.") && host.utf8.allSatisfy { (0x30...0x39).contains($0) || $0 == 0x2e })
    }

    /// The addresses of this host, in the order of the system's resolver. May block for seconds, so call it only at
    /// startup.
    package func resolve() throws(SocketError) -> [SocketAddress] { try SocketAddress.resolve(description) }

    private static func isAllowedInName(_ character: Character) -> Bool {
        character.isASCII && (character.isLetter || character.isNumber || ".-_".contains(character))
    }

    private static func port(_ text: Substring) -> UInt16? {
        text.utf8.allSatisfy { (0x30...0x39).contains($0) } ? UInt16(text) : nil
    }
}
