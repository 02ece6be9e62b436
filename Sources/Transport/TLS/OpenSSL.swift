import Glibc

/// Bindings to OpenSSL 3, which is loaded with `dlopen` on first use. A node that uses neither encryption nor blobs
/// does not load it.
///
/// The functions have the names used in OpenSSL's manual. C macros have no symbols, so call sites use their numeric
/// values and name the macro in a comment.
package final class OpenSSL: Sendable {
    /// OpenSSL 3 is not installed, or lacks a required function.
    package struct LoadError: Error, CustomStringConvertible {
        package let description: String
    }

    typealias Object = OpaquePointer?
    typealias Bytes = UnsafePointer<UInt8>?
    typealias MutableBytes = UnsafeMutablePointer<UInt8>?
    typealias CipherInit = @convention(c) (Object, Object, Bytes, Bytes, UnsafeRawPointer?) -> Int32
    typealias CipherUpdate = @convention(c) (Object, MutableBytes, UnsafeMutablePointer<Int32>, Bytes, Int32) -> Int32
    typealias CipherFinal = @convention(c) (Object, MutableBytes, UnsafeMutablePointer<Int32>) -> Int32
    typealias Transfer = @convention(c) (Object, UnsafeMutableRawPointer?, Int32) -> Int32
    typealias Control = @convention(c) (Object, Int32, Int, UnsafeMutableRawPointer?) -> Int
    typealias UseSession =
        @convention(c) (
            Object, Object, UnsafeMutablePointer<Bytes>?, UnsafeMutablePointer<Int>?,
            UnsafeMutablePointer<OpaquePointer?>?
        ) -> Int32
    typealias FindSession = @convention(c) (Object, Bytes, Int, UnsafeMutablePointer<OpaquePointer?>?) -> Int32

    // OpenSSL queues errors per thread. Clear the queue after a failure, or a later call will report a stale error.
    let ERR_get_error: @convention(c) @Sendable () -> UInt
    let ERR_reason_error_string: @convention(c) @Sendable (UInt) -> UnsafePointer<CChar>?
    let ERR_clear_error: @convention(c) @Sendable () -> Void

    let EVP_CIPHER_fetch: @convention(c) @Sendable (Object, UnsafePointer<CChar>, UnsafePointer<CChar>?) -> Object
    let EVP_CIPHER_CTX_new: @convention(c) @Sendable () -> Object
    let EVP_CIPHER_CTX_free: @convention(c) @Sendable (Object) -> Void
    let EVP_CIPHER_CTX_ctrl: @convention(c) @Sendable (Object, Int32, Int32, UnsafeMutableRawPointer?) -> Int32
    let EVP_EncryptInit_ex2: CipherInit
    let EVP_EncryptUpdate: CipherUpdate
    let EVP_EncryptFinal_ex: CipherFinal
    let EVP_DecryptInit_ex2: CipherInit
    let EVP_DecryptUpdate: CipherUpdate
    let EVP_DecryptFinal_ex: CipherFinal
    let HMAC:
        @convention(c) @Sendable (
            Object, UnsafeRawPointer?, Int32, Bytes, Int, MutableBytes, UnsafeMutablePointer<UInt32>?
        ) ->
            MutableBytes
    let EVP_sha256: @convention(c) @Sendable () -> Object
    let EVP_DigestInit_ex: @convention(c) @Sendable (Object, Object, Object) -> Int32
    let EVP_DigestUpdate: @convention(c) @Sendable (Object, UnsafeRawPointer?, Int) -> Int32
    let EVP_DigestFinal_ex: @convention(c) @Sendable (Object, MutableBytes, UnsafeMutablePointer<UInt32>?) -> Int32

    let TLS_method: @convention(c) @Sendable () -> Object
    let SSL_CTX_new: @convention(c) @Sendable (Object) -> Object
    let SSL_CTX_free: @convention(c) @Sendable (Object) -> Void
    let SSL_CTX_ctrl: @convention(c) @Sendable (Object, Int32, Int, UnsafeMutableRawPointer?) -> Int
    let SSL_CTX_set_options: @convention(c) @Sendable (Object, UInt64) -> UInt64
    let SSL_CTX_set_ciphersuites: @convention(c) @Sendable (Object, UnsafePointer<CChar>) -> Int32
    let SSL_CTX_set_psk_use_session_callback: @convention(c) @Sendable (Object, UseSession) -> Void
    let SSL_CTX_set_psk_find_session_callback: @convention(c) @Sendable (Object, FindSession) -> Void
    let SSL_new: @convention(c) @Sendable (Object) -> Object
    let SSL_free: @convention(c) @Sendable (Object) -> Void
    let SSL_set_bio: @convention(c) @Sendable (Object, Object, Object) -> Void
    let SSL_set_ex_data: @convention(c) @Sendable (Object, Int32, UnsafeMutableRawPointer?) -> Int32
    let SSL_get_ex_data: @convention(c) @Sendable (Object, Int32) -> UnsafeMutableRawPointer?
    let SSL_set_accept_state: @convention(c) @Sendable (Object) -> Void
    let SSL_set_connect_state: @convention(c) @Sendable (Object) -> Void
    let SSL_do_handshake: @convention(c) @Sendable (Object) -> Int32
    let SSL_session_reused: @convention(c) @Sendable (Object) -> Int32
    let SSL_read: @convention(c) @Sendable (Object, UnsafeMutableRawPointer?, Int32) -> Int32
    let SSL_write: @convention(c) @Sendable (Object, UnsafeRawPointer?, Int32) -> Int32
    let SSL_get_error: @convention(c) @Sendable (Object, Int32) -> Int32
    let SSL_CIPHER_find: @convention(c) @Sendable (Object, Bytes) -> Object
    let SSL_SESSION_new: @convention(c) @Sendable () -> Object
    let SSL_SESSION_set1_master_key: @convention(c) @Sendable (Object, Bytes, Int) -> Int32
    let SSL_SESSION_set_cipher: @convention(c) @Sendable (Object, Object) -> Int32
    let SSL_SESSION_set_protocol_version: @convention(c) @Sendable (Object, Int32) -> Int32
    let BIO_s_mem: @convention(c) @Sendable () -> Object
    let BIO_new: @convention(c) @Sendable (Object) -> Object
    let BIO_meth_new: @convention(c) @Sendable (Int32, UnsafePointer<CChar>?) -> Object
    let BIO_meth_set_read: @convention(c) @Sendable (Object, Transfer) -> Int32
    let BIO_meth_set_write: @convention(c) @Sendable (Object, Transfer) -> Int32
    let BIO_meth_set_ctrl: @convention(c) @Sendable (Object, Control) -> Int32
    let BIO_set_data: @convention(c) @Sendable (Object, UnsafeMutableRawPointer?) -> Void
    let BIO_get_data: @convention(c) @Sendable (Object) -> UnsafeMutableRawPointer?
    let BIO_set_flags: @convention(c) @Sendable (Object, Int32) -> Void
    let BIO_clear_flags: @convention(c) @Sendable (Object, Int32) -> Void
    let BIO_write: @convention(c) @Sendable (Object, UnsafeRawPointer?, Int32) -> Int32

    // Certificates and certificate-based TLS.
    let EVP_PKEY_free: @convention(c) @Sendable (Object) -> Void
    let d2i_PrivateKey:
        @convention(c) @Sendable (Int32, UnsafeMutablePointer<Object>?, UnsafeMutablePointer<Bytes>, Int) -> Object
    let SSL_CTX_use_certificate: @convention(c) @Sendable (Object, Object) -> Int32
    let SSL_CTX_use_PrivateKey: @convention(c) @Sendable (Object, Object) -> Int32
    let SSL_CTX_check_private_key: @convention(c) @Sendable (Object) -> Int32
    typealias Password = @convention(c) (UnsafeMutablePointer<CChar>?, Int32, Int32, UnsafeMutableRawPointer?) -> Int32
    let SSL_CTX_set_default_passwd_cb: @convention(c) @Sendable (Object, Password) -> Void
    let SSL_CTX_use_certificate_chain_file: @convention(c) @Sendable (Object, UnsafePointer<CChar>) -> Int32
    let SSL_CTX_use_PrivateKey_file: @convention(c) @Sendable (Object, UnsafePointer<CChar>, Int32) -> Int32
    let SSL_CTX_load_verify_locations:
        @convention(c) @Sendable (Object, UnsafePointer<CChar>?, UnsafePointer<CChar>?) -> Int32
    let SSL_CTX_set_default_verify_paths: @convention(c) @Sendable (Object) -> Int32
    let SSL_CTX_set_verify: @convention(c) @Sendable (Object, Int32, UnsafeRawPointer?) -> Void
    let SSL_ctrl: @convention(c) @Sendable (Object, Int32, Int, UnsafeMutableRawPointer?) -> Int
    let SSL_shutdown: @convention(c) @Sendable (Object) -> Int32
    let SSL_set1_host: @convention(c) @Sendable (Object, UnsafePointer<CChar>) -> Int32
    let SSL_set_hostflags: @convention(c) @Sendable (Object, UInt32) -> Void
    let SSL_get0_param: @convention(c) @Sendable (Object) -> Object
    let SSL_get_verify_result: @convention(c) @Sendable (Object) -> Int
    let X509_verify_cert_error_string: @convention(c) @Sendable (Int) -> UnsafePointer<CChar>
    let X509_VERIFY_PARAM_set1_ip_asc: @convention(c) @Sendable (Object, UnsafePointer<CChar>) -> Int32
    typealias ChooseCertificate = @convention(c) (Object, UnsafeMutableRawPointer?) -> Int32
    let SSL_CTX_set_cert_cb: @convention(c) @Sendable (Object, ChooseCertificate, UnsafeMutableRawPointer?) -> Void
    let SSL_CTX_get0_certificate: @convention(c) @Sendable (Object) -> Object
    let SSL_get_servername: @convention(c) @Sendable (Object, Int32) -> UnsafePointer<CChar>?
    let SSL_use_certificate: @convention(c) @Sendable (Object, Object) -> Int32
    let X509_self_signed: @convention(c) @Sendable (Object, Int32) -> Int32
    let X509_get_ext_by_NID: @convention(c) @Sendable (Object, Int32, Int32) -> Int32
    let X509_get_ext: @convention(c) @Sendable (Object, Int32) -> Object
    let X509_EXTENSION_get_data: @convention(c) @Sendable (Object) -> Object
    let X509V3_EXT_print: @convention(c) @Sendable (Object, Object, UInt, Int32) -> Int32
    let ASN1_OCTET_STRING_cmp: @convention(c) @Sendable (Object, Object) -> Int32
    let X509_new: @convention(c) @Sendable () -> Object
    let X509_free: @convention(c) @Sendable (Object) -> Void
    let X509_set_version: @convention(c) @Sendable (Object, Int) -> Int32
    let X509_get_serialNumber: @convention(c) @Sendable (Object) -> Object
    let ASN1_INTEGER_set_uint64: @convention(c) @Sendable (Object, UInt64) -> Int32
    let X509_getm_notBefore: @convention(c) @Sendable (Object) -> Object
    let X509_getm_notAfter: @convention(c) @Sendable (Object) -> Object
    let ASN1_TIME_set: @convention(c) @Sendable (Object, Int) -> Object
    let X509_set_pubkey: @convention(c) @Sendable (Object, Object) -> Int32
    let X509_get_subject_name: @convention(c) @Sendable (Object) -> Object
    let X509_set_issuer_name: @convention(c) @Sendable (Object, Object) -> Int32
    let X509_NAME_add_entry_by_txt:
        @convention(c) @Sendable (Object, UnsafePointer<CChar>, Int32, Bytes, Int32, Int32, Int32) -> Int32
    let X509V3_set_ctx:
        @convention(c) @Sendable (UnsafeMutableRawPointer, Object, Object, Object, Object, Int32) -> Void
    let X509V3_EXT_conf_nid:
        @convention(c) @Sendable (Object, UnsafeMutableRawPointer?, Int32, UnsafePointer<CChar>) -> Object
    let X509_add_ext: @convention(c) @Sendable (Object, Object, Int32) -> Int32
    let X509_EXTENSION_free: @convention(c) @Sendable (Object) -> Void
    let X509_sign: @convention(c) @Sendable (Object, Object, Object) -> Int32
    let PEM_write_bio_X509: @convention(c) @Sendable (Object, Object) -> Int32
    let d2i_PUBKEY: @convention(c) @Sendable (UnsafeMutablePointer<Object>?, UnsafeMutablePointer<Bytes>, Int) -> Object
    let EVP_MD_CTX_new: @convention(c) @Sendable () -> Object
    let EVP_MD_CTX_free: @convention(c) @Sendable (Object) -> Void
    let EVP_DigestVerifyInit:
        @convention(c) @Sendable (Object, UnsafeMutablePointer<Object>?, Object, Object, Object) -> Int32
    let EVP_DigestVerify: @convention(c) @Sendable (Object, Bytes, Int, Bytes, Int) -> Int32
    let PEM_read_bio_X509:
        @convention(c) @Sendable (Object, UnsafeRawPointer?, UnsafeRawPointer?, UnsafeRawPointer?) -> Object
    let X509_pubkey_digest:
        @convention(c) @Sendable (Object, Object, MutableBytes, UnsafeMutablePointer<UInt32>?) -> Int32
    let SSL_CTX_get_cert_store: @convention(c) @Sendable (Object) -> Object
    let SSL_CTX_add_client_CA: @convention(c) @Sendable (Object, Object) -> Int32
    let SSL_CTX_set_session_id_context: @convention(c) @Sendable (Object, Bytes, UInt32) -> Int32
    let SSL_get1_peer_certificate: @convention(c) @Sendable (Object) -> Object
    let X509_STORE_add_cert: @convention(c) @Sendable (Object, Object) -> Int32
    let X509_NAME_get_text_by_NID:
        @convention(c) @Sendable (Object, Int32, UnsafeMutablePointer<CChar>?, Int32) -> Int32
    let ASN1_TIME_diff:
        @convention(c) @Sendable (UnsafeMutablePointer<Int32>, UnsafeMutablePointer<Int32>, Object, Object) -> Int32
    let PEM_write_bio_PrivateKey:
        @convention(c) @Sendable (
            Object, Object, Object, Bytes, Int32, UnsafeRawPointer?, UnsafeRawPointer?
        ) -> Int32
    let BIO_read: @convention(c) @Sendable (Object, UnsafeMutableRawPointer?, Int32) -> Int32
    let BIO_free: @convention(c) @Sendable (Object) -> Int32

    /// The cipher is fetched once, because a lookup by name costs more than encrypting a short message.
    private let aes: Address
    var aes256GCM: Object { OpaquePointer(bitPattern: aes.bits) }

    private struct Address: Sendable { let bits: UInt }

    /// The process-wide instance, loaded on first access.
    package static let shared = Result { () throws(LoadError) in try OpenSSL() }

    private init() throws(LoadError) {
        func open(_ name: String) throws(LoadError) -> UnsafeMutableRawPointer {
            if let found = dlopen(name, RTLD_NOW | RTLD_LOCAL) { return found }
            throw LoadError(
                description:
                    "\(name) is missing, and encryption and blobs require it; install OpenSSL 3: apt-get install "
                    + "libssl3, or dnf install openssl-libs")
        }
        let libraries = [try open("libcrypto.so.3"), try open("libssl.so.3")]
        func find<F>(_ name: String) throws(LoadError) -> F {
            for library in libraries {
                if let symbol = dlsym(library, name) { return unsafeBitCast(symbol, to: F.self) }
            }
            throw LoadError(description: "this OpenSSL has no \(name); install version 3.0 or later")
        }
        ERR_get_error = try find("ERR_get_error")
        ERR_reason_error_string = try find("ERR_reason_error_string")
        ERR_clear_error = try find("ERR_clear_error")
        EVP_CIPHER_fetch = try find("EVP_CIPHER_fetch")
        EVP_CIPHER_CTX_new = try find("EVP_CIPHER_CTX_new")
        EVP_CIPHER_CTX_free = try find("EVP_CIPHER_CTX_free")
        EVP_CIPHER_CTX_ctrl = try find("EVP_CIPHER_CTX_ctrl")
        EVP_EncryptInit_ex2 = try find("EVP_EncryptInit_ex2")
        EVP_EncryptUpdate = try find("EVP_EncryptUpdate")
        EVP_EncryptFinal_ex = try find("EVP_EncryptFinal_ex")
        EVP_DecryptInit_ex2 = try find("EVP_DecryptInit_ex2")
        EVP_DecryptUpdate = try find("EVP_DecryptUpdate")
        EVP_DecryptFinal_ex = try find("EVP_DecryptFinal_ex")
        HMAC = try find("HMAC")
        EVP_sha256 = try find("EVP_sha256")
        EVP_DigestInit_ex = try find("EVP_DigestInit_ex")
        EVP_DigestUpdate = try find("EVP_DigestUpdate")
        EVP_DigestFinal_ex = try find("EVP_DigestFinal_ex")
        TLS_method = try find("TLS_method")
        SSL_CTX_new = try find("SSL_CTX_new")
        SSL_CTX_free = try find("SSL_CTX_free")
        SSL_CTX_ctrl = try find("SSL_CTX_ctrl")
        SSL_CTX_set_options = try find("SSL_CTX_set_options")
        SSL_CTX_set_ciphersuites = try find("SSL_CTX_set_ciphersuites")
        SSL_CTX_set_psk_use_session_callback = try find("SSL_CTX_set_psk_use_session_callback")
        SSL_CTX_set_psk_find_session_callback = try find("SSL_CTX_set_psk_find_session_callback")
        SSL_new = try find("SSL_new")
        SSL_free = try find("SSL_free")
        SSL_set_bio = try find("SSL_set_bio")
        SSL_set_ex_data = try find("SSL_set_ex_data")
        SSL_get_ex_data = try find("SSL_get_ex_data")
        SSL_set_accept_state = try find("SSL_set_accept_state")
        SSL_set_connect_state = try find("SSL_set_connect_state")
        SSL_do_handshake = try find("SSL_do_handshake")
        SSL_session_reused = try find("SSL_session_reused")
        SSL_read = try find("SSL_read")
        SSL_write = try find("SSL_write")
        SSL_get_error = try find("SSL_get_error")
        SSL_CIPHER_find = try find("SSL_CIPHER_find")
        SSL_SESSION_new = try find("SSL_SESSION_new")
        SSL_SESSION_set1_master_key = try find("SSL_SESSION_set1_master_key")
        SSL_SESSION_set_cipher = try find("SSL_SESSION_set_cipher")
        SSL_SESSION_set_protocol_version = try find("SSL_SESSION_set_protocol_version")
        BIO_s_mem = try find("BIO_s_mem")
        BIO_new = try find("BIO_new")
        BIO_meth_new = try find("BIO_meth_new")
        BIO_meth_set_read = try find("BIO_meth_set_read")
        BIO_meth_set_write = try find("BIO_meth_set_write")
        BIO_meth_set_ctrl = try find("BIO_meth_set_ctrl")
        BIO_set_data = try find("BIO_set_data")
        BIO_get_data = try find("BIO_get_data")
        BIO_set_flags = try find("BIO_set_flags")
        BIO_clear_flags = try find("BIO_clear_flags")
        BIO_write = try find("BIO_write")
        SSL_CTX_set_default_passwd_cb = try find("SSL_CTX_set_default_passwd_cb")
        EVP_PKEY_free = try find("EVP_PKEY_free")
        d2i_PrivateKey = try find("d2i_PrivateKey")
        SSL_CTX_use_certificate = try find("SSL_CTX_use_certificate")
        SSL_CTX_use_PrivateKey = try find("SSL_CTX_use_PrivateKey")
        SSL_CTX_check_private_key = try find("SSL_CTX_check_private_key")
        SSL_CTX_use_certificate_chain_file = try find("SSL_CTX_use_certificate_chain_file")
        SSL_CTX_use_PrivateKey_file = try find("SSL_CTX_use_PrivateKey_file")
        SSL_CTX_load_verify_locations = try find("SSL_CTX_load_verify_locations")
        SSL_CTX_set_default_verify_paths = try find("SSL_CTX_set_default_verify_paths")
        SSL_CTX_set_verify = try find("SSL_CTX_set_verify")
        SSL_ctrl = try find("SSL_ctrl")
        SSL_shutdown = try find("SSL_shutdown")
        SSL_set1_host = try find("SSL_set1_host")
        SSL_set_hostflags = try find("SSL_set_hostflags")
        SSL_get0_param = try find("SSL_get0_param")
        SSL_get_verify_result = try find("SSL_get_verify_result")
        X509_verify_cert_error_string = try find("X509_verify_cert_error_string")
        X509_VERIFY_PARAM_set1_ip_asc = try find("X509_VERIFY_PARAM_set1_ip_asc")
        SSL_CTX_set_cert_cb = try find("SSL_CTX_set_cert_cb")
        SSL_CTX_get0_certificate = try find("SSL_CTX_get0_certificate")
        SSL_get_servername = try find("SSL_get_servername")
        SSL_use_certificate = try find("SSL_use_certificate")
        X509_self_signed = try find("X509_self_signed")
        X509_get_ext_by_NID = try find("X509_get_ext_by_NID")
        X509_get_ext = try find("X509_get_ext")
        X509_EXTENSION_get_data = try find("X509_EXTENSION_get_data")
        X509V3_EXT_print = try find("X509V3_EXT_print")
        ASN1_OCTET_STRING_cmp = try find("ASN1_OCTET_STRING_cmp")
        X509_new = try find("X509_new")
        X509_free = try find("X509_free")
        X509_set_version = try find("X509_set_version")
        X509_get_serialNumber = try find("X509_get_serialNumber")
        ASN1_INTEGER_set_uint64 = try find("ASN1_INTEGER_set_uint64")
        X509_getm_notBefore = try find("X509_getm_notBefore")
        X509_getm_notAfter = try find("X509_getm_notAfter")
        ASN1_TIME_set = try find("ASN1_TIME_set")
        X509_set_pubkey = try find("X509_set_pubkey")
        X509_get_subject_name = try find("X509_get_subject_name")
        X509_set_issuer_name = try find("X509_set_issuer_name")
        X509_NAME_add_entry_by_txt = try find("X509_NAME_add_entry_by_txt")
        X509V3_set_ctx = try find("X509V3_set_ctx")
        X509V3_EXT_conf_nid = try find("X509V3_EXT_conf_nid")
        X509_add_ext = try find("X509_add_ext")
        X509_EXTENSION_free = try find("X509_EXTENSION_free")
        X509_sign = try find("X509_sign")
        PEM_write_bio_X509 = try find("PEM_write_bio_X509")
        d2i_PUBKEY = try find("d2i_PUBKEY")
        EVP_MD_CTX_new = try find("EVP_MD_CTX_new")
        EVP_MD_CTX_free = try find("EVP_MD_CTX_free")
        EVP_DigestVerifyInit = try find("EVP_DigestVerifyInit")
        EVP_DigestVerify = try find("EVP_DigestVerify")
        PEM_read_bio_X509 = try find("PEM_read_bio_X509")
        X509_pubkey_digest = try find("X509_pubkey_digest")
        SSL_CTX_get_cert_store = try find("SSL_CTX_get_cert_store")
        SSL_CTX_add_client_CA = try find("SSL_CTX_add_client_CA")
        SSL_CTX_set_session_id_context = try find("SSL_CTX_set_session_id_context")
        SSL_get1_peer_certificate = try find("SSL_get1_peer_certificate")
        X509_STORE_add_cert = try find("X509_STORE_add_cert")
        X509_NAME_get_text_by_NID = try find("X509_NAME_get_text_by_NID")
        ASN1_TIME_diff = try find("ASN1_TIME_diff")
        PEM_write_bio_PrivateKey = try find("PEM_write_bio_PrivateKey")
        BIO_read = try find("BIO_read")
        BIO_free = try find("BIO_free")
        aes = Address(bits: UInt(bitPattern: EVP_CIPHER_fetch(nil, "AES-256-GCM", nil)))
    }

    /// Returns the reason for the last failure, and clears the thread's error queue.
    func takeError() -> String {
        defer { ERR_clear_error() }
        let code = ERR_get_error()
        return ERR_reason_error_string(code).map { String(cString: $0) } ?? "error \(code)"
    }

    /// Returns the 32-byte HMAC-SHA256 of `message` (RFC 2104).
    package func mac(_ key: [UInt8], _ message: [UInt8]) -> [UInt8] {
        var out = [UInt8](repeating: 0, count: 32)
        let result = HMAC(EVP_sha256(), key, Int32(key.count), message, message.count, &out, nil)
        precondition(result != nil, "HMAC-SHA256 failed: \(takeError())")
        return out
    }

    /// Derives a 32-byte key for `purpose` from `secret` with HKDF-SHA256 (RFC 5869).
    package func derive(_ secret: [UInt8], salt: [UInt8] = [], for purpose: String) -> [UInt8] {
        let extracted = mac(salt.isEmpty ? [UInt8](repeating: 0, count: 32) : salt, secret)
        return mac(extracted, Array(purpose.utf8) + [1])
    }
}
