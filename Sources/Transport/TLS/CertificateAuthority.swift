import Glibc

/// The certificate authority (CA) that signs the certificates of a cluster's nodes and clients.
///
/// Its private key is derived from the cluster's secret. Every node can therefore issue its own certificate, and
/// operators have no CA files to create or distribute.
package struct CertificateAuthority {
    /// The validity period of a node's certificate.
    static let lifetimeSeconds = 90 * 86_400
    private static let unlimitedSeconds = 36_500 * 86_400
    private static let start = 1_577_836_800  // 2020-01-01, fixed so that all nodes agree
    private static let nameConstraints: Int32 = 666  // NID_name_constraints

    private let library: OpenSSL
    private let constraints: NameConstraints
    private let key: PrivateKey
    private let certificate: Certificate

    /// `secret` must have 32 bytes.
    package init(_ library: OpenSSL, secret: [UInt8], cluster: String, constraints: NameConstraints) {
        self.library = library
        self.constraints = constraints
        key = PrivateKey(library, p256: secret)
        certificate = Certificate(
            library, subject: "Hypha cluster \(cluster)", serial: 1, from: Self.start, seconds: Self.unlimitedSeconds,
            key: key,
            signer: key, issuer: nil,
            [
                (87, "critical,CA:TRUE,pathlen:0"),  // NID_basic_constraints
                (83, "critical,keyCertSign,cRLSign"),  // NID_key_usage
                (126, "serverAuth,clientAuth"),  // NID_ext_key_usage
                (82, "hash"),  // NID_subject_key_identifier
                (Self.nameConstraints, constraints.text),
            ])
    }

    /// The CA certificate as PEM (RFC 7468), which clients add to their trusted roots.
    package var text: String { certificate.text }

    /// Identifies the authority in tokens: the first 88 bits of the SHA-256 of its public key, in hexadecimal.
    package var fingerprint: String? { Self.keyDigest(library, of: certificate.object) }

    /// The fingerprints of all certificates in a PEM text.
    static func fingerprints(_ library: OpenSSL, of text: [UInt8]) -> [String] {
        var found: [String] = []
        library.forEachCertificate(in: text) { certificate in
            if let digest = keyDigest(library, of: certificate) { found.append(digest) }
        }
        return found
    }

    private static func keyDigest(_ library: OpenSSL, of certificate: OpaquePointer?) -> String? {
        var digest = [UInt8](repeating: 0, count: 32)
        guard library.X509_pubkey_digest(certificate, library.EVP_sha256(), &digest, nil) == 1 else { return nil }
        return digest.prefix(11).map { ($0 < 16 ? "0" : "") + String($0, radix: 16) }.joined()
    }

    /// Returns the CA certificate with this fingerprint from untrusted PEM text, or nil if there is none.
    ///
    /// The fingerprint covers only the public key, and anyone with the cluster's key can issue arbitrary certificates
    /// for it. The certificate must therefore also be self-signed and have name constraints of the form that
    /// `NameConstraints` produces.
    package static func find(_ library: OpenSSL, fingerprint wanted: String, in text: [UInt8]) -> String? {
        var found: String?
        library.forEachCertificate(in: text) { certificate in
            guard found == nil, keyDigest(library, of: certificate) == wanted,
                library.X509_self_signed(certificate, 1) == 1, isConstrained(library, certificate)
            else { return }
            found = library.written { library.PEM_write_bio_X509($0, certificate) }
        }
        return found
    }

    /// Returns whether a certificate has name constraints of the form that `NameConstraints` produces. It rebuilds them
    /// from the host names that the certificate lists, and compares the encodings.
    private static func isConstrained(_ library: OpenSSL, _ certificate: OpaquePointer) -> Bool {
        let index = library.X509_get_ext_by_NID(certificate, nameConstraints, -1)
        guard index >= 0, library.X509_get_ext_by_NID(certificate, nameConstraints, index) < 0 else { return false }
        let actual = library.X509_get_ext(certificate, index)
        let printed = library.written { library.X509V3_EXT_print($0, actual, 0, 0) } ?? ""
        let words = printed.split(whereSeparator: { $0.isWhitespace })
        let hosts = words.filter { $0.hasPrefix("DNS:.") }.map { String($0.dropFirst(5)) }
        guard let expected = library.X509V3_EXT_conf_nid(nil, nil, nameConstraints, NameConstraints(hosts).text)
        else { return false }
        defer { library.X509_EXTENSION_free(expected) }
        return library.ASN1_OCTET_STRING_cmp(
            library.X509_EXTENSION_get_data(actual), library.X509_EXTENSION_get_data(expected)) == 0
    }

    /// Issues a client certificate for `name`, and returns it with its private key as PEM. `name` must have 1 to 64
    /// bytes, and `random` must be 40 random bytes.
    package func certificate(for name: String, seconds: Int, random: [UInt8]) -> String {
        let own = PrivateKey(library, p256: Array(random[..<32]))
        let mine = Certificate(
            library, subject: name, serial: Self.serial(random), from: time(nil) - 300, seconds: seconds + 300,
            key: own,
            signer: key, issuer: certificate,
            [
                (87, "critical,CA:FALSE"), (83, "critical,digitalSignature"), (126, "clientAuth"),  // NID_ext_key_usage
                // Add a placeholder DNS name. Without one, OpenSSL would treat a subject such as `ada.lovelace` as a
                // host name, and reject it under the CA's name constraints.
                (85, "DNS:client.hypha.internal"),  // NID_subject_alt_name
                (82, "hash"), (90, "keyid:always"),
            ])
        return mine.text + own.text
    }

    private static func serial(_ random: [UInt8]) -> UInt64 {
        random[32..<40].reduce(0) { $0 << 8 | UInt64($1) } >> 1
    }

    /// Issues a node's certificates for `localhost` and for those `hosts` that the constraints permit. `random` must
    /// return 40 random bytes.
    ///
    /// A client rejects a whole certificate if one name in it violates the client's copy of the constraints. Each
    /// single-label name therefore gets its own certificate, and the default certificate has only names that every
    /// node's constraints permit.
    package func identity(for hosts: [String], random: () -> [UInt8]) -> TLSIdentity {
        let own = PrivateKey(library, p256: Array(random()[..<32]))
        func make(_ names: [String], byHost: [String: TLSIdentity]) -> TLSIdentity {
            let list = names.map { SocketAddress.isNumeric($0[...]) ? "IP:\($0)" : "DNS:\($0)" }.joined(separator: ",")
            let mine = Certificate(
                library, subject: names[0], serial: Self.serial(random()), from: time(nil) - 86_400,
                seconds: Self.lifetimeSeconds, key: own, signer: key, issuer: certificate,
                [
                    (87, "critical,CA:FALSE"), (83, "critical,digitalSignature"),
                    (126, "serverAuth"),  // NID_ext_key_usage
                    (85, list),  // NID_subject_alt_name
                    (82, "hash"), (90, "keyid:always"),  // NID_authority_key_identifier
                ])
            let identity = TLSIdentity(library, byHost: byHost)
            identity.use(mine.object, own.object)
            return identity
        }
        let names = Set(hosts.map { $0.lowercased() })
        var byHost: [String: TLSIdentity] = [:]
        for host in constraints.hosts where names.contains(host) { byHost[host] = make([host], byHost: [:]) }
        let common = names.filter { $0 != "localhost" && NameConstraints().permits($0) }
        return make(["localhost"] + common.sorted(), byHost: byHost)
    }
}

/// An ECDSA private key on the curve P-256.
private final class PrivateKey {
    let object: OpaquePointer?
    private let library: OpenSSL

    /// Builds the key from 32 secret bytes, as an `ECPrivateKey` (RFC 5915). OpenSSL computes the public key.
    init(_ library: OpenSSL, p256 secret: [UInt8]) {
        self.library = library
        var scalar = secret
        // Force the scalar to be non-zero and below the order of the curve.
        scalar[0] &= 0x7f
        scalar[31] |= 1
        let der: [UInt8] =
            [0x30, 0x31, 2, 1, 1, 4, 32] + scalar + [0xa0, 0x0a, 6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7]
        object = der.withUnsafeBufferPointer { der in
            var at = der.baseAddress
            return library.d2i_PrivateKey(408, nil, &at, der.count)  // EVP_PKEY_EC
        }
        precondition(object != nil, "OpenSSL cannot create a key: \(library.takeError())")
    }

    deinit { library.EVP_PKEY_free(object) }

    var text: String { library.text { library.PEM_write_bio_PrivateKey($0, object, nil, nil, 0, nil, nil) } }
}

/// An X.509 certificate (RFC 5280).
private final class Certificate {
    let object: OpaquePointer?
    private let library: OpenSSL

    init(
        _ library: OpenSSL, subject: String, serial: UInt64, from start: Int, seconds: Int, key: PrivateKey,
        signer: PrivateKey, issuer: Certificate?, _ extensions: [(id: Int32, text: String)]
    ) {
        self.library = library
        object = library.X509_new()
        // MBSTRING_UTF8
        let utf8Text: Int32 = 0x1000
        let name = Array(subject.utf8.prefix(64))
        var isMade =
            library.X509_set_version(object, 2) == 1
            && library.ASN1_INTEGER_set_uint64(library.X509_get_serialNumber(object), serial) == 1
            && library.ASN1_TIME_set(library.X509_getm_notBefore(object), start) != nil
            && library.ASN1_TIME_set(library.X509_getm_notAfter(object), start + seconds) != nil
            && library.X509_set_pubkey(object, key.object) == 1
            && library.X509_NAME_add_entry_by_txt(
                library.X509_get_subject_name(object), "CN", utf8Text, name, Int32(name.count), -1, 0) == 1
            && library.X509_set_issuer_name(object, library.X509_get_subject_name(issuer?.object ?? object)) == 1
        // The caller allocates the X509V3_CTX. It takes less than 100 bytes, so 256 is enough.
        withUnsafeTemporaryAllocation(byteCount: 256, alignment: 16) { context in
            context.initializeMemory(as: UInt8.self, repeating: 0)
            guard let base = context.baseAddress else { return }
            library.X509V3_set_ctx(base, issuer?.object ?? object, object, nil, nil, 0)
            for (id, text) in extensions {
                let made = library.X509V3_EXT_conf_nid(nil, base, id, text)
                isMade = isMade && made != nil && library.X509_add_ext(object, made, -1) == 1
                library.X509_EXTENSION_free(made)
            }
        }
        isMade = isMade && library.X509_sign(object, signer.object, library.EVP_sha256()) > 0
        precondition(isMade, "OpenSSL cannot create a certificate for \(subject): \(library.takeError())")
    }

    deinit { library.X509_free(object) }

    var text: String { library.text { library.PEM_write_bio_X509($0, object) } }
}

extension OpenSSL {
    /// Like `written`, but traps on failure. Use it only for objects that this process has created.
    fileprivate func text(_ write: (OpaquePointer?) -> Int32) -> String {
        guard let text = written(write) else { preconditionFailure("OpenSSL cannot write PEM: \(takeError())") }
        return text
    }

    /// Returns the text that `write` sends to a memory BIO, or nil if it fails or writes 32 KiB or more.
    fileprivate func written(_ write: (OpaquePointer?) -> Int32) -> String? {
        let memory = BIO_new(BIO_s_mem())
        defer { _ = BIO_free(memory) }
        var text = [UInt8](repeating: 0, count: 32 << 10)
        guard write(memory) == 1 else { return nil }
        let count = Int(BIO_read(memory, &text, Int32(text.count)))
        return count > 0 && count < text.count ? String(decoding: text[..<count], as: UTF8.self) : nil
    }

    /// Calls `body` for each certificate in a PEM text. The pointer is valid only during the call.
    func forEachCertificate(in text: [UInt8], _ body: (OpaquePointer) -> Void) {
        let memory = BIO_new(BIO_s_mem())
        defer {
            _ = BIO_free(memory)
            ERR_clear_error()
        }
        _ = BIO_write(memory, text, Int32(text.count))
        while let certificate = PEM_read_bio_X509(memory, nil, nil, nil) {
            body(certificate)
            X509_free(certificate)
        }
    }
}
