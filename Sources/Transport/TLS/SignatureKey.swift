/// A key that verifies the signatures of JSON Web Tokens (RFC 7518). Each key is tied to one algorithm, which prevents
/// algorithm confusion attacks (RFC 8725, section 3.1).
package final class SignatureKey: Sendable {
    /// The raw values are those of a token's `alg` header.
    package enum Algorithm: String, Sendable {
        case hmac = "HS256"
        case rsa = "RS256"
        case ecdsa = "ES256"
        case ed25519 = "EdDSA"
    }

    package let algorithm: Algorithm
    private let library: OpenSSL
    private let secret: [UInt8]
    private let address: UInt

    /// Creates an HMAC key from a shared secret.
    package init(_ library: OpenSSL, secret: [UInt8]) {
        (self.library, self.secret, algorithm, address) = (library, secret, .hmac, 0)
    }

    /// Creates an RSA public key from its big-endian modulus and exponent. Returns nil if OpenSSL rejects them.
    package convenience init?(_ library: OpenSSL, modulus: [UInt8], exponent: [UInt8]) {
        // rsaEncryption with NULL (RFC 8017, appendix A.1)
        let name: [UInt8] = [6, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 1, 5, 0]
        let key = DER.sequence(DER.number(modulus) + DER.number(exponent))
        self.init(library, .rsa, DER.publicKey(name, key))
    }

    /// Creates an ECDSA P-256 public key from two 32-byte coordinates.
    package convenience init?(_ library: OpenSSL, x: [UInt8], y: [UInt8]) {
        guard x.count == 32, y.count == 32 else { return nil }
        // id-ecPublicKey with secp256r1 (RFC 5480, section 2.1.1)
        let name: [UInt8] =
            [6, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1, 6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7]
        self.init(library, .ecdsa, DER.publicKey(name, [4] + x + y))
    }

    /// Creates an Ed25519 public key from its 32 bytes.
    package convenience init?(_ library: OpenSSL, ed25519 key: [UInt8]) {
        guard key.count == 32 else { return nil }
        self.init(library, .ed25519, DER.publicKey([6, 3, 0x2b, 0x65, 0x70], key))  // RFC 8410, section 3
    }

    private init?(_ library: OpenSSL, _ algorithm: Algorithm, _ info: [UInt8]) {
        let key = info.withUnsafeBufferPointer { info in
            var at = info.baseAddress
            return library.d2i_PUBKEY(nil, &at, info.count)
        }
        (self.library, self.algorithm, secret, address) = (library, algorithm, [], UInt(bitPattern: key))
        if key == nil {
            library.ERR_clear_error()
            return nil
        }
    }

    deinit { library.EVP_PKEY_free(OpaquePointer(bitPattern: address)) }

    /// Returns whether `signature`, in the format used by tokens, is valid for `bytes`.
    package func verify(_ signature: [UInt8], of bytes: [UInt8]) -> Bool {
        switch algorithm {
        case .hmac:
            let right = library.mac(secret, bytes)
            return right.count == signature.count && zip(right, signature).reduce(0) { $0 | ($1.0 ^ $1.1) } == 0
        case .ecdsa:
            // A token concatenates r and s (RFC 7518, section 3.4), but OpenSSL expects a DER sequence.
            guard signature.count == 64 else { return false }
            let numbers = DER.number(Array(signature[..<32])) + DER.number(Array(signature[32...]))
            return check(DER.sequence(numbers), bytes)
        case .rsa, .ed25519: return check(signature, bytes)
        }
    }

    private func check(_ signature: [UInt8], _ bytes: [UInt8]) -> Bool {
        let context = library.EVP_MD_CTX_new()
        defer {
            library.EVP_MD_CTX_free(context)
            library.ERR_clear_error()
        }
        let hash = algorithm == .ed25519 ? nil : library.EVP_sha256()
        return library.EVP_DigestVerifyInit(context, nil, hash, nil, OpaquePointer(bitPattern: address)) == 1
            && library.EVP_DigestVerify(context, signature, signature.count, bytes, bytes.count) == 1
    }
}

/// The subset of DER encoding (X.690) that public keys and signatures need.
private enum DER {
    static func sequence(_ content: [UInt8]) -> [UInt8] { field(0x30, content) }

    /// Encodes an unsigned big-endian integer.
    static func number(_ bytes: [UInt8]) -> [UInt8] {
        let digits = Array(bytes.drop { $0 == 0 })
        return field(2, (digits.first ?? 0x80) & 0x80 != 0 ? [0] + digits : digits)
    }

    /// A SubjectPublicKeyInfo (RFC 5280, section 4.1).
    static func publicKey(_ algorithm: [UInt8], _ key: [UInt8]) -> [UInt8] {
        sequence(sequence(algorithm) + field(3, [0] + key))
    }

    private static func field(_ tag: UInt8, _ content: [UInt8]) -> [UInt8] {
        var length: [UInt8] = [UInt8(truncatingIfNeeded: content.count)]
        if content.count > 127 {
            length = content.count > 255 ? [0x82, UInt8(content.count >> 8), length[0]] : [0x81, length[0]]
        }
        return [tag] + length + content
    }
}
