import JSON

/// A node's HTTP address: `http://127.0.0.1:5000`.
package struct NodeURL: Equatable, Sendable, CustomStringConvertible {
    package let target: HostPort
    /// Whether to use TLS.
    package var isSecure = false

    package init(target: HostPort, isSecure: Bool = false) { (self.target, self.isSecure) = (target, isSecure) }

    package static let standard = NodeURL(target: HostPort(host: "127.0.0.1", port: 5000))

    package var description: String { "http\(isSecure ? "s" : "")://\(target)" }

    /// Parses `host:port`, `http://host[:port]` or `https://host[:port]`. A URL defaults to its scheme's standard port.
    package static func read(_ text: String) throws(BadValue) -> NodeURL {
        var rest = text[...]
        let scheme = ["https://", "http://"].first { rest.hasPrefix($0) }
        rest = rest.dropFirst(scheme?.count ?? 0)
        if rest.hasSuffix("/") { rest = rest.dropLast() }
        let target = HostPort(String(rest)) ?? scheme.flatMap { HostPort("\(rest):\($0 == "https://" ? 443 : 80)") }
        guard let target, target.port != 0 else {
            throw BadValue(expected: "the URL of a node, for example http://127.0.0.1:5000")
        }
        return NodeURL(target: target, isSecure: scheme == "https://")
    }

    /// Splits a URL into its server and its path, which may be empty.
    package static func split(_ url: String) -> (node: NodeURL, path: String)? {
        let slash = url.dropFirst(url.hasPrefix("https://") ? 8 : 7).firstIndex(of: "/") ?? url.endIndex
        return (try? read(String(url[..<slash]))).map { ($0, String(url[slash...])) }
    }
}

/// Percent-encodes `text` as one path segment.
package func part(_ text: String) -> String { text.percentEncoded }

/// Builds `?a=1&b=2` from the pairs that have a value; empty if none has.
package func query(_ pairs: [(String, String?)]) -> String {
    let parts = pairs.compactMap { name, value in value.map { "\(name)=\($0.percentEncoded)" } }
    return parts.isEmpty ? "" : "?" + parts.joined(separator: "&")
}
