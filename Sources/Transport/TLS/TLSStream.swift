import Glibc
import Synchronization

/// A client that has authenticated with a certificate.
package struct TLSPeer: Equatable, Sendable {
    /// The certificate's common name.
    package let subject: String
    /// The certificate's expiry, in milliseconds since the Unix epoch.
    package let untilMs: UInt64
    /// Fingerprints of the authorities that were trusted during the handshake. One of them has signed the certificate.
    package let authorities: [String]
}

/// One end of a TLS connection. Its users read and write through a `StreamSocket`, which documents those methods.
///
/// Like a plain socket, it can be used by two threads: the event loop still looks after a connection that it has lent
/// to another thread (`LentSocket`). Every method clears OpenSSL's per-thread error queue after a failure, so that
/// later calls do not see stale errors.
final class TLSStream {
    enum Handshake: Equatable {
        case inProgress
        case done
        case failed(String)
    }

    private enum Input {
        case betweenRecords
        /// OpenSSL holds the start of a record.
        case insideRecord
        /// The other end has sent `close_notify`.
        case ended
        case failed
    }

    /// The maximum plaintext size of a record (RFC 8446, section 5.1).
    static var recordBytes: Int { 16 << 10 }
    private static let wantsRead: Int32 = 2  // SSL_ERROR_WANT_READ
    private static let hasEnded: Int32 = 6  // SSL_ERROR_ZERO_RETURN

    let ssl: OpaquePointer?
    /// Retains the server's identity even after it is replaced, because OpenSSL calls back into it during the
    /// handshake.
    var identity: TLSIdentity?
    private(set) var handshake = Handshake.inProgress
    private var input = Input.betweenRecords
    private var hasSentCloseNotify = false
    private let wire: TLSWire
    private let library: OpenSSL
    private let lock = Mutex(())

    /// The stream does not own `descriptor`.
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

    var descriptor: Int32 { wire.descriptor }
    /// The ciphertext so far.
    var traffic: (received: Int, sent: Int) { lock.withLock { _ in (wire.bytesReceived, wire.bytesSent) } }
    var reservedOutput: Int { lock.withLock { _ in wire.reservedBytes } }
    var reservedInput: Int { lock.withLock { _ in input == .insideRecord ? Self.recordBytes : 0 } }

    /// A client calls this once, to send its first message. `receive` does the rest.
    func continueHandshake() {
        let result = library.SSL_do_handshake(ssl)
        if result == 1 {
            handshake = .done
        } else if library.SSL_get_error(ssl, result) != Self.wantsRead {
            (handshake, input) = (.failed(library.takeError()), .failed)
        }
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

    // MARK: Input

    /// Reads ciphertext into the end of `buffer`, and decrypts all complete records to its start. The plaintext cannot
    /// overtake the unread ciphertext, because OpenSSL holds at most one record from earlier calls.
    func receive(into buffer: UnsafeMutableRawBufferPointer) -> Socket.Received {
        precondition(buffer.count > Self.recordBytes, "the buffer has no room for ciphertext")
        return lock.withLock { _ in
            if let end { return end }
            let received = wire.receive(into: .init(rebasing: buffer[Self.recordBytes...]))
            guard case .bytes = received else { return received }
            let count = decrypt(into: buffer)
            wire.discardInput()
            // The caller learns of the end from its next call, so the socket must stay readable.
            if end != nil { shutdown(descriptor, Int32(SHUT_RD)) }
            return count > 0 ? .bytes(count) : end ?? .nothing
        }
    }

    private var end: Socket.Received? {
        switch input {
        case .betweenRecords, .insideRecord: nil
        case .ended: .end
        case .failed: .failed
        }
    }

    private func decrypt(into buffer: UnsafeMutableRawBufferPointer) -> Int {
        if handshake == .inProgress { continueHandshake() }
        var count = 0
        while handshake == .done, end == nil, wire.hasInput {
            let result = library.SSL_read(ssl, buffer.baseAddress! + count, Int32(buffer.count - count))
            if result > 0 {
                (count, input) = (count + Int(result), .betweenRecords)
                continue
            }
            switch library.SSL_get_error(ssl, result) {
            case Self.wantsRead: input = .insideRecord
            case Self.hasEnded: input = .ended
            default: input = .failed
            }
            library.ERR_clear_error()
        }
        return count
    }

    // MARK: Output

    /// Encrypts and sends one record after another until the socket is full, so at most one record stays unsent.
    func send(_ first: UnsafeRawBufferPointer, _ second: UnsafeRawBufferPointer) -> Int? {
        lock.withLock { _ -> Int? in
            guard wire.flush() else { return nil }
            let total = first.count + second.count
            var taken = 0
            while taken < total, wire.reservedBytes == 0 {
                let end = min(total, taken + Self.recordBytes)
                let head = first[min(taken, first.count)..<min(end, first.count)]
                let tail = second[max(0, taken - first.count)..<max(0, end - first.count)]
                let count =
                    if head.isEmpty || tail.isEmpty {
                        writeRecord(.init(rebasing: head.isEmpty ? tail : head), isLast: end == total)
                    } else {
                        (Array(head) + tail).withUnsafeBytes { writeRecord($0, isLast: end == total) }
                    }
                guard let count else { return nil }
                taken += count
            }
            return taken
        }
    }

    private func writeRecord(_ bytes: UnsafeRawBufferPointer, isLast: Bool) -> Int? {
        wire.hasMore = !isLast
        defer { wire.hasMore = false }
        let count = library.SSL_write(ssl, bytes.baseAddress, Int32(bytes.count))
        if count > 0 { return Int(count) }
        library.ERR_clear_error()
        return nil
    }

    /// Tells the other end that no more data follows. Further calls do nothing.
    func sendCloseNotify() {
        lock.withLock { _ in
            guard input != .failed, !exchange(&hasSentCloseNotify, with: true) else { return }
            _ = library.SSL_shutdown(ssl)
            library.ERR_clear_error()
        }
    }
}
