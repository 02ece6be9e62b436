import JSON
import Transport

/// The text of a token that the cluster has issued: `hyt_[TENANT.]ID_SECRET[.FINGERPRINT]`.
package struct IssuedToken: Sendable {
    /// `[TENANT.]ID`.
    package let name: String
    package let secret: String

    package init(name: String, secret: String) { (self.name, self.secret) = (name, secret) }

    /// Nil for any other kind of credential.
    package init?(_ text: String) {
        let parts = text.split(separator: "_", maxSplits: 2, omittingEmptySubsequences: false)
        guard parts.count == 3, parts[0] == "hyt", !parts[1].isEmpty else { return nil }
        self.init(name: String(parts[1]), secret: String(parts[2].prefix { $0 != "." }))
    }

    /// The text without a fingerprint.
    package var text: String { "hyt_\(name)_\(secret)" }

    /// The form of the token that can only call models.
    ///
    /// A vendor's SDK may send its API key to the vendor, for example with traces. The key's secret is an HMAC-SHA-256 of
    /// the token's, so the holder derives it without a request, and it does not reveal the token. It has the token's id,
    /// and so expires and is revoked with it. The Python SDK does the same in `_task.py`.
    package func modelKey() throws(OpenSSL.LoadError) -> IssuedToken {
        let mac = try OpenSSL.shared.get().mac(Array(secret.utf8), Array("hypha model key 1".utf8))
        return IssuedToken(name: name, secret: mac.hex)
    }
}
