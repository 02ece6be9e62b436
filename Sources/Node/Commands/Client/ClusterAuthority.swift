import Transport

/// The authority that signs the certificates of a cluster's nodes, made of a key of the cluster.
package enum ClusterAuthority {
    /// `key` as `hypha key new` printed it.
    package static func make(_ library: OpenSSL, key: String, constraints: NameConstraints = NameConstraints())
        -> Authority
    {
        func derive(_ purpose: String) -> [UInt8] { library.derive(Array(key.utf8), for: purpose) }
        let name = derive("hypha certificate authority name").prefix(4).map {
            ($0 < 16 ? "0" : "") + String($0, radix: 16)
        }
        return Authority(
            library, secret: derive("hypha certificate authority 1"), cluster: name.joined(), constraints: constraints)
    }
}
