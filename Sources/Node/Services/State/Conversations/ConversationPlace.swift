import CRDT
import Context
import Engine
import JSON
import Work

/// The keys in shared context that hold a conversation.
///
/// Conversations share a fixed number of namespaces, because a cluster limits both namespaces and their keys. The keys of
/// one begin with `%@OWNER/ID/`. Release 0.4.0 has stored them under `ID/`, without an owner (`UnownedConversations`).
/// Both names are escaped, so no prefix of one conversation begins that of another.
enum ConversationPlace {
    static let namespaceCount = 1_024
    private static let ownerMark = "%@"

    static func namespace(_ number: Int) -> Name { "conversations.\(number)" }

    static func keys(of id: Name, ownedBy owner: ConversationOwner?) -> StoredKeys {
        let start = owner.map(prefix(of:)) ?? ""
        let number = Int(crc32((start + id.text).utf8)) % namespaceCount
        return StoredKeys(in: namespace(number), prefix: start + escaped(id) + "/")
    }

    static func prefix(of owner: ConversationOwner) -> String { ownerMark + escaped(owner.name) + "/" }

    /// The conversation that a key of an owner belongs to, and the rest of the key. Nil for a key of another owner.
    static func split(_ key: String, ownedBy owner: ConversationOwner) -> (id: Name, isOwned: Bool, rest: Name)? {
        let own = key.dropping(prefix: prefix(of: owner))
        guard own != nil || key.dropping(prefix: ownerMark) == nil else { return nil }
        let bytes = Array((own ?? key).utf8)
        guard let slash = bytes.firstIndex(of: UInt8(ascii: "/")) else { return nil }
        return (unescaped(bytes[..<slash]), own != nil, Name(bytes: bytes[(slash + 1)...]))
    }

    private static let escapes: [(byte: UInt8, text: [UInt8])] = [
        (UInt8(ascii: "%"), Array("%25".utf8)), (UInt8(ascii: "/"), Array("%2F".utf8)),
    ]

    private static func escaped(_ name: Name) -> String {
        let bytes = name.text.utf8.flatMap { byte in escapes.first { $0.byte == byte }?.text ?? [byte] }
        return String(decoding: bytes, as: UTF8.self)
    }

    private static func unescaped(_ text: ArraySlice<UInt8>) -> Name {
        var (rest, bytes) = (text, [UInt8]())
        while let first = rest.first {
            let escape = escapes.first { rest.starts(with: $0.text) }
            bytes.append(escape?.byte ?? first)
            rest = rest.dropFirst(escape?.text.count ?? 1)
        }
        return Name(bytes: bytes)
    }

    /// The checksum of zlib (RFC 1952, section 8), with which the Python SDK of release 0.4.0 has chosen the namespace.
    private static func crc32(_ bytes: some Sequence<UInt8>) -> UInt32 {
        var sum = UInt32.max
        for byte in bytes {
            sum ^= UInt32(byte)
            for _ in 0..<8 { sum = sum & 1 == 1 ? (sum >> 1) ^ 0xEDB8_8320 : sum >> 1 }
        }
        return ~sum
    }
}
