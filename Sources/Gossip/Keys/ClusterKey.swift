import CRDT

/// A secret shared by all nodes of a cluster. It grants full access to the cluster.
package struct ClusterKey: Equatable, Sendable {
    /// Identifies a key without revealing its secret.
    package struct ID: Hashable, Comparable, Sendable, CustomStringConvertible {
        /// A random number.
        package let rawValue: UInt32
        package init(_ rawValue: UInt32) { self.rawValue = rawValue }
        package static func < (a: Self, b: Self) -> Bool { a.rawValue < b.rawValue }

        /// Eight hexadecimal digits.
        package var description: String {
            let digits = String(rawValue, radix: 16)
            return String(repeating: "0", count: 8 - digits.count) + digits
        }

        /// Decodes the output of `description`.
        package init?(_ text: String) {
            guard text.utf8.count == 8, let number = UInt32(text, radix: 16), !text.hasPrefix("+") else { return nil }
            rawValue = number
        }
    }

    static let secretBytes = 32
    private static let prefix = "hyk1_"

    package let id: ID
    /// 32 random bytes; empty once the key is dropped.
    package internal(set) var secret: [UInt8]
    /// A 32-byte key that wraps the keyset on disk, and may serve as a `DataKey`. It is derived from the secret, and is kept
    /// after the key is dropped so that old backups stay readable. Empty until `prepareContents` has run.
    package internal(set) var content: [UInt8] = []
    /// When the key was made, in milliseconds since the Unix epoch; 0 if that is not known here.
    package internal(set) var createdMs: UInt64

    /// Whether the key has been revoked.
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

    /// The text form for operators: `hyk1_` followed by 48 base64url characters.
    package var text: String {
        let id = (0..<4).map { UInt8(truncatingIfNeeded: self.id.rawValue >> (24 - 8 * $0)) }
        return Self.prefix + Base64URL.encode(id + secret)
    }

    /// Decodes the output of `text`; nil for anything else.
    package init?(_ text: String, createdMs: UInt64 = 0) {
        guard text.hasPrefix(Self.prefix),
            let bytes = try? Base64URL.decode(Array(text.utf8.dropFirst(Self.prefix.utf8.count)).span.bytes),
            bytes.count == 4 + Self.secretBytes
        else { return nil }
        self.init(random: bytes, createdMs: createdMs)
    }
}

/// The keys that a node knows. Merging is commutative, so nodes that exchange their rings converge.
package struct KeyRing: Equatable, Sendable {
    /// The maximum number of live keys.
    package static let limit = 8
    /// The maximum number of keys including dropped ones. The oldest dropped keys are forgotten first.
    static let maximumKnown = 64

    /// The number of evictions that are remembered. The dropped keys lock a member out, and its record only keeps a new
    /// key from reaching it over a link that is still open. So the oldest records can be forgotten.
    static let maximumEvictions = 1_024

    package struct Eviction: Equatable, Sendable {
        package let member: ReplicaID
        /// Higher than the numbers of all evictions that the evicting node knew.
        package let number: UInt64
    }

    /// All keys, by id.
    package private(set) var keys: [ClusterKey] = []
    /// The latest eviction of each member, oldest first.
    package private(set) var evictions: [Eviction] = []
    /// Nil at a node that has only been given a cluster key.
    package internal(set) var keyset: Keyset?
    /// The data keys of this keyset and of all earlier ones, by id.
    package internal(set) var dataKeys: [DataKey] = []
    /// These members are never sent keys.
    var evicted: [ReplicaID] { evictions.map(\.member) }

    package init(_ keys: [ClusterKey] = []) { for key in keys { add(key) } }

    /// The keys in use, the newest first.
    package var live: [ClusterKey] {
        keys.filter { !$0.isDropped }.sorted { ($1.createdMs, $1.id) < ($0.createdMs, $0.id) }
    }

    /// The keys in use, the newest first, and then the dropped ones.
    var ordered: [ClusterKey] { live + keys.filter(\.isDropped) }

    package subscript(id: ClusterKey.ID) -> ClusterKey? { keys.first { $0.id == id } }

    /// Adds a key. A dropped one stays dropped.
    package mutating func add(_ key: ClusterKey) {
        guard let at = keys.firstIndex(where: { $0.id >= key.id }) else { return keys.append(key) }
        guard keys[at].id == key.id else { return keys.insert(key, at: at) }
        keys[at].createdMs = max(keys[at].createdMs, key.createdMs)
        if keys[at].content.isEmpty { keys[at].content = key.content }
        if key.isDropped { keys[at].secret = [] }
    }

    /// Adds a key that has already been dropped.
    package mutating func addDropped(_ id: ClusterKey.ID, content: [UInt8], createdMs: UInt64) {
        var key = ClusterKey(id: id, secret: [], createdMs: createdMs)
        key.content = content
        add(key)
    }

    /// Derives `ClusterKey.content` for each live key that lacks it.
    mutating func prepareContents(_ cipher: some DatagramCipher) {
        for at in keys.indices where keys[at].content.isEmpty && !keys[at].isDropped {
            keys[at].content = ["hypha content 1", "hypha content 2"].flatMap {
                cipher.mac(keys[at].secret, Array($0.utf8))
            }
        }
    }

    /// Revokes a key. The revocation spreads when rings are merged.
    package mutating func drop(_ id: ClusterKey.ID) {
        if let at = keys.firstIndex(where: { $0.id == id }) { keys[at].secret = [] }
    }

    /// Removes the record of a dropped key, so that a merge can add the key again.
    mutating func forget(_ id: ClusterKey.ID) { keys.removeAll { $0.id == id && $0.isDropped } }

    /// Excludes a member from future key exchanges. Pass `number` to restore an earlier eviction.
    package mutating func evict(_ member: ReplicaID, number: UInt64? = nil) {
        let number = number ?? (evictions.last?.number ?? 0) &+ 1
        if let known = evictions.firstIndex(where: { $0.member == member }) {
            guard evictions[known].number < number else { return }
            evictions.remove(at: known)
        }
        let before = evictions.lastIndex { ($0.number, $0.member) < (number, member) } ?? -1
        evictions.insert(Eviction(member: member, number: number), at: before + 1)
        if evictions.count > Self.maximumEvictions { evictions.removeFirst() }
    }

    /// Merges another ring into this one, and returns whether anything changed.
    @discardableResult
    package mutating func merge(_ other: KeyRing) -> Bool {
        let before = self
        for key in other.keys { add(key) }
        for eviction in other.evictions { evict(eviction.member, number: eviction.number) }
        mergeKeysets(of: [before, other])
        while keys.count > Self.maximumKnown {
            guard let oldest = keys.filter(\.isDropped).min(by: { ($0.createdMs, $0.id) < ($1.createdMs, $1.id) }),
                let at = keys.firstIndex(of: oldest)
            else { break }
            keys.remove(at: at)
        }
        return self != before
    }

    /// The ring of a child cluster, with each secret derived from the corresponding one here. `derive` must be one-way,
    /// so that the child's keys do not reveal the parent's.
    package func deriving(_ derive: ([UInt8]) -> [UInt8]) -> KeyRing {
        var derived = self
        for at in keys.indices {
            if !keys[at].isDropped { derived.keys[at].secret = derive(keys[at].secret) }
            if !keys[at].content.isEmpty { derived.keys[at].content = derive(keys[at].content) }
        }
        for at in dataKeys.indices { derived.dataKeys[at].secret = derive(dataKeys[at].secret) }
        derived.keyset?.authorities = []
        return derived
    }

    /// A copy with zeroed secrets, which reveals only the ids and states of the keys.
    var namesOnly: KeyRing { deriving { [UInt8](repeating: 0, count: $0.count) } }

    /// Encodes the ring. Each key has its id (4 bytes), its creation time (varint), and its secret and content key,
    /// each prefixed with its length. The evicted members follow, each with its number (varint).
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
        out.append(varint: UInt64(evictions.count))
        for eviction in evictions {
            out.append(replica: eviction.member)
            out.append(varint: eviction.number)
        }
    }

    private static func secret(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) -> [UInt8] {
        let range = try cursor.block(bytes, limit: ClusterKey.secretBytes)
        guard range.isEmpty || range.count == ClusterKey.secretBytes else { throw .badValue(field: "secret") }
        return bytes.extracting(range).withUnsafeBytes { Array($0) }
    }

    /// Decodes the output of `encode`.
    init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        for _ in 0..<(try cursor.count(bytes, limit: Self.maximumKnown)) {
            let id = ClusterKey.ID(try cursor.u32(bytes))
            let createdMs = try cursor.varint(bytes)
            var key = ClusterKey(id: id, secret: try Self.secret(&cursor, bytes), createdMs: createdMs)
            key.content = try Self.secret(&cursor, bytes)
            add(key)
        }
        for _ in 0..<(try cursor.count(bytes, limit: Self.maximumEvictions)) {
            evict(try cursor.replica(bytes), number: try cursor.varint(bytes))
        }
    }
}
