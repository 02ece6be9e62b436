import CRDT
import Gossip

/// Seals the records that hold messages which only some may read. Without a key of the cluster, a disk or a backup shows who wrote to
/// nobody.
///
/// The form is that of a datagram (`DatagramSeal`): 22 bytes of head, the record's type and body, encrypted with AES-256-GCM, and 16 bytes
/// of tag. Each start has a salt of its own, and so does a copy of the directory that goes on elsewhere.
struct RecordSeal: Sendable {
    private static let mark: UInt8 = 0x6b
    private static let maximumKnown = 1_024

    private struct Writer: Hashable {
        let key: ClusterKey.ID
        let salt: DatagramSalt
    }

    private var secrets: Cluster.Secrets
    private let salt: DatagramSalt
    private var counter: UInt64 = 0
    private var known: [Writer: any SenderKey] = [:]

    init(_ secrets: Cluster.Secrets) {
        self.secrets = secrets
        let bytes = secrets.cipher.random(12)
        salt = DatagramSalt(
            first: bytes[..<8].reduce(0) { $0 << 8 | UInt64($1) }, last: bytes[8...].reduce(0) { $0 << 8 | UInt32($1) })
    }

    /// Uses the newest of these keys from now on.
    mutating func use(_ secrets: Cluster.Secrets) { self.secrets = secrets }

    private mutating func key(_ key: ClusterKey, _ salt: DatagramSalt) -> any SenderKey {
        let writer = Writer(key: key.id, salt: salt)
        if let found = known[writer] { return found }
        if known.count >= Self.maximumKnown { known.removeAll() }
        let made = secrets.cipher.senderKey(key.content, salt: salt)
        known[writer] = made
        return made
    }

    /// Seals the bytes from `start` to the end: a record's type and body.
    mutating func seal(_ bytes: inout [UInt8], from start: Int) {
        guard let key = secrets.ring[secrets.sealing] else { return }
        counter += 1
        var head: [UInt8] = [Self.mark, UInt8(truncatingIfNeeded: key.id.rawValue)]
        head.append(littleEndian: salt.first)
        head.append(littleEndian: salt.last)
        head.append(littleEndian: counter)
        bytes.insert(contentsOf: head, at: start)
        self.key(key, salt).seal(&bytes, from: start, counter: counter)
    }

    /// The type and body of a sealed record; nil if it was sealed under a key that is not here.
    mutating func open(_ bytes: RawSpan) -> [UInt8]? {
        guard bytes.byteCount > DatagramSeal.overhead else { return nil }
        let mark = bytes.unsafeLoad(fromByteOffset: 1, as: UInt8.self)
        let salt = DatagramSalt(
            first: UInt64(littleEndian: bytes.unsafeLoadUnaligned(fromByteOffset: 2, as: UInt64.self)),
            last: UInt32(littleEndian: bytes.unsafeLoadUnaligned(fromByteOffset: 10, as: UInt32.self)))
        let counter = UInt64(littleEndian: bytes.unsafeLoadUnaligned(fromByteOffset: 14, as: UInt64.self))
        for key in secrets.ring.keys where UInt8(truncatingIfNeeded: key.id.rawValue) == mark && !key.content.isEmpty {
            if let text = self.key(key, salt).open(bytes, counter: counter) { return text }
        }
        return nil
    }
}
