import CRDT
import Engine
import JSON

/// One revision of a key, without its headers and payload.
///
/// It is stored in the field `revision/SLOT/KEY` of its bucket's document. A key reuses its slots, so steady writes leave
/// no tombstones. The value is binary, so that indexing a bucket does not parse payloads:
///
///     0, sequence, time, expiry, kind, mirrored time, mirrored replica, slot, key, headers, payload
///
/// The numbers are varints, the key and the headers are length-prefixed, and 0 means nil.
struct Revision: Sendable {
    enum Kind: UInt8, Sendable { case value, deleteMarker, purgeMarker }

    static let prefix = "revision/"
    /// The `untilMs` of a revision that is exempt from its bucket's `max_age`.
    static let never = UInt64.max

    let key: Name
    var kind = Kind.value
    var sequence = 0, slot = 0
    var atMs: UInt64 = 0
    /// The expiry, if the revision has its own time to live.
    var untilMs: UInt64?
    /// The stamp of the write that put the same value into shared context.
    var mirrored: HybridTimestamp?
    /// The size of the key, the headers and the payload.
    var byteCount = 0

    var field: String { "\(Self.prefix)\(slot)/\(key.text)" }

    func expiryMs(_ config: BucketConfig) -> UInt64 {
        guard untilMs != Self.never else { return .max }
        return min(untilMs ?? .max, BucketConfig.milliseconds(config.maxAge).map { atMs + $0 } ?? .max)
    }

    func encoded(headers: [UInt8], payload: [UInt8]) -> [UInt8] {
        var out: [UInt8] = [0]
        let origin = [mirrored?.time ?? 0, mirrored?.replica.rawValue ?? 0]
        for number in [UInt64(sequence), atMs, untilMs ?? 0, UInt64(kind.rawValue)] + origin + [UInt64(slot)] {
            out.append(varint: number)
        }
        SubjectFrame.append(key.bytes, to: &out)
        SubjectFrame.append(headers, to: &out)
        return out + payload
    }

    static func decode(_ bytes: RawSpan) throws(DecodeError) -> (
        revision: Self, headers: Range<Int>, payload: Range<Int>
    ) {
        var cursor = ByteCursor(bytes)
        _ = try cursor.u8(bytes)
        let (sequence, atMs, untilMs) = (try cursor.varint(bytes), try cursor.varint(bytes), try cursor.varint(bytes))
        guard let kind = Kind(rawValue: try cursor.u8(bytes)), sequence < 1 << 62, atMs < 1 << 62 else {
            throw .badValue(field: "revision")
        }
        let mirrored = HybridTimestamp(time: try cursor.varint(bytes), replica: ReplicaID(try cursor.varint(bytes)))
        let (slot, key) = (try cursor.u8(bytes), try cursor.text(bytes, limit: Name.maximumBytes))
        let headers = try cursor.block(bytes, limit: bytes.byteCount)
        let revision = Self(
            key: Name(key), kind: kind, sequence: Int(sequence), slot: Int(slot), atMs: atMs,
            untilMs: untilMs == 0 ? nil : untilMs, mirrored: mirrored.time == 0 ? nil : mirrored,
            byteCount: key.utf8.count + bytes.byteCount - headers.lowerBound)
        return (revision, headers, headers.upperBound..<bytes.byteCount)
    }
}

/// The revisions of one bucket, by sequence number and by key. It is derived from the bucket's document.
struct BucketIndex: Sendable {
    /// A revision with the stamp of its field. Each revision is written separately, so the stamp identifies it.
    typealias Entry = (revision: Revision, stamp: HybridTimestamp)

    /// Ordered by sequence number. Two revisions share a number if both sides of a partition have assigned it.
    private(set) var entries: [Entry] = []
    private var byKey: [Name: [Entry]] = [:]
    private var stamps: Set<HybridTimestamp> = []
    private(set) var byteCount = 0
    /// The version of the document that this index reflects.
    var version: UInt64?

    var keys: [Name] { byKey.keys.sorted() }
    var keyCount: Int { byKey.count }

    /// The revisions of a key, oldest first.
    func revisions(of key: Name) -> [Revision] { byKey[key]?.map(\.revision) ?? [] }

    func latest(of key: Name) -> Revision? { byKey[key]?.last?.revision }

    func stamp(of revision: Revision) -> HybridTimestamp? {
        byKey[revision.key]?.first { $0.revision.slot == revision.slot }?.stamp
    }

    /// The revisions after a sequence number whose keys match one of the patterns, or all if there is none. Oldest first.
    func revisions(matching patterns: [AddressPattern], after sequence: Int, _ meter: Meter) -> [Revision] {
        if patterns.count == 1, let key = patterns[0].address {
            return revisions(of: Name(bytes: key)).filter { $0.sequence > sequence }
        }
        let later = entries[position { $0.revision.sequence > sequence }...]
        meter.charge(steps: later.count * (1 + patterns.count))
        return later.map(\.revision).filter { revision in
            let key = revision.key.bytes
            return patterns.isEmpty || patterns.contains { $0.matches(key.span.bytes) }
        }
    }

    /// Adds a revision, and replaces the one in its slot.
    mutating func insert(_ revision: Revision, _ stamp: HybridTimestamp) {
        remove(revision)
        let isLater = { (other: Entry) in (other.revision.sequence, other.stamp) > (revision.sequence, stamp) }
        entries.insert((revision, stamp), at: position(where: isLater))
        let at = byKey[revision.key]?.firstIndex(where: isLater) ?? byKey[revision.key]?.count ?? 0
        byKey[revision.key, default: []].insert((revision, stamp), at: at)
        stamps.insert(stamp)
        byteCount += revision.byteCount
    }

    /// Empties the slot of a revision.
    mutating func remove(_ revision: Revision) {
        guard let at = byKey[revision.key]?.firstIndex(where: { $0.revision.slot == revision.slot }),
            let old = byKey[revision.key]?.remove(at: at)
        else { return }
        if byKey[revision.key]?.isEmpty == true { byKey[revision.key] = nil }
        entries.remove(at: position { ($0.revision.sequence, $0.stamp) >= (old.revision.sequence, old.stamp) })
        stamps.remove(old.stamp)
        byteCount -= old.revision.byteCount
    }

    /// Follows the changes that other nodes have made to the document. Only new revisions are decoded.
    mutating func refresh(_ document: String, _ tx: borrowing Transaction) throws(NodeError) {
        guard version != tx.documents.version(of: document) else { return }
        var (new, count, isDamaged) = ([Entry](), 0, false)
        let prefix = Array(Revision.prefix.utf8)
        tx.documents.readFields(of: Array(document.utf8).span.bytes, inOrder: false) { name, value, stamp in
            guard name.withUnsafeBytes({ $0.starts(with: prefix) }) else { return }
            count += 1
            guard !stamps.contains(stamp) else { return }
            if let revision = try? Revision.decode(value).revision {
                new.append((revision, stamp))
            } else {
                isDamaged = true
            }
        }
        guard !isDamaged else { throw .unreadable(document, "a revision is malformed") }
        tx.meter.charge(steps: count + 10 * new.count)
        // Replacing a revision moves all later ones, so after many changes it is faster to build the index again.
        if new.count <= 64 {
            for (revision, stamp) in new { insert(revision, stamp) }
            new = []
        }
        if !new.isEmpty || entries.count > count {
            var present: Set<HybridTimestamp> = []
            tx.documents.readFields(of: Array(document.utf8).span.bytes, inOrder: false) { _, _, stamp in
                present.insert(stamp)
            }
            let all = entries.filter { present.contains($0.stamp) } + new
            tx.meter.charge(steps: 10 * all.count)
            self = BucketIndex()
            for (revision, stamp) in all.sorted(by: {
                ($0.revision.sequence, $0.stamp) < ($1.revision.sequence, $1.stamp)
            }) {
                insert(revision, stamp)
            }
        }
        version = tx.documents.version(of: document)
    }

    /// Binary search for the first entry that meets a condition, which must hold for all later entries.
    private func position(where condition: (Entry) -> Bool) -> Int {
        var (low, high) = (0, entries.count)
        while low < high {
            let middle = (low + high) / 2
            if condition(entries[middle]) { high = middle } else { low = middle + 1 }
        }
        return low
    }
}
