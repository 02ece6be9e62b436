import CLISupport
import CRDT
import Commands
import Gossip
import Transport

/// The verified contents of a file `keys`, of a copy of it, or of a hand-written list of keys.
struct KeyFile {
    /// Its name in a data directory.
    static let name = "keys"
    private static let title = "# The keys of a Hypha cluster."
    static let heading = title + " Keep this file secret: each key gives full access to the cluster.\n"

    /// The cluster keys, without the keyset. The first key of the file is the active one.
    let secrets: Cluster.Secrets
    let keysets: [WrappedKeyset]

    /// One line for each key, the active one first; then dropped keys and evicted members.
    static func lines(of secrets: Cluster.Secrets) -> String {
        let dropped = secrets.ring.keys.filter(\.isDropped)
        return
            (secrets.liveKeys.map { "\($0.text) \($0.createdMs)" }
            + dropped.map { "dropped \($0.id) \($0.createdMs) \(Base64URL.encode($0.content))" }
            + secrets.ring.evictions.map { "evicted \($0.member) \($0.number)" }).map { $0 + "\n" }.joined()
    }

    func text() throws(Problem) -> String {
        try Self.heading + KeyChecksum.prepended(to: Self.lines(of: secrets) + keysets.map { $0.line + "\n" }.joined())
    }

    /// Reads the key file of `hypha serve`. Nil if it is free-form text, of which only the first key counts.
    static func given(_ text: String, at path: String) throws(Problem) -> KeyFile? {
        do { return try KeyFile(text, at: path) } catch {
            try KeyChecksum.verify(text, at: path)
            let isCopy = text.split(whereSeparator: \.isNewline).contains {
                $0.hasPrefix(title) || $0.hasPrefix(WrappedKeyset.label + " ")
            }
            if isCopy { throw error }
            return nil
        }
    }

    init(at path: String) throws(Problem) { try self.init(ProcessEnvironment.current.text(of: path), at: path) }

    init(_ text: String, at path: String) throws(Problem) {
        let hasChecksum = try KeyChecksum.verify(text, at: path)
        var ring = KeyRing()
        var first: ClusterKey.ID?
        for (number, line) in text.split(omittingEmptySubsequences: false, whereSeparator: \.isNewline).enumerated() {
            let words = line.split(whereSeparator: \.isWhitespace).map { String($0) }
            guard let word = words.first, let last = words.last, !word.hasPrefix("#") else { continue }
            // If the checksum matches, an unreadable keyset is in the format of a later release.
            if word == WrappedKeyset.label, hasChecksum || !WrappedKeyset.all(in: String(line)).isEmpty { continue }
            if let key = ClusterKey(word, createdMs: UInt64(last) ?? 0), ring[key.id]?.differs(from: key) != true {
                ring.add(key)
                first = first ?? key.id
            } else if word == "dropped", words.count >= 3, let id = ClusterKey.ID(words[1]),
                let createdMs = UInt64(words[2]), let content = words.count > 3 ? Self.content(words[3]) : []
            {
                // Keep the dropped key's content, so that data encrypted with it stays readable.
                ring.addDropped(id, content: content, createdMs: createdMs)
            } else if word == "evicted", words.count == 3, let member = UInt64(words[1], radix: 16),
                let order = UInt64(last)
            {
                ring.evict(ReplicaID(member), number: order)
            } else {
                throw .damagedKeys(at: path, "line \(number + 1) has an invalid key")
            }
        }
        guard let first else { throw .damagedKeys(at: path, "it contains no cluster key") }
        (secrets, keysets) = (try Cluster.Secrets(ring, sealing: first), WrappedKeyset.all(in: text))
        for keyset in keysets where keyset.contradicts(secrets.ring) {
            throw .damagedKeys(at: path, "the key \(keyset.keyID) does not open its keyset")
        }
    }

    private static func content(_ word: String) -> [UInt8]? {
        let bytes = try? Base64URL.decode(Array(word.utf8).span.bytes)
        return bytes?.count == 32 ? bytes : nil
    }
}

extension ClusterKey {
    /// Compares the parts that both copies of a key have.
    fileprivate func differs(from other: ClusterKey) -> Bool {
        [(secret, other.secret), (content, other.content)].contains { !$0.isEmpty && !$1.isEmpty && $0 != $1 }
    }
}

extension KeyRing {
    /// Throws if one of these keys differs from its copy in a file. A merge compares only ids, and could keep the damaged one.
    func requireAgreement(with other: KeyRing, at path: String) throws(Problem) {
        guard let key = keys.first(where: { other[$0.id]?.differs(from: $0) == true }) else { return }
        throw Problem(
            "the given key \(key.id) differs from the key with that id in \(path); check it for a typing error, and if "
                + "it is correct, replace that file by a saved copy or by that of any member")
    }
}

extension Cluster.Secrets {
    init(_ ring: KeyRing, sealing: ClusterKey.ID) throws(Problem) {
        self.init(ring, sealing: sealing, cipher: SystemCipher(library: try OpenSSL.required()))
    }
}
