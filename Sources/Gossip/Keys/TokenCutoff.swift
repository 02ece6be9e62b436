import CRDT

/// The decision of a revocation that all earlier tokens end, except some that the operator has named.
///
/// It is part of the `Keyset`, and not of the replicated data. So a node learns it together with the new key, and an old
/// token never obtains that key. An evicted machine neither receives it nor overwrites it.
///
/// No clocks are compared. A token records the `id` that its node had at its creation, so the cut-off also ends the tokens
/// that were unknown to the revoking node, or were created later at a node that had missed the revocation.
package struct TokenCutoff: Equatable, Sendable {
    package static let maximumKept = 1_000
    private static let maximumNameBytes = 128

    /// A random text.
    package let id: String
    /// The ids of the earlier tokens that stay valid. That of a tenant's token has the form `TENANT.ID`.
    package let kept: Set<String>

    init(keeping kept: Set<String>, _ cipher: some DatagramCipher) {
        (id, self.kept) = (Base64URL.encode(cipher.random(12)), kept)
    }

    func encode(into out: inout [UInt8]) {
        out.append(text: id)
        out.append(varint: UInt64(kept.count))
        for token in kept.sorted() { out.append(text: token) }
    }

    /// Decodes the end of a frame or a stored keyset. Nil if no bytes remain, as in a keyset of 0.3.0.
    init?(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        guard cursor.remaining > 0 else { return nil }
        id = try cursor.text(bytes, limit: Self.maximumNameBytes)
        var kept: Set<String> = []
        for _ in 0..<(try cursor.count(bytes, limit: Self.maximumKept)) {
            kept.insert(try cursor.text(bytes, limit: Self.maximumNameBytes))
        }
        self.kept = kept
    }
}
