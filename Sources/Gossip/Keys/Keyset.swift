import CRDT

/// A key that encrypts messages and blobs on disk.
package struct DataKey: Equatable, Sendable {
    /// A key that is derived from a cluster key (`ClusterKey.content`) has the id of that key.
    package let id: ClusterKey.ID
    package internal(set) var secret: [UInt8]
    /// In milliseconds since the Unix epoch.
    package internal(set) var createdMs: UInt64
}

/// The secrets that outlive a rotation of the cluster key (docs/internals/keys.md).
///
/// Several nodes may create a keyset independently, for example when a running cluster is given a key. `supersedes` is a
/// total order, so they agree on one. The data keys of the others are kept, in `KeyRing.dataKeys`.
package struct Keyset: Equatable, Sendable {
    /// The size of an authority's secret: 4 bytes for its name, and 32 for its private key.
    static let authorityBytes = 36

    /// How often the authority has been replaced.
    package internal(set) var generation: UInt64
    /// Whether a later cluster key has inherited this keyset. Its data key is then random, and not derived.
    var isInherited = false
    var createdMs: UInt64
    /// The key for new data.
    var dataKey: ClusterKey.ID
    /// The secrets of the certificate authorities. The first one signs. There are others only if the keyset was derived
    /// from several valid keys, each of which could have signed client certificates.
    package internal(set) var authorities: [[UInt8]]
    /// Set by the revocation that began this generation, unless a node of 0.3.0 made it.
    package internal(set) var cutoff: TokenCutoff?

    /// Within a generation, the keyset that clients have known longer wins. An inherited one does so whatever the clocks say.
    func supersedes(_ other: Keyset) -> Bool {
        if generation != other.generation { return generation > other.generation }
        if isInherited != other.isInherited { return isInherited }
        if createdMs != other.createdMs { return createdMs < other.createdMs }
        if dataKey != other.dataKey { return dataKey < other.dataKey }
        return authorities.joined().lexicographicallyPrecedes(other.authorities.joined())
    }
}

extension Cluster.Secrets {
    /// The secrets of the certificate authorities. The first one signs. Without a keyset, each valid key yields an authority,
    /// and the oldest signs, because clients have known it longest.
    ///
    /// A node on trial does not use its stored authority, which an evicted machine may have.
    package var authorities: [[UInt8]] {
        ring.keyset?.authorities ?? ring.live.reversed().map { cipher.authority(of: $0) }
    }
}

extension KeyRing {
    /// Above this number, the oldest data keys are forgotten. Each generation has at most two.
    static let maximumDataKeys = 1_024

    /// All keys that may have encrypted stored data.
    package var decryptionKeys: [DataKey] {
        dataKeys + derivedDataKeys.filter { derived in !dataKeys.contains { $0.id == derived.id } }
    }

    package func dataKey(_ id: ClusterKey.ID) -> DataKey? { dataKeys.first { $0.id == id } ?? self[id]?.dataKey }

    /// Whether a cluster key was dropped. A full ring forgets such keys, but keeps the data key of each one that began a
    /// generation.
    package func hasDropped(_ id: ClusterKey.ID) -> Bool {
        self[id]?.isDropped ?? (keys.count >= Self.maximumKnown && dataKey(id) != nil)
    }

    private var derivedDataKeys: [DataKey] { keys.compactMap(\.dataKey) }

    /// Creates the first keyset. The ring forgets old cluster keys, so the data keys that they yield are kept separately.
    mutating func createKeyset(authorities: [[UInt8]], dataKey: ClusterKey.ID, nowMs: UInt64) {
        keyset = Keyset(generation: 0, createdMs: nowMs, dataKey: dataKey, authorities: authorities)
        keep(derivedDataKeys)
    }

    /// Passes the keyset on to a new cluster key. A derived data key is replaced, so that a retired cluster key cannot decrypt
    /// later backups.
    mutating func passKeyset(to key: ClusterKey, _ cipher: some DatagramCipher) {
        guard keyset?.isInherited == false else { return }
        let random = ClusterKey(random: cipher.random(4 + ClusterKey.secretBytes), createdMs: key.createdMs)
        keyset?.dataKey = random.id
        keyset?.isInherited = true
        keep([DataKey(id: random.id, secret: random.secret, createdMs: random.createdMs)])
    }

    /// Starts the next generation, of which the holders of earlier keys can derive nothing.
    mutating func replaceKeyset(for key: ClusterKey, keeping tokens: Set<String> = [], _ cipher: some DatagramCipher) {
        prepareContents(cipher)
        guard let old = keyset, let dataKey = self[key.id]?.dataKey else { return }
        keyset = Keyset(
            generation: old.generation &+ 1, createdMs: key.createdMs, dataKey: key.id,
            authorities: [cipher.random(Keyset.authorityBytes)], cutoff: TokenCutoff(keeping: tokens, cipher))
        keep([dataKey])
    }

    /// Chooses between the keysets of two rings whose cluster keys this ring already has.
    ///
    /// A keyset ends with the last valid key of its ring. The keys of an earlier generation end too: an evicted member may
    /// have received one from a rotation at another node.
    mutating func mergeKeysets(of rings: [KeyRing]) {
        let valid = rings.filter { $0.live.contains { self[$0.id]?.isDropped == false } }
        keyset = valid.compactMap(\.keyset).min { $0.supersedes($1) }
        for ring in rings { keep(ring.dataKeys) }
        guard let keyset, let winner = valid.first(where: { $0.keyset == keyset }) else { return }
        for ring in valid where (ring.keyset?.generation ?? .max) < keyset.generation {
            for key in ring.live where winner[key.id] == nil { drop(key.id) }
        }
        // A keyset that 0.3.0 has stored lacks its cut-off.
        let copies = valid.compactMap(\.keyset).filter {
            $0.generation == keyset.generation && $0.createdMs == keyset.createdMs
        }
        self.keyset?.cutoff = keyset.cutoff ?? copies.compactMap(\.cutoff).first
    }

    private mutating func keep(_ added: [DataKey]) {
        guard added != dataKeys else { return }
        let byID = Dictionary((dataKeys + added).map { ($0.id, $0) }) { $0.createdMs < $1.createdMs ? $1 : $0 }
        let sorted = byID.values.sorted { ($0.createdMs, $0.id) > ($1.createdMs, $1.id) }
        let current = keyset?.dataKey
        dataKeys = Array(
            (sorted.filter { $0.id == current } + sorted.filter { $0.id != current }).prefix(Self.maximumDataKeys)
        ).sorted { $0.id < $1.id }
    }

    // MARK: - Encoding

    /// The keyset and all keys for stored data, without any cluster key. The server encrypts this for the disk.
    ///
    /// The data keys of dropped cluster keys have their own list, so that a restored node still refuses those keys.
    package var storedKeyset: [UInt8] {
        var out: [UInt8] = []
        encodeKeyset(into: &out)
        Self.encode(keys.filter { !$0.isDropped }.compactMap(\.dataKey), into: &out)
        Self.encode(keys.filter(\.isDropped).compactMap(\.dataKey), into: &out)
        keyset?.cutoff?.encode(into: &out)
        return out
    }

    /// Merges the output of `storedKeyset`. Unless it `isCurrent`, only its data keys are used.
    package mutating func mergeStoredKeyset(_ bytes: RawSpan, isCurrent: Bool) throws(DecodeError) {
        var (cursor, stored) = (ByteCursor(bytes), KeyRing())
        try stored.decodeKeyset(&cursor, bytes)
        let valid = try Self.decodeDataKeys(&cursor, bytes)
        let dropped = try Self.decodeDataKeys(&cursor, bytes)
        try stored.decodeCutoff(&cursor, bytes)
        let missing = (valid + dropped).filter { dataKey($0.id) == nil }
        if isCurrent {
            keyset = [keyset, stored.keyset].compactMap { $0 }.min { $0.supersedes($1) }
            for key in dropped where self[key.id] == nil && keys.count < Self.maximumKnown {
                addDropped(key.id, content: key.secret, createdMs: key.createdMs)
            }
        }
        keep(stored.dataKeys + missing)
    }

    /// Encodes the data keys, the authorities and, if there are any, the other fields of the keyset.
    func encodeKeyset(into out: inout [UInt8]) {
        Self.encode(dataKeys, into: &out)
        out.append(varint: UInt64(keyset?.authorities.count ?? 0))
        guard let keyset, !keyset.authorities.isEmpty else { return }
        out += keyset.authorities.joined()
        out.append(varint: keyset.generation)
        out.append(keyset.isInherited ? 1 : 0)
        out.append(varint: keyset.createdMs)
        out.append(littleEndian: keyset.dataKey.rawValue)
    }

    mutating func decodeKeyset(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        keep(try Self.decodeDataKeys(&cursor, bytes))
        var authorities: [[UInt8]] = []
        for _ in 0..<(try cursor.count(bytes, limit: Self.maximumKnown)) {
            authorities.append(bytes.extracting(try cursor.take(Keyset.authorityBytes)).withUnsafeBytes { Array($0) })
        }
        guard !authorities.isEmpty else { return }
        let decoded = Keyset(
            generation: try cursor.varint(bytes), isInherited: try cursor.u8(bytes) != 0,
            createdMs: try cursor.varint(bytes), dataKey: ClusterKey.ID(try cursor.u32(bytes)), authorities: authorities
        )
        guard dataKeys.contains(where: { $0.id == decoded.dataKey }) else { throw .badValue(field: "data key") }
        keyset = decoded
    }

    mutating func decodeCutoff(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        let cutoff = try TokenCutoff(&cursor, bytes)
        keyset?.cutoff = cutoff
    }

    private static func encode(_ keys: [DataKey], into out: inout [UInt8]) {
        out.append(varint: UInt64(keys.count))
        for key in keys {
            out.append(littleEndian: key.id.rawValue)
            out.append(varint: key.createdMs)
            out += key.secret
        }
    }

    private static func decodeDataKeys(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) -> [DataKey] {
        var keys: [DataKey] = []
        for _ in 0..<(try cursor.count(bytes, limit: maximumDataKeys)) {
            let (id, createdMs) = (ClusterKey.ID(try cursor.u32(bytes)), try cursor.varint(bytes))
            let secret = bytes.extracting(try cursor.take(ClusterKey.secretBytes)).withUnsafeBytes { Array($0) }
            keys.append(DataKey(id: id, secret: secret, createdMs: createdMs))
        }
        return keys
    }
}

extension ClusterKey {
    fileprivate var dataKey: DataKey? { content.isEmpty ? nil : DataKey(id: id, secret: content, createdMs: createdMs) }
}
