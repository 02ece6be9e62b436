import CRDT
import CLISupport
import Gossip
import JSON
import Transport

/// A ring's keyset and data keys, encrypted under one cluster key. It is stored as a line of text:
///
///     keyset KEY-ID base64url(salt, AES-256-GCM text, tag) CHECKSUM
///
/// The salt is a MAC of the plain text, as in SIV (RFC 5297). So each text has its own encryption key, and an unchanged keyset
/// has the same line, which needs no write. The checksum distinguishes damage from a wrong key.
struct WrappedKeyset {
    static let label = "keyset"
    private static let saltBytes = 32

    let keyID: ClusterKey.ID
    private let bytes: [UInt8]

    /// One line for each valid key; empty if the ring has never had a keyset.
    static func text(of ring: KeyRing) -> String {
        guard !ring.dataKeys.isEmpty, let library = try? OpenSSL.shared.get() else { return "" }
        let plain = ring.storedKeyset
        return ring.live.map { key in
            var bytes = library.mac(library.derive(key.content, for: "hypha keyset salt 1"), plain) + plain
            cipher(key, for: bytes, library).seal(&bytes, head: 0, text: saltBytes, counter: 0)
            return WrappedKeyset(keyID: key.id, bytes: bytes).line + "\n"
        }.joined()
    }

    /// The intact lines of a text.
    static func all(in text: String) -> [WrappedKeyset] {
        text.split(whereSeparator: \.isNewline).compactMap { line in
            let words = line.split(whereSeparator: \.isWhitespace)
            guard words.count == 4, let id = ClusterKey.ID(String(words[1])),
                let bytes = try? Base64URL.decode(Array(words[2].utf8).span.bytes)
            else { return nil }
            let found = WrappedKeyset(keyID: id, bytes: bytes)
            return found.line == words.joined(separator: " ") ? found : nil
        }
    }

    var line: String {
        let checksum = XXH64.hash(bytes.span.bytes, seed: UInt64(keyID.rawValue))
        return "\(Self.label) \(keyID) \(Base64URL.encode(bytes)) \(String(checksum, radix: 16))"
    }

    private static func cipher(_ key: ClusterKey, for bytes: [UInt8], _ library: OpenSSL) -> MessageKey {
        MessageKey(
            library, key: library.derive(key.content, salt: Array(bytes.prefix(saltBytes)), for: "hypha keyset 1"))
    }

    /// Whether the ring has a key with this id that does not fit. Either that key or the one that wrote this line is damaged.
    func contradicts(_ ring: KeyRing) -> Bool { ring[keyID]?.content.isEmpty == false && opened(with: ring) == nil }

    /// The plain text; nil if the ring lacks the key.
    func opened(with ring: KeyRing) -> [UInt8]? {
        guard let key = ring[keyID], let library = try? OpenSSL.shared.get() else { return nil }
        return Self.cipher(key, for: bytes, library).open(bytes.span.bytes, headBytes: Self.saltBytes, counter: 0)
    }
}

extension KeyRing {
    /// Merges the keysets that this ring's keys open. One under a dropped key may be known to an evicted machine, so only its
    /// data keys are used.
    mutating func unwrap(_ keysets: [WrappedKeyset], onlyDataKeys: Bool = false) throws {
        for wrapped in keysets {
            guard let plain = wrapped.opened(with: self) else { continue }
            try mergeStoredKeyset(plain.span.bytes, isCurrent: !onlyDataKeys && self[wrapped.keyID]?.isDropped == false)
        }
    }
}
