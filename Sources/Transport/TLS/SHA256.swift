/// Computes a SHA-256 digest (FIPS 180-4) incrementally. Use it from only one thread at a time.
package final class SHA256 {
    private let library: OpenSSL
    private let context: OpaquePointer?

    package init(_ library: OpenSSL) {
        (self.library, context) = (library, library.EVP_MD_CTX_new())
        check(library.EVP_DigestInit_ex(context, library.EVP_sha256(), nil))
    }

    deinit { library.EVP_MD_CTX_free(context) }

    package func update(_ bytes: RawSpan) {
        check(bytes.withUnsafeBytes { library.EVP_DigestUpdate(context, $0.baseAddress, $0.count) })
    }

    /// Returns the 32 bytes of the digest. No other call may follow.
    package func finish() -> [UInt8] {
        var digest = [UInt8](repeating: 0, count: 32)
        check(library.EVP_DigestFinal_ex(context, &digest, nil))
        return digest
    }

    private func check(_ result: Int32) { precondition(result == 1, "SHA-256 failed: \(library.takeError())") }
}
