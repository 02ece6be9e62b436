import CLISupport
import HyphaClient
import JSON
import Transport

/// The authority that signs the certificates of a cluster's nodes and clients.
package enum ClusterAuthority {
    /// `secret` has 4 bytes for the authority's name, and 32 for its private key.
    package static func make(_ library: OpenSSL, secret: [UInt8], constraints: NameConstraints = NameConstraints())
        -> CertificateAuthority
    {
        CertificateAuthority(library, secret: Array(secret[4...]), cluster: secret[..<4].hex, constraints: constraints)
    }

    /// The secret of the authority that a cluster key yields. `key` is in the format that `hypha key new` prints.
    package static func secret(_ library: OpenSSL, derivedFrom key: String) -> [UInt8] {
        func derive(_ purpose: String) -> [UInt8] { library.derive(Array(key.utf8), for: purpose) }
        return Array(derive("hypha certificate authority name").prefix(4)) + derive("hypha certificate authority 1")
    }

    /// The value of the header `Hypha-Authority`: a fingerprint, and its HMAC under each operator token. With it, a client that
    /// has only a cluster key can verify a node before it sends anything secret.
    package static func header(_ library: OpenSSL, fingerprint: String, operatorTokens: [String]) -> String {
        ([fingerprint] + operatorTokens.map { mac(library, of: fingerprint, token: $0) }).joined(separator: " ")
    }

    private static func mac(_ library: OpenSSL, of fingerprint: String, token: String) -> String {
        library.mac(Array(token.utf8), Array("hypha authority 1 \(fingerprint)".utf8)).hex
    }

    /// A node's response to `/authority.pem`, which may come from an impostor.
    struct Download {
        private let library: OpenSSL
        private let response: Client.Response

        init(from node: NodeURL) async throws {
            library = try OpenSSL.shared.get()
            response = try await Client(nodes: [node], trust: .unverified).send(.init(.get, "/authority.pem"), to: node)
        }

        /// The certificate with this fingerprint, as PEM.
        func certificate(_ fingerprint: String) -> String? {
            response.status == 200
                ? CertificateAuthority.find(library, fingerprint: fingerprint, in: response.body) : nil
        }

        /// The authority's fingerprint, if the node knows this operator token.
        private func fingerprint(verifiedWith token: String) -> String? {
            let words = (response.authority ?? "").split(separator: " ").map { String($0) }
            return words.first.flatMap { words.contains(mac(library, of: $0, token: token)) ? $0 : nil }
        }

        /// The authority's fingerprint. Throws unless the node knows this cluster key.
        func fingerprint(forKey key: String) throws -> String {
            let token = try OperatorToken.make(from: key)
            guard let found = fingerprint(verifiedWith: token), certificate(found) != nil else {
                throw Problem(
                    "\(response.node) is not a node of the cluster that has this key, or the key was dropped; check the "
                        + "address, and compare the key with `hypha key show`")
            }
            return found
        }
    }
}
