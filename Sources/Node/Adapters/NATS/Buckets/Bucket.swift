import CRDT
import Context
import Engine
import JSON
import Kit

/// A key-value bucket: the numbered history of one namespace of shared context.
///
/// The namespace holds the current values. The bucket adds the exact bytes, older revisions and delete markers, and its
/// coordinator numbers them. `settle` restores the invariant between the two: the latest revision of a key mirrors the
/// key's last write in the namespace, or is a marker if the key does not exist. This rule imports writes over HTTP,
/// and resolves the writes from both sides of a partition.
struct Bucket: Sendable {
    /// At this limit, the oldest marker or superseded revision is dropped.
    static let maximumRevisions = 50_000
    /// The limit on removed revisions per request.
    static let maximumPurged = (count: 1_000, bytes: 2 << 20)
    static let settings = Stored<BucketConfig>(.bucketHeads, "config", .record)

    let name: Name
    private(set) var config = BucketConfig()
    private(set) var index = BucketIndex()
    private var heads: [Table<SequenceHead>.Entry] = []
    /// The versions of the namespace and of the settings at which all keys were settled; nil if some may not be.
    private var settled: [UInt64?]?
    /// No revision expires before this time.
    private var nextExpiryMs = UInt64.max
    /// Settling all keys takes linear time, so a large bucket waits until this time before it does so again.
    private var nextPassMs: UInt64 = 0

    init(_ name: Name) { self.name = name }

    private var document: String { DocumentKind.bucket.name(name) }
    var lastSequence: Int { heads.map(\.value.last).max() ?? 0 }

    /// Follows the bucket's documents. Returns false if it does not exist.
    mutating func refresh(_ tx: borrowing Transaction) throws(NodeError) -> Bool {
        guard let config = try Self.settings.value(of: name, tx) else { return false }
        (self.config, heads) = (config, try SequenceHead.table.entries(of: name, tx))
        try index.refresh(document, tx)
        return true
    }

    /// Whether a revision has expired, and must be hidden until the coordinator removes it.
    func isExpired(_ revision: Revision, _ tx: borrowing Transaction) -> Bool { revision.expiryMs(config) <= tx.nowMs }

    func content(of revision: Revision, _ tx: borrowing Transaction) -> (headers: [UInt8], payload: [UInt8]) {
        let bytes = tx.documents.value(of: revision.field, in: document) ?? []
        tx.meter.charge(bytes: 4 * bytes.count)
        guard let (_, headers, payload) = try? Revision.decode(bytes.span.bytes) else { return ([], []) }
        return (Array(bytes[headers]), Array(bytes[payload]))
    }

    /// Whether NATS clients can name a key. As in nats-server, it may contain wildcards.
    static func isKey(_ key: Name) -> Bool {
        let bytes = key.bytes
        return AddressPattern(bytes) != nil && bytes.allSatisfy { $0 > 0x20 && $0 != UInt8(ascii: ",") }
    }

    // MARK: - Writing

    /// Stores a client's revision, and returns its sequence number.
    mutating func put(_ write: BucketWrite, _ tx: inout Transaction) throws(NodeError) -> Int {
        let wasSettled = settled == versions(tx)
        try settle(write.key, &tx)
        defer { if wasSettled { settled = versions(tx) } }
        let old = index.revisions(of: write.key)
        if let expected = write.expectedSequence, expected != old.last?.sequence ?? 0 {
            throw NodeError(.preconditionFailed, "wrong last sequence: \(old.last?.sequence ?? 0)")
        }
        try check(write, replacing: old.dropLast(write.isRollup ? 0 : config.history - 1))
        let (headers, rolledUp) = (
            try write.headersWithOperation(), write.isRollup ? try otherRevisions(matching: write.key, tx) : []
        )
        var revision = Revision(key: write.key, kind: write.kind, atMs: tx.nowMs)
        revision.untilMs = write.neverExpires ? Revision.never : write.ttlMs.map { tx.nowMs + $0 }
        let key = Contexts.Key(name, write.key)
        if write.kind == .value {
            let value = Contexts.Write(key, value: Self.contextValue(write.payload))
            revision.mirrored = try tx.with(Contexts.self) { try $0.write(.set, value, &$1).stamp }
        } else {
            try Contexts.remove(key, as: .delete, &tx)
        }
        for old in rolledUp { try remove(old, as: .delete, &tx) }
        return try append(revision, headers, write.payload, isRollup: write.isRollup, &tx)
    }

    /// A rollup of a key with wildcards also removes all other keys that match it.
    private func otherRevisions(matching key: Name, _ tx: borrowing Transaction) throws(NodeError) -> [Revision] {
        guard let pattern = AddressPattern(key.bytes), pattern.address == nil else { return [] }
        let found = index.revisions(matching: [pattern], after: 0, tx.meter).filter { $0.key != key }
        guard found.count <= Self.maximumPurged.count,
            found.reduce(0, { $0 + $1.byteCount }) <= Self.maximumPurged.bytes
        else {
            throw .invalid(
                "\(key.shown) matches too many revisions for one message; purge the stream with this filter instead")
        }
        return found
    }

    private func check(_ write: BucketWrite, replacing old: ArraySlice<Revision>) throws(NodeError) {
        guard config.allowsTTL || write.ttlMs == nil && !write.neverExpires else {
            throw NodeError(.invalidRequest, "per-message TTL is disabled", field: "ttl_ms")
        }
        guard config.allowsRollup || !write.isRollup else {
            throw NodeError(.invalidRequest, "rollup not permitted", field: "rollup")
        }
        let size = write.headers.count + write.payload.count
        guard config.maxValueBytes <= 0 || size <= config.maxValueBytes else {
            throw NodeError(.tooLarge, "message size exceeds maximum allowed")
        }
        // A full bucket still accepts a marker that replaces a revision, or else no key could be deleted to make space.
        let growth = size + write.key.text.utf8.count - old.reduce(0) { $0 + $1.byteCount }
        let isFreeing = write.kind != .value && !old.isEmpty && size <= 256
        guard config.maxBytes <= 0 || index.byteCount + growth <= config.maxBytes || isFreeing else {
            throw NodeError(.limitReached, "maximum bytes exceeded")
        }
    }

    /// Gives a revision the next sequence number and stores it. It replaces the key's revisions beyond the history.
    @discardableResult private mutating func append(
        _ revision: Revision, _ headers: [UInt8], _ payload: [UInt8], isRollup: Bool = false, _ tx: inout Transaction
    ) throws(NodeError) -> Int {
        var (revision, head) = (revision, nextHead(tx))
        let old = index.revisions(of: revision.key)
        let kept = old.suffix(isRollup ? 0 : config.history - 1)
        var removed = Array(old.dropLast(kept.count))
        if removed.isEmpty, index.entries.count >= Self.maximumRevisions {
            let spare = index.entries.lazy.map(\.revision).first {
                $0.kind != .value || index.latest(of: $0.key)?.slot != $0.slot
            }
            removed = spare.map { [$0] } ?? []
        }
        head.last += 1
        revision.sequence = head.last
        revision.slot = (0...).first { slot in !kept.contains { $0.slot == slot } } ?? 0
        revision.byteCount = revision.key.text.utf8.count + headers.count + payload.count
        let value = revision.encoded(headers: headers, payload: payload)
        try store(head, &tx)
        let stamp = try tx.putOrCreate(
            document, removed.map { .unset(field: $0.field) } + [.set(field: revision.field, value: value)])
        for old in removed { index.remove(old) }
        index.insert(revision, stamp)
        index.version = tx.documents.version(of: document)
        nextExpiryMs = min(nextExpiryMs, revision.expiryMs(config))
        return revision.sequence
    }

    private func nextHead(_ tx: borrowing Transaction) -> SequenceHead {
        .continuing(heads.map { ($0.key, $0.value) }, as: Name("\(tx.cluster.myLog)"))
    }

    private mutating func store(_ head: SequenceHead, _ tx: inout Transaction) throws(NodeError) {
        let own = SequenceHead.table[Name("\(tx.cluster.myLog)")]
        let others = heads.map { DocumentMap.Change.expire(field: $0.field.name, written: $0.field.stamp) }
        try tx.put(DocumentKind.bucketHeads.name(name), others + [own.set(head)])
        heads = try SequenceHead.table.entries(of: name, tx)
    }

    /// Removes a revision, and the key's value in shared context if that is the same write.
    mutating func remove(_ revision: Revision, as action: Contexts.Action, _ tx: inout Transaction) throws(NodeError) {
        let key = Contexts.Key(name, revision.key)
        if revision.mirrored == key.stamp(tx), index.latest(of: revision.key)?.slot == revision.slot {
            try Contexts.remove(key, as: action, &tx)
        }
        // Unlike `unset`, this keeps a revision that the other side of a partition has written into the slot.
        guard let written = index.stamp(of: revision) else { return }
        try tx.put(document, [.expire(field: revision.field, written: written)])
        index.remove(revision)
        index.version = tx.documents.version(of: document)
    }

    // MARK: - Settling

    private func versions(_ tx: borrowing Transaction) -> [UInt64?] {
        [
            tx.documents.version(of: DocumentKind.context.name(name)), tx.documents.version(of: document),
            tx.documents.field(Self.settings.name, of: DocumentKind.bucketHeads.name(name))?.stamp.time,
        ]
    }

    /// Settles all keys if that is due. Returns when to call it again, in milliseconds since the Unix epoch.
    mutating func settleAll(_ tx: inout Transaction) throws(NodeError) -> UInt64? {
        let isChanged = settled != versions(tx) || nextHead(tx).forkEnd > 0
        let dueMs = max(isChanged ? 0 : nextExpiryMs, nextPassMs)
        guard dueMs <= tx.nowMs else { return dueMs == .max ? nil : dueMs }
        let keys = index.keys + Contexts.keys(in: name, tx).filter { index.latest(of: $0) == nil && Self.isKey($0) }
        tx.meter.charge(steps: 20 * keys.count)
        (settled, nextPassMs) = (nil, tx.nowMs + UInt64(keys.count / 40))
        let slice = tx.meter.slice()
        for key in keys {
            guard !tx.meter.isOver(slice) else { return max(nextPassMs, tx.nowMs + 1) }
            try tx.atomically { try settle(key, &$0) }
        }
        var head = nextHead(tx)
        if head.forkEnd > 0 {
            (head.forkStart, head.forkEnd) = (0, 0)
            try store(head, &tx)
        }
        settled = versions(tx)
        nextExpiryMs = index.entries.lazy.map { [config] in $0.revision.expiryMs(config) }.min() ?? .max
        // Revisions that are due now are kept while this node doubts its clock.
        return nextExpiryMs == .max ? nil : max(nextExpiryMs, tx.cluster.clockDoubtMs ?? tx.nowMs + 1)
    }

    /// Restores the invariant for one key, then removes its expired and surplus revisions.
    mutating func settle(_ key: Name, _ tx: inout Transaction) throws(NodeError) {
        let (entry, latest) = (Contexts.Key(name, key), index.latest(of: key))
        let stamp = entry.stamp(tx)
        let isForked = latest.map {
            heads.count > 1 || heads.first?.value.forkEnd ?? 0 > 0 ? nextHead(tx).isForked($0.sequence) : false
        }
        if stamp != latest?.mirrored || isForked == true {
            if let same = index.revisions(of: key).last(where: { $0.mirrored == stamp }),
                stamp != nil || latest?.kind != .value
            {
                let (headers, payload) = content(of: same, tx)
                try append(same, headers, payload, &tx)
            } else if let value = try entry.value(tx) {
                try append(Revision(key: key, atMs: tx.nowMs, mirrored: stamp), [], Self.payload(value), &tx)
            } else {
                let headers = MessageHeaders([("KV-Operation", "DEL")]).encoded()
                try append(Revision(key: key, kind: .deleteMarker, atMs: tx.nowMs), headers, [], &tx)
            }
        }
        let revisions = index.revisions(of: key)
        for revision in revisions.dropLast(config.history) { try remove(revision, as: .expire, &tx) }
        guard tx.cluster.clockDoubtMs == nil, let last = revisions.last else { return }
        // When the current value expires, an older revision must not take its place.
        let isOver = isExpired(last, tx)
        for revision in revisions.suffix(config.history) where isOver || isExpired(revision, tx) {
            try remove(revision, as: .expire, &tx)
        }
        guard isOver, last.kind != .purgeMarker, let ttlMs = BucketConfig.milliseconds(config.markerTTL) else { return }
        // Tell watchers about the expiry (NATS ADR-43).
        let headers = MessageHeaders([
            ("Nats-Marker-Reason", "MaxAge"), ("Nats-TTL", "\(ttlMs)ms"), ("Nats-Rollup", "sub"),
        ])
        try append(
            Revision(key: key, kind: .purgeMarker, atMs: tx.nowMs, untilMs: tx.nowMs + ttlMs), headers.encoded(), [],
            &tx)
    }

    // MARK: - Values in shared context

    /// Objects and arrays are mirrored as JSON, other UTF-8 as a string, and the rest as `{"data_base64": …}`.
    private static func contextValue(_ payload: [UInt8]) -> JSONValue {
        if payload.first == UInt8(ascii: "{") || payload.first == UInt8(ascii: "["),
            let value = try? JSONValue(payload),
            value.isNested(atMost: Contexts.maximumDepth)
        {
            return value
        }
        if let text = String(validating: payload, as: UTF8.self), CombiningMarks.areFew(in: text), !payload.contains(0)
        {
            return .string(text)
        }
        return ["data_base64": .string(Base64URL.padded(payload))]
    }

    private static func payload(_ value: JSONValue) -> [UInt8] {
        if case .object(let members) = value, members.count == 1, let text = value["data_base64"]?.string,
            let bytes = try? Base64URL.decode(any: text)
        {
            return bytes
        }
        return Array(value.plain.utf8)
    }
}

extension DocumentKind {
    /// The revisions of a key-value bucket, by the bucket's name.
    static let bucket = DocumentKind(rawValue: "bucket")
    /// The settings and sequence heads of a bucket. They are a document of their own, because they are read whole.
    static let bucketHeads = DocumentKind(rawValue: "bucket-heads")
}
