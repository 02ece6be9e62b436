/// A pre-shared key that authenticates both ends of a link.
package struct LinkKey: Equatable, Sendable {
    /// The key's identity, which is sent in plaintext during the handshake.
    package let name: String
    /// The 32 secret bytes.
    package let secret: [UInt8]
    /// The cluster that this key belongs to when several clusters, such as those of tenants, share a port. Empty for
    /// the node's own cluster.
    package let realm: String

    package init(name: String, secret: [UInt8], realm: String = "") {
        (self.name, self.secret, self.realm) = (name, secret, realm)
    }
}

/// TLS 1.3 for links, authenticated by pre-shared keys instead of certificates (RFC 8446, section 4.2.11).
///
/// The mode `psk_dhe_ke` gives forward secrecy: a key that leaks later does not decrypt recorded traffic.
package final class LinkSecurity {
    /// The keys accepted from peers. Dialling tries them in this order.
    package var keys: [LinkKey]
    /// Whether plaintext links are accepted, and dialled after all keys have failed.
    package var isOptional: Bool

    private let library: OpenSSL
    private let client: OpaquePointer?
    private let server: OpaquePointer?

    package init(_ library: OpenSSL, keys: [LinkKey], isOptional: Bool = false) {
        (self.library, self.keys, self.isOptional) = (library, keys, isOptional)
        (client, server) = (Self.context(library), Self.context(library))
        library.SSL_CTX_set_psk_use_session_callback(client) { ssl, _, name, size, session in
            guard let stream = LinkStream.of(ssl), let key = stream.key else { return 0 }
            name?.pointee = UnsafePointer(stream.name.baseAddress)
            size?.pointee = stream.name.count
            session?.pointee = stream.session(key)
            return 1
        }
        library.SSL_CTX_set_psk_find_session_callback(server) { ssl, name, size, session in
            guard let stream = LinkStream.of(ssl) else { return 0 }
            let requested = UnsafeBufferPointer(start: name, count: size)
            stream.key = stream.security.keys.first { $0.name.utf8.elementsEqual(requested) }
            // With an unknown key, OpenSSL falls back to certificates, and the handshake fails because this end has
            // none.
            session?.pointee = stream.key.flatMap { stream.session($0) }
            return 1
        }
    }

    deinit {
        library.SSL_CTX_free(client)
        library.SSL_CTX_free(server)
    }

    private static func context(_ library: OpenSSL) -> OpaquePointer? {
        let context = library.SSL_CTX_new(library.TLS_method())
        let isReady =
            library.SSL_CTX_ctrl(context, 123, 0x0304, nil) == 1  // SSL_CTX_set_min_proto_version: TLS 1.3
            // Allow only a cipher suite with SHA-256, the hash that the pre-shared keys are tied to. A server that
            // chose a suite with another hash would ignore the key.
            && library.SSL_CTX_set_ciphersuites(context, "TLS_AES_128_GCM_SHA256") == 1
        precondition(isReady, "this OpenSSL has no TLS 1.3: \(library.takeError())")
        _ = library.SSL_CTX_set_options(context, 1 << 14)  // SSL_OP_NO_TICKET: links are never resumed
        _ = library.SSL_CTX_ctrl(context, 44, 0, nil)  // SSL_CTX_set_session_cache_mode: off
        return context
    }

    func dial(_ descriptor: Int32, with key: LinkKey) -> LinkStream {
        LinkStream(self, library, context: client, descriptor, key: key)
    }
    func accept(_ descriptor: Int32) -> LinkStream {
        LinkStream(self, library, context: server, descriptor, key: nil)
    }
}

/// The TLS session of one link.
final class LinkStream {
    let security: LinkSecurity
    let tls: TLSStream
    /// The key in use. On an inbound link it is nil until the peer has named a known key.
    fileprivate(set) var key: LinkKey?
    /// A stable copy of the key's name, because OpenSSL reads it after the callback has returned.
    fileprivate let name: UnsafeMutableBufferPointer<UInt8>
    private let library: OpenSSL

    fileprivate init(
        _ security: LinkSecurity, _ library: OpenSSL, context: OpaquePointer?, _ descriptor: Int32, key: LinkKey?
    ) {
        (self.security, self.library, self.key) = (security, library, key)
        tls = TLSStream(library, context: context, descriptor: descriptor, isClient: key != nil)
        name = .allocate(capacity: key?.name.utf8.count ?? 0)
        _ = name.initialize(from: (key?.name ?? "").utf8)
        _ = library.SSL_set_ex_data(tls.ssl, 0, Unmanaged.passUnretained(self).toOpaque())  // SSL_set_app_data
    }

    deinit { name.deallocate() }

    /// Returns the stream that owns `ssl`. C callbacks cannot capture context, so it is stored as application data.
    fileprivate static func of(_ ssl: OpaquePointer?) -> LinkStream? {
        guard let library = try? OpenSSL.shared.get(), let pointer = library.SSL_get_ex_data(ssl, 0) else { return nil }
        return Unmanaged<LinkStream>.fromOpaque(pointer).takeUnretainedValue()
    }

    fileprivate func session(_ key: LinkKey) -> OpaquePointer? {
        let session = library.SSL_SESSION_new()
        let suite: [UInt8] = [0x13, 0x01]  // TLS_AES_128_GCM_SHA256
        guard library.SSL_SESSION_set1_master_key(session, key.secret, key.secret.count) == 1,
            library.SSL_SESSION_set_cipher(session, library.SSL_CIPHER_find(tls.ssl, suite)) == 1,
            library.SSL_SESSION_set_protocol_version(session, 0x0304) == 1
        else { return nil }
        return session
    }

    var handshake: TLSStream.Handshake {
        let progress = tls.handshake
        // A handshake that completes without the pre-shared key has not authenticated the other end.
        guard progress == .done, key == nil || library.SSL_session_reused(tls.ssl) != 1 else { return progress }
        return .failed("the other end did not use the key")
    }
}
