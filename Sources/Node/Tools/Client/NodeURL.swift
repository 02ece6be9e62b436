import Glibc
import Transport

/// The address of a node's HTTP API, such as `http://127.0.0.1:5000`.
public struct NodeURL: Hashable, Sendable, LosslessStringConvertible {
    package let target: HostPort
    /// Whether connections use TLS.
    public let isSecure: Bool

    /// The default address of a node on this machine, `http://127.0.0.1:5000`.
    public static let local = NodeURL(target: HostPort(host: "127.0.0.1", port: 5000))

    /// The nodes that the environment variable `HYPHA_NODES` lists, separated by commas, or else ``local``. An entry that
    /// is no URL is taken as a host name with port 5000.
    public static var configured: [NodeURL] {
        let entries = getenv("HYPHA_NODES").map { String(cString: $0) }?.split { $0 == "," || $0 == " " } ?? []
        let nodes = entries.map { NodeURL(String($0)) ?? NodeURL(target: HostPort(host: String($0), port: 5000)) }
        return nodes.isEmpty ? [local] : nodes
    }

    package init(target: HostPort, isSecure: Bool = false) { (self.target, self.isSecure) = (target, isSecure) }

    /// Parses `host:port`, `http://host[:port]` or `https://host[:port]`. A URL without a port uses its scheme's
    /// standard port.
    public init?(_ text: String) {
        let scheme = ["https://", "http://"].first { text.hasPrefix($0) }
        let isSecure = scheme == "https://"
        var rest = text.dropFirst(scheme?.count ?? 0)
        if rest.hasSuffix("/") { rest = rest.dropLast() }
        let target = HostPort(String(rest)) ?? (scheme == nil ? nil : HostPort("\(rest):\(isSecure ? 443 : 80)"))
        guard let target, target.port != 0 else { return nil }
        self.init(target: target, isSecure: isSecure)
    }

    /// The URL as text, such as `http://127.0.0.1:5000`.
    public var description: String { "http\(isSecure ? "s" : "")://\(target)" }
}
