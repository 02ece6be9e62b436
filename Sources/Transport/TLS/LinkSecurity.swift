/// A secret that both ends of a link must have.
public struct LinkKey: Equatable, Sendable {
    /// The name of the key, which anybody on the network can read.
    public let name: String
    /// 32 bytes.
    public let secret: [UInt8]
    /// Whose links it is for, where several have links over the same ports; empty for the owner's.
    public let realm: String

    /// A key from its parts.
    public init(name: String, secret: [UInt8], realm: String = "") {
        (self.name, self.secret, self.realm) = (name, secret, realm)
    }
}

/// TLS 1.3 for links, with a key that both ends have instead of certificates (RFC 8446, section 4.2.11, `psk_dhe_ke`). Each
/// link has fresh keys of its own, so whoever learns the secret later cannot read what was recorded.
public final class LinkSecurity {
    /// The keys: those that others may use, and in this order those for dialling.
    public var keys: [LinkKey]
    /// Links without TLS are accepted, too, and dialled if nothing else helps.
    public var isOptional: Bool

    private let library: OpenSSL
    private let client: OpaquePointer?
    private let server: OpaquePointer?

    /// Security with at least one key.
    public init(_ library: OpenSSL, keys: [LinkKey], isOptional: Bool = false) {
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
            // Without a key the handshake goes on, and fails because this end has no certificate.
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
            // A key that both ends know goes with SHA-256. If a server prefers another hash, it ignores the key.
            && library.SSL_CTX_set_ciphersuites(context, "TLS_AES_128_GCM_SHA256") == 1
        precondition(isReady, "this OpenSSL has no TLS 1.3: \(library.takeError())")
        _ = library.SSL_CTX_set_options(context, 1 << 14)  // SSL_OP_NO_TICKET: no link is resumed
        _ = library.SSL_CTX_ctrl(context, 44, 0, nil)  // SSL_CTX_set_session_cache_mode: off
        _ = library.SSL_CTX_ctrl(context, 33, 1 | 2, nil)  // SSL_CTX_set_mode: partial writes, and buffers that move
        return context
    }

    func dial(_ descriptor: Int32, with key: LinkKey) -> LinkStream {
        LinkStream(self, library, context: client, descriptor, key: key)
    }
    func accept(_ descriptor: Int32) -> LinkStream {
        LinkStream(self, library, context: server, descriptor, key: nil)
    }
}

/// The TLS of one link.
final class LinkStream {
    let security: LinkSecurity
    let tls: TLSStream
    /// The key of the link; for the end that was dialled, nil until the other end has named it.
    fileprivate(set) var key: LinkKey?
    /// The key's name as C wants it: OpenSSL reads it after the callback.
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

    /// The stream that a callback is about. C calls back without anything of ours.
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

    /// Goes on with the handshake, after bytes came.
    func continueHandshake() -> TLSStream.Progress {
        let progress = tls.continueHandshake()
        // A server that ignores the key could be anybody.
        guard progress == .done, key == nil || library.SSL_session_reused(tls.ssl) != 1 else { return progress }
        return .failed("the other end did not use the key")
    }
}
