import Synchronization

/// A server's certificate and private key. Existing connections keep their identity when the server switches to a new
/// one.
package final class TLSIdentity: Sendable {
    private let library: OpenSSL
    private let address: UInt
    /// Alternative certificates for the same key, selected by the client's SNI host name (RFC 6066, section 3).
    private let byHost: [String: TLSIdentity]

    private let authorities = Mutex<[String]>([])

    /// Fingerprints of the authorities that were given to `accept(clientsOf:)`.
    package var clientAuthorities: [String] { authorities.withLock { $0 } }

    /// When the certificate expires, in milliseconds since the Unix epoch.
    package var expiryMs: UInt64? { library.SSL_CTX_get0_certificate(context).flatMap(library.expiryMs) }

    var context: OpaquePointer? { OpaquePointer(bitPattern: address) }

    init(_ library: OpenSSL, byHost: [String: TLSIdentity] = [:]) {
        self.library = library
        self.byHost = byHost
        let context = library.SSL_CTX_new(library.TLS_method())
        address = UInt(bitPattern: context)
        // Allow TLS 1.2 for older clients. Earlier versions are deprecated (RFC 8996).
        let isReady = library.SSL_CTX_ctrl(context, 123, 0x0303, nil) == 1  // SSL_CTX_set_min_proto_version
        precondition(isReady, "this OpenSSL has no TLS 1.2: \(library.takeError())")
        // SSL_CTX_set_mode: release the buffers of idle connections
        _ = library.SSL_CTX_ctrl(context, 33, 0x10, nil)
        guard !byHost.isEmpty else { return }
        let choose: OpenSSL.ChooseCertificate = { ssl, identity in
            guard let identity else { return 0 }
            return Unmanaged<TLSIdentity>.fromOpaque(identity).takeUnretainedValue().chooseCertificate(for: ssl)
        }
        library.SSL_CTX_set_cert_cb(context, choose, Unmanaged.passUnretained(self).toOpaque())
    }

    /// Selects the certificate for the SNI host name during a handshake. Returns 1 to continue the handshake.
    private func chooseCertificate(for ssl: OpaquePointer?) -> Int32 {
        // TLSEXT_NAMETYPE_host_name
        guard let name = library.SSL_get_servername(ssl, 0), let other = byHost[String(cString: name).lowercased()]
        else { return 1 }
        return library.SSL_use_certificate(ssl, library.SSL_CTX_get0_certificate(other.context))
    }

    /// Loads a certificate chain and its private key from PEM files. Throws if either is unreadable or they do not
    /// match.
    package convenience init(_ library: OpenSSL, certificate: String, key: String) throws(TLSError) {
        self.init(library)
        guard library.SSL_CTX_use_certificate_chain_file(context, certificate) == 1 else {
            throw TLSError(description: "\(certificate) has no certificate: \(library.takeError())")
        }
        // Fail on an encrypted key. By default OpenSSL would block while prompting for a password on the terminal.
        library.SSL_CTX_set_default_passwd_cb(context) { _, _, _, _ in 0 }
        // SSL_FILETYPE_PEM. Loading accepts a key of the wrong type, so check it against the certificate too.
        guard library.SSL_CTX_use_PrivateKey_file(context, key, 1) == 1, library.SSL_CTX_check_private_key(context) == 1
        else {
            throw TLSError(description: "\(key) has no key for \(certificate): \(library.takeError())")
        }
    }

    deinit { library.SSL_CTX_free(context) }

    func use(_ certificate: OpaquePointer?, _ key: OpaquePointer?) {
        let isUsed =
            library.SSL_CTX_use_certificate(context, certificate) == 1
            && library.SSL_CTX_use_PrivateKey(context, key) == 1 && library.SSL_CTX_check_private_key(context) == 1
        precondition(isUsed, "OpenSSL rejected the generated certificate: \(library.takeError())")
    }

    /// Enables optional client certificates, issued by the CAs in this PEM text. A client without a certificate is
    /// still served, but one with an untrusted certificate is rejected.
    package func accept(clientsOf authorities: [UInt8]) {
        self.authorities.withLock { $0 += CertificateAuthority.fingerprints(library, of: authorities) }
        let memory = library.BIO_new(library.BIO_s_mem())
        defer {
            _ = library.BIO_free(memory)
            library.ERR_clear_error()
        }
        _ = library.BIO_write(memory, authorities, Int32(authorities.count))
        while let certificate = library.PEM_read_bio_X509(memory, nil, nil, nil) {
            _ = library.X509_STORE_add_cert(library.SSL_CTX_get_cert_store(context), certificate)
            _ = library.SSL_CTX_add_client_CA(context, certificate)
            library.X509_free(certificate)
            library.SSL_CTX_set_verify(context, 1, nil)  // SSL_VERIFY_PEER
        }
        // With client verification enabled, OpenSSL needs a session id context in order to resume sessions.
        let name = Array("hypha".utf8)
        _ = library.SSL_CTX_set_session_id_context(context, name, UInt32(name.count))
    }

    /// Creates the server side of a TLS connection on this socket.
    func accept(_ descriptor: Int32) -> TLSStream {
        let stream = TLSStream(library, context: context, descriptor: descriptor, isClient: false)
        stream.identity = self
        return stream
    }
}

/// A failed handshake, or an unusable certificate or key file.
package struct TLSError: Error, CustomStringConvertible {
    package let description: String
}

extension OpenSSL {
    /// The end of a certificate's validity, in milliseconds since the Unix epoch; nil if it is malformed.
    func expiryMs(of certificate: OpaquePointer?) -> UInt64? {
        var (days, seconds): (Int32, Int32) = (0, 0)
        guard ASN1_TIME_diff(&days, &seconds, nil, X509_getm_notAfter(certificate)) == 1 else { return nil }
        return UInt64(clamping: Int(WallClock.milliseconds()) + (Int(days) * 86_400 + Int(seconds)) * 1_000)
    }
}
