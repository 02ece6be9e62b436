import JSON
import Transport

/// The authority that signs the certificates of a cluster's nodes. It is derived from a cluster key.
package enum ClusterAuthority {
    /// `key` is in the format that `hypha key new` prints.
    package static func make(_ library: OpenSSL, key: String, constraints: NameConstraints = NameConstraints())
        -> CertificateAuthority
    {
        func derive(_ purpose: String) -> [UInt8] { library.derive(Array(key.utf8), for: purpose) }
        let name = derive("hypha certificate authority name").prefix(4).hex
        return CertificateAuthority(
            library, secret: derive("hypha certificate authority 1"), cluster: name, constraints: constraints)
    }
}
