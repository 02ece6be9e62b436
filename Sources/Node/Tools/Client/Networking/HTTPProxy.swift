import JSON
import Transport

/// The proxy for HTTPS requests, as curl reads it from `https_proxy` and `no_proxy`, in lower or upper case.
package struct HTTPProxy: Sendable {
    package struct InvalidURL: Error, CustomStringConvertible {
        package let description = "HTTPS_PROXY: expected http://[USER:PASSWORD@]HOST[:PORT]"
    }

    let server: NodeURL
    private let authorization: String?
    private let exceptions: [String]

    /// Nil if no proxy is set.
    package init?(environment: [String: String]) throws(InvalidURL) {
        guard let url = environment["https_proxy"] ?? environment["HTTPS_PROXY"], !url.isEmpty else { return nil }
        let rest = url.dropping(prefix: "http://") ?? url
        let at = rest.lastIndex(of: "@")
        let address = at.map { String(rest[$0...].dropFirst()) } ?? rest
        guard !rest.contains("://"), let server = NodeURL("http://" + address) else { throw InvalidURL() }
        self.server = server
        authorization = at.map {
            let credentials = String(percentEncoded: rest[..<$0].utf8) ?? String(rest[..<$0])
            return String(decoding: Base64.encode(Array(credentials.utf8)), as: UTF8.self)
        }
        let list = environment["no_proxy"] ?? environment["NO_PROXY"] ?? ""
        exceptions = list.lowercased().split { $0 == "," || $0 == " " }.map { String($0.drop { $0 == "." }) }
    }

    func applies(to node: NodeURL) -> Bool {
        let host = node.target.host.lowercased()
        return node.isSecure
            && !exceptions.contains { $0 == "*" || $0 == host || $0 == "\(node.target)" || host.hasSuffix("." + $0) }
    }

    /// The request for a tunnel (RFC 9110, section 9.3.6).
    func connectRequest(to node: NodeURL) -> [UInt8] {
        let credentials = authorization.map { "Proxy-Authorization: Basic \($0)\r\n" } ?? ""
        return Array("CONNECT \(node.target) HTTP/1.1\r\nHost: \(node.target)\r\n\(credentials)\r\n".utf8)
    }
}
