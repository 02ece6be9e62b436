/// Encrypts and authenticates individual messages with AES-256-GCM (NIST SP 800-38D). Use it from only one thread at a
/// time.
package final class MessageKey: @unchecked Sendable {
    /// The size of the authentication tag that `seal` appends.
    package static let tagBytes = 16
    private static let (getTag, setTag): (Int32, Int32) = (0x10, 0x11)

    private let library: OpenSSL
    private let sealing: OpaquePointer?
    private let opening: OpaquePointer?

    /// `key` must have 32 bytes.
    package init(_ library: OpenSSL, key: [UInt8]) {
        precondition(key.count == 32, "AES-256 takes 32 bytes")
        self.library = library
        (sealing, opening) = (library.EVP_CIPHER_CTX_new(), library.EVP_CIPHER_CTX_new())
        let isReady =
            library.EVP_EncryptInit_ex2(sealing, library.aes256GCM, key, nil, nil) == 1
            && library.EVP_DecryptInit_ex2(opening, library.aes256GCM, key, nil, nil) == 1
        precondition(isReady, "AES-256-GCM failed: \(library.takeError())")
    }

    deinit {
        library.EVP_CIPHER_CTX_free(sealing)
        library.EVP_CIPHER_CTX_free(opening)
    }

    private static func nonce(_ counter: UInt64) -> [UInt8] {
        [0, 0, 0, 0] + (0..<8).map { UInt8(truncatingIfNeeded: counter >> (8 * $0)) }
    }

    /// Encrypts `bytes[text...]` in place and appends a tag, which also authenticates `bytes[head..<text]`. `counter`
    /// is the nonce and must never be reused with this key.
    package func seal(_ bytes: inout [UInt8], head: Int, text: Int, counter: UInt64) {
        let count = bytes.count
        bytes.append(contentsOf: repeatElement(0, count: Self.tagBytes))
        let isSealed = bytes.withUnsafeMutableBufferPointer { bytes in
            let base = bytes.baseAddress!
            var done: Int32 = 0
            return library.EVP_EncryptInit_ex2(sealing, nil, nil, Self.nonce(counter), nil) == 1
                && library.EVP_EncryptUpdate(sealing, nil, &done, base + head, Int32(text - head)) == 1
                && library.EVP_EncryptUpdate(sealing, base + text, &done, base + text, Int32(count - text)) == 1
                && library.EVP_EncryptFinal_ex(sealing, base + count, &done) == 1
                && library.EVP_CIPHER_CTX_ctrl(sealing, Self.getTag, Int32(Self.tagBytes), base + count) == 1
        }
        precondition(isSealed, "AES-256-GCM failed: \(library.takeError())")
    }

    /// Decrypts a message whose first `headBytes` bytes are authenticated plaintext. Returns nil if the message was
    /// modified or sealed with another key.
    package func open(_ message: RawSpan, headBytes: Int, counter: UInt64) -> [UInt8]? {
        let count = message.byteCount - headBytes - Self.tagBytes
        guard count >= 0 else { return nil }
        return message.withUnsafeBytes { message in
            let base = message.baseAddress!.assumingMemoryBound(to: UInt8.self)
            var (done, isGenuine) = (Int32(0), false)
            let text = [UInt8](unsafeUninitializedCapacity: max(1, count)) { buffer, used in
                let tag = UnsafeMutableRawPointer(mutating: base + headBytes + count)
                isGenuine =
                    library.EVP_DecryptInit_ex2(opening, nil, nil, Self.nonce(counter), nil) == 1
                    && library.EVP_DecryptUpdate(opening, nil, &done, base, Int32(headBytes)) == 1
                    && library.EVP_DecryptUpdate(opening, buffer.baseAddress, &done, base + headBytes, Int32(count))
                        == 1
                    && library.EVP_CIPHER_CTX_ctrl(opening, Self.setTag, Int32(Self.tagBytes), tag) == 1
                    && library.EVP_DecryptFinal_ex(opening, buffer.baseAddress! + count, &done) == 1
                used = isGenuine ? count : 0
            }
            if !isGenuine { library.ERR_clear_error() }
            return isGenuine ? text : nil
        }
    }
}
