import Glibc
import Synchronization

/// The certificate authorities that a TLS client trusts.
public enum TLSTrust: Equatable, Sendable {
    /// The system's trust store, plus the certificates in an optional PEM file.
    case system(andFile: String?)
    /// Only the certificates in this PEM text.
    case only(String)
    /// The server is not verified. Never send a credential over such a connection.
    case unverified
}

/// The client side of a TLS connection. Receive from its `socket` until the handshake is complete.
package final class TLSClient {
    private let library: OpenSSL
    private static let systemContext = Mutex(0)

    private let context: OpaquePointer?
    private let isContextShared: Bool
    private let stream: TLSStream

    /// `host` is the DNS name or IP address that the server's certificate must match. This starts the handshake.
    package init(_ library: OpenSSL, descriptor: Int32, host: String, trust: TLSTrust) {
        self.library = library
        // Loading the system's certificates takes about 30 ms and a megabyte, so connections share that context.
        isContextShared = trust == .system(andFile: nil)
        if isContextShared {
            let address = Self.systemContext.withLock { address in
                if address == 0 { address = Int(bitPattern: Self.makeContext(library, trust)) }
                return address
            }
            context = OpaquePointer(bitPattern: address)
        } else {
            context = Self.makeContext(library, trust)
        }
        stream = TLSStream(library, context: context, descriptor: descriptor, isClient: true)
        // Ignore the common name when a private CA is trusted. OpenSSL would match a wildcard there without applying
        // the name constraints.
        if trust != .system(andFile: nil) { library.SSL_set_hostflags(stream.ssl, 0x20) }  // NEVER_CHECK_SUBJECT
        if library.X509_VERIFY_PARAM_set1_ip_asc(library.SSL_get0_param(stream.ssl), host) != 1 {
            _ = library.SSL_set1_host(stream.ssl, host)
            host.withCString { name in
                // SSL_set_tlsext_host_name
                _ = library.SSL_ctrl(stream.ssl, 55, 0, UnsafeMutableRawPointer(mutating: name))
            }
        }
        library.ERR_clear_error()
        stream.continueHandshake()
    }

    deinit { if !isContextShared { library.SSL_CTX_free(context) } }

    private static func makeContext(_ library: OpenSSL, _ trust: TLSTrust) -> OpaquePointer? {
        let context = library.SSL_CTX_new(library.TLS_method())
        switch trust {
        case .system(let file):
            _ = library.SSL_CTX_set_default_verify_paths(context)
            if let file { _ = library.SSL_CTX_load_verify_locations(context, file, nil) }
        case .only(let text):
            let store = library.SSL_CTX_get_cert_store(context)
            library.forEachCertificate(in: Array(text.utf8)) { _ = library.X509_STORE_add_cert(store, $0) }
        case .unverified: break
        }
        library.SSL_CTX_set_verify(context, trust == .unverified ? 0 : 1, nil)  // SSL_VERIFY_NONE, SSL_VERIFY_PEER
        return context
    }

    package var socket: StreamSocket { StreamSocket(stream) }

    /// Returns whether the handshake is complete. Throws if it has failed.
    package func isEstablished() throws(TLSError) -> Bool {
        switch stream.handshake {
        case .inProgress: return false
        case .done: return true
        case .failed(let reason):
            let code = library.SSL_get_verify_result(stream.ssl)
            let message = code == 0 ? reason : String(cString: library.X509_verify_cert_error_string(code))
            throw TLSError(description: message)
        }
    }
}
