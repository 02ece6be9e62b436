import CRDT

/// A secret that all nodes of a cluster share. Whoever has it can do everything in the cluster.
package struct ClusterKey: Equatable, Sendable {
    /// Names a key without telling its secret.
    package struct ID: Hashable, Comparable, Sendable, CustomStringConvertible {
        /// The number, chosen at random.
        package let rawValue: UInt32
        /// Wraps a number.
        package init(_ rawValue: UInt32) { self.rawValue = rawValue }
        /// By number.
        package static func < (a: Self, b: Self) -> Bool { a.rawValue < b.rawValue }

        /// Eight hexadecimal digits.
        package var description: String {
            let digits = String(rawValue, radix: 16)
            return String(repeating: "0", count: 8 - digits.count) + digits
        }

        /// Reads what `description` wrote.
        package init?(_ text: String) {
            guard text.utf8.count == 8, let number = UInt32(text, radix: 16), !text.hasPrefix("+") else { return nil }
            rawValue = number
        }
    }

    static let secretBytes = 32
    private static let prefix = "hyk1_"

    /// The name of the key.
    package let id: ID
    /// 32 random bytes; empty once the key is dropped.
    package internal(set) var secret: [UInt8]
    /// Seals what only some may read, on the nodes' disks. It outlives the key, so that old messages stay readable. 32 bytes; empty
    /// until it is computed from the secret.
    package internal(set) var content: [UInt8] = []
    /// When the key was made, in milliseconds since the Unix epoch; 0 if that is not known here.
    package internal(set) var createdMs: UInt64

    /// Whether nobody may use the key any more.
    package var isDropped: Bool { secret.isEmpty }

    init(id: ID, secret: [UInt8], createdMs: UInt64) {
        (self.id, self.secret, self.createdMs) = (id, secret, createdMs)
    }

    /// A new key from 36 random bytes.
    package init(random: [UInt8], createdMs: UInt64) {
        precondition(random.count == 4 + Self.secretBytes, "a key is made of 36 bytes")
        let id = random[..<4].reduce(0) { $0 << 8 | UInt32($1) }
        self.init(id: ID(id), secret: Array(random[4...]), createdMs: createdMs)
    }

    /// The key as people copy it: `hyk1_` and 48 characters.
    package var text: String {
        let id = (0..<4).map { UInt8(truncatingIfNeeded: self.id.rawValue >> (24 - 8 * $0)) }
        return Self.prefix + Base64URL.encode(id + secret)
    }

    /// Reads what `text` wrote; nil for anything else.
    package init?(_ text: String, createdMs: UInt64 = 0) {
        guard text.hasPrefix(Self.prefix),
            let bytes = try? Base64URL.decode(Array(text.utf8.dropFirst(Self.prefix.utf8.count)).span.bytes),
            bytes.count == 4 + Self.secretBytes
        else { return nil }
        self.init(random: bytes, createdMs: createdMs)
    }
}

/// The keys that a node knows. Two rings merge to the same one in either order, so nodes that exchange theirs agree.
package struct KeyRing: Equatable, Sendable {
    /// The most keys that are in use at once.
    package static let limit = 8
    /// The most keys known, dropped ones included. Of those, the oldest are forgotten.
    private static let mostKnown = 64

    /// All keys, by id.
    package private(set) var keys: [ClusterKey] = []
    /// Members that were thrown out: they are told no key. The latest 64.
    package private(set) var evicted: [ReplicaID] = []

    /// A ring of these keys.
    package init(_ keys: [ClusterKey] = []) { for key in keys { add(key) } }

    /// The keys in use, the newest first.
    package var live: [ClusterKey] {
        keys.filter { !$0.isDropped }.sorted { ($1.createdMs, $1.id) < ($0.createdMs, $0.id) }
    }

    /// The keys in use, the newest first, and then the dropped ones.
    var ordered: [ClusterKey] { live + keys.filter(\.isDropped) }

    /// The key with this id.
    package subscript(id: ClusterKey.ID) -> ClusterKey? { keys.first { $0.id == id } }

    /// Adds a key. A dropped one stays dropped.
    package mutating func add(_ key: ClusterKey) {
        guard let at = keys.firstIndex(where: { $0.id >= key.id }) else { return keys.append(key) }
        guard keys[at].id == key.id else { return keys.insert(key, at: at) }
        keys[at].createdMs = max(keys[at].createdMs, key.createdMs)
        if keys[at].content.isEmpty { keys[at].content = key.content }
        if key.isDropped { keys[at].secret = [] }
    }

    /// Adds a key that nobody may use any more.
    package mutating func addDropped(_ id: ClusterKey.ID, content: [UInt8], createdMs: UInt64) {
        var key = ClusterKey(id: id, secret: [], createdMs: createdMs)
        key.content = content
        add(key)
    }

    /// Computes from each secret what seals contents.
    mutating func prepareContents(_ cipher: some DatagramCipher) {
        for at in keys.indices where keys[at].content.isEmpty && !keys[at].isDropped {
            keys[at].content = ["hypha content 1", "hypha content 2"].flatMap {
                cipher.mac(keys[at].secret, Array($0.utf8))
            }
        }
    }

    /// Ends the use of a key, everywhere and for ever.
    package mutating func drop(_ id: ClusterKey.ID) {
        if let at = keys.firstIndex(where: { $0.id == id }) { keys[at].secret = [] }
    }

    /// Tells a member no key any more.
    package mutating func evict(_ member: ReplicaID) {
        guard !evicted.contains(member) else { return }
        evicted.append(member)
        evicted.sort()
        if evicted.count > Self.mostKnown { evicted.removeFirst() }
    }

    /// Adds what another ring knows. Returns whether anything was new.
    @discardableResult
    package mutating func merge(_ other: KeyRing) -> Bool {
        let before = self
        for key in other.keys { add(key) }
        for member in other.evicted { evict(member) }
        while keys.count > Self.mostKnown {
            guard let oldest = keys.filter(\.isDropped).min(by: { ($0.createdMs, $0.id) < ($1.createdMs, $1.id) }),
                let at = keys.firstIndex(of: oldest)
            else { break }
            keys.remove(at: at)
        }
        return self != before
    }

    /// The keys of a cluster that belongs to this one: each secret is computed from one here, so that who has the one ring has the
    /// other, and the other does not tell this one.
    package func deriving(_ derive: ([UInt8]) -> [UInt8]) -> KeyRing {
        var derived = self
        for at in keys.indices {
            if !keys[at].isDropped { derived.keys[at].secret = derive(keys[at].secret) }
            if !keys[at].content.isEmpty { derived.keys[at].content = derive(keys[at].content) }
        }
        return derived
    }

    /// The same keys with zeros for their secrets: says which ones there are.
    var namesOnly: KeyRing { deriving { [UInt8](repeating: 0, count: $0.count) } }

    /// Appends the ring: for each key its id (4), when it was made (varint), and its secret and what seals contents, each behind its
    /// length; then the evicted members.
    func encode(into out: inout [UInt8]) {
        out.append(varint: UInt64(keys.count))
        for key in keys {
            out.append(littleEndian: key.id.rawValue)
            out.append(varint: key.createdMs)
            out.append(UInt8(key.secret.count))
            out += key.secret
            out.append(UInt8(key.content.count))
            out += key.content
        }
        out.append(varint: UInt64(evicted.count))
        for member in evicted { out.append(replica: member) }
    }

    private static func secret(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) -> [UInt8] {
        let range = try cursor.block(bytes, limit: ClusterKey.secretBytes)
        guard range.isEmpty || range.count == ClusterKey.secretBytes else { throw .badValue(field: "secret") }
        return bytes.extracting(range).withUnsafeBytes { Array($0) }
    }

    /// Reads what `encode` wrote.
    init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        for _ in 0..<(try cursor.count(bytes, limit: Self.mostKnown)) {
            let id = ClusterKey.ID(try cursor.u32(bytes))
            let createdMs = try cursor.varint(bytes)
            var key = ClusterKey(id: id, secret: try Self.secret(&cursor, bytes), createdMs: createdMs)
            key.content = try Self.secret(&cursor, bytes)
            add(key)
        }
        for _ in 0..<(try cursor.count(bytes, limit: Self.mostKnown)) { evict(try cursor.replica(bytes)) }
    }
}
