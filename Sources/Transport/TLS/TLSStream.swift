/// A client that has authenticated with a certificate.
package struct TLSPeer: Equatable, Sendable {
    /// The certificate's common name.
    package let subject: String
    /// The certificate's expiry, in milliseconds since the Unix epoch.
    package let untilMs: UInt64
    /// Fingerprints of the authorities that were trusted during the handshake. One of them has signed the certificate.
    package let authorities: [String]
}

/// One end of a TLS connection. The owner reads the socket and passes the data to `wire`; output is written to the
/// socket directly.
///
/// Every method clears OpenSSL's per-thread error queue after a failure, so that later calls do not see stale errors.
final class TLSStream {
    enum Progress: Equatable {
        case inProgress
        case done
        case failed(String)
    }

    /// The result of `read`. `nothing` means that more input is needed.
    enum Read: Equatable {
        case bytes(Int)
        case nothing
        case end
        case failed(String)
    }

    /// The maximum plaintext size of a record (RFC 8446, section 5.1).
    private static let recordBytes = 16 << 10
    private static let wantsRead: Int32 = 2  // SSL_ERROR_WANT_READ
    private static let wantsWrite: Int32 = 3  // SSL_ERROR_WANT_WRITE
    private static let hasEnded: Int32 = 6  // SSL_ERROR_ZERO_RETURN

    let ssl: OpaquePointer?
    let wire: TLSWire
    /// Retains the server's identity even after it is replaced, because OpenSSL calls back into it during the
    /// handshake.
    var identity: TLSIdentity?
    private let library: OpenSSL

    /// The stream writes to `descriptor` but does not own it.
    init(_ library: OpenSSL, context: OpaquePointer?, descriptor: Int32, isClient: Bool) {
        self.library = library
        ssl = library.SSL_new(context)
        wire = TLSWire(library, descriptor: descriptor)
        let bio = wire.makeBIO()
        precondition(ssl != nil && bio != nil, "OpenSSL is out of memory: \(library.takeError())")
        library.SSL_set_bio(ssl, bio, bio)  // `ssl` takes ownership of the BIO
        if isClient { library.SSL_set_connect_state(ssl) } else { library.SSL_set_accept_state(ssl) }
    }

    deinit { library.SSL_free(ssl) }

    /// Continues the handshake after more input has arrived.
    func continueHandshake() -> Progress {
        let result = library.SSL_do_handshake(ssl)
        if result == 1 { return .done }
        let code = library.SSL_get_error(ssl, result)
        return code == Self.wantsRead || code == Self.wantsWrite ? .inProgress : .failed(library.takeError())
    }

    /// Returns the subject of the other end's certificate, or nil if it presented none or the certificate has no common
    /// name.
    func peer(trusting authorities: [String]) -> TLSPeer? {
        guard let certificate = library.SSL_get1_peer_certificate(ssl) else { return nil }
        defer { library.X509_free(certificate) }
        var name = [CChar](repeating: 0, count: 256)
        // NID_commonName
        let count = library.X509_NAME_get_text_by_NID(
            library.X509_get_subject_name(certificate), 13, &name, Int32(name.count))
        guard count > 0, let untilMs = library.expiryMs(of: certificate) else { return nil }
        let subject = String(decoding: name[..<Int(count)].map { UInt8(bitPattern: $0) }, as: UTF8.self)
        return TLSPeer(subject: subject, untilMs: untilMs, authorities: authorities)
    }

    /// Decrypts received data into `buffer`.
    func read(into buffer: UnsafeMutableRawBufferPointer) -> Read {
        let count = library.SSL_read(ssl, buffer.baseAddress, Int32(buffer.count))
        if count > 0 { return .bytes(Int(count)) }
        switch library.SSL_get_error(ssl, count) {
        case Self.wantsRead, Self.wantsWrite: return .nothing
        case Self.hasEnded: return .end
        default: return .failed(library.takeError())
        }
    }

    /// Sends a `close_notify` alert.
    func end() {
        _ = library.SSL_shutdown(ssl)
        library.ERR_clear_error()
    }

    /// Encrypts and sends bytes. Returns the number accepted, which is 0 if the socket is full, or nil if the
    /// connection has failed. The caller must pass the remaining bytes again.
    func write(_ bytes: UnsafeRawBufferPointer) -> Int? {
        wire.hasMore = bytes.count > Self.recordBytes
        defer { wire.hasMore = false }
        let count = library.SSL_write(ssl, bytes.baseAddress, Int32(bytes.count))
        if count > 0 { return Int(count) }
        if library.SSL_get_error(ssl, count) == Self.wantsWrite { return 0 }
        library.ERR_clear_error()
        return nil
    }
}
