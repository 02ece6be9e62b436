import CRDT
import Gossip

/// Encrypts the records that hold private messages, so that a disk or a backup reveals neither senders nor recipients
/// without a cluster key.
///
/// The format is that of `DatagramSeal`: a 22-byte head, the record's type and body encrypted with AES-256-GCM, and a
/// 16-byte tag. Each start has its own salt, including a start from a copy of the directory.
struct RecordSeal: Sendable {
    private static let mark: UInt8 = 0x6b

    private struct Writer: Hashable {
        let key: ClusterKey.ID
        let salt: DatagramSalt
    }

    private var secrets: Cluster.Secrets
    private var decryptionKeys: [DataKey]
    private let salt: DatagramSalt
    private var counter: UInt64 = 0
    private var known = Cache<Writer, any SenderKey>(maximumCount: 1_024)

    init(_ secrets: Cluster.Secrets) {
        (self.secrets, decryptionKeys) = (secrets, secrets.ring.decryptionKeys)
        let bytes = secrets.cipher.random(12)
        salt = DatagramSalt(
            first: bytes[..<8].reduce(0) { $0 << 8 | UInt64($1) }, last: bytes[8...].reduce(0) { $0 << 8 | UInt32($1) })
    }

    /// Replaces the cluster's keys after a rotation.
    mutating func use(_ secrets: Cluster.Secrets) {
        if secrets.ring != self.secrets.ring { decryptionKeys = secrets.ring.decryptionKeys }
        self.secrets = secrets
    }

    private mutating func key(_ key: DataKey, _ salt: DatagramSalt) -> any SenderKey {
        let writer = Writer(key: key.id, salt: salt)
        if let found = known[writer] { return found }
        let made = secrets.cipher.senderKey(key.secret, salt: salt)
        known[writer] = made
        return made
    }

    /// Seals the bytes from `start` to the end: a record's type and body.
    mutating func seal(_ bytes: inout [UInt8], from start: Int) {
        guard let key = secrets.ring.dataKey(secrets.storageKey) else { return }
        counter += 1
        var head: [UInt8] = [Self.mark, UInt8(truncatingIfNeeded: key.id.rawValue)]
        head.append(littleEndian: salt.first)
        head.append(littleEndian: salt.last)
        head.append(littleEndian: counter)
        bytes.insert(contentsOf: head, at: start)
        self.key(key, salt).seal(&bytes, from: start, counter: counter)
    }

    /// Decrypts the type and body of a sealed record; nil if this node lacks its key.
    mutating func open(_ bytes: RawSpan) -> [UInt8]? {
        guard bytes.byteCount > DatagramSeal.overhead else { return nil }
        let mark = bytes.unsafeLoad(fromByteOffset: 1, as: UInt8.self)
        let salt = DatagramSalt(
            first: UInt64(littleEndian: bytes.unsafeLoadUnaligned(fromByteOffset: 2, as: UInt64.self)),
            last: UInt32(littleEndian: bytes.unsafeLoadUnaligned(fromByteOffset: 10, as: UInt32.self)))
        let counter = UInt64(littleEndian: bytes.unsafeLoadUnaligned(fromByteOffset: 14, as: UInt64.self))
        for key in decryptionKeys where UInt8(truncatingIfNeeded: key.id.rawValue) == mark {
            if let text = self.key(key, salt).open(bytes, counter: counter) { return text }
        }
        return nil
    }
}
