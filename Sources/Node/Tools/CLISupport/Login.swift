import HyphaClient
import Glibc
import Transport

/// The state that `hypha login` saves for the user's other commands: a node, a token, and the cluster's certificate
/// authority.
package struct Login {
    package var node: NodeURL
    package var token: String

    package init(node: NodeURL, token: String) { (self.node, self.token) = (node, token) }

    /// `$XDG_CONFIG_HOME/hypha`, or `~/.config/hypha`.
    package static var directory: String {
        func variable(_ name: String) -> String? { getenv(name).map { String(cString: $0) } }
        return (variable("XDG_CONFIG_HOME") ?? (variable("HOME") ?? "") + "/.config") + "/hypha"
    }

    /// The certificate of the cluster's authority, as PEM.
    package static var authority: String { directory + "/authority.pem" }
    /// The cluster's authority bundled with the system's, for programs that accept only one file.
    package static var bundle: String { directory + "/bundle.pem" }
    /// The certificate authorities that commands trust when they connect to a node.
    package static var trust: TLSTrust { .system(andFile: access(authority, R_OK) == 0 ? authority : nil) }
    private static var path: String { directory + "/login" }
    private static let systemBundles = [
        "/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem",
    ]

    /// The last login; nil if there was none.
    package static var current: Login? {
        guard let text = try? ProcessEnvironment.current.readFile(path) else { return nil }
        let lines = text.split(separator: "\n").map { String($0) }
        guard lines.count == 2, let node = try? NodeURL.read(lines[0]) else { return nil }
        return Login(node: node, token: lines[1])
    }

    /// The token for a cluster: `HYPHA_TOKEN` if it is set, otherwise the token of a login at one of these nodes.
    package static func token(for nodes: [NodeURL]) -> String? {
        if let given = ProcessEnvironment.current.environment["HYPHA_TOKEN"], !given.isEmpty { return trimmed(given) }
        return current.flatMap { nodes.contains($0.node) ? $0.token : nil }
    }

    package func save(authority: String?) throws(Problem) {
        var made = ""
        for part in Self.directory.split(separator: "/") {
            made += "/" + part
            mkdir(made, 0o700)
        }
        try writePrivateFile(Array("\(node)\n\(token)\n".utf8), to: Self.path)
        guard let authority else { return }
        try writePrivateFile(Array(authority.utf8), to: Self.authority)
        let system = Self.systemBundles.lazy.compactMap { try? ProcessEnvironment.current.readFile($0) }.first ?? ""
        try writePrivateFile(Array((system + authority).utf8), to: Self.bundle)
    }

}
