import CRDT
import Engine
import JSON
import Search
import Soorma

/// Conversations between agents and users. A recently used conversation is "open": the order of its interactions is
/// cached, and so is a text index once it has been searched.
///
/// The document `episodes/<tenant>/<user>/<agent>` has these fields for each interaction:
///
/// | field | value |
/// |---|---|
/// | `i/<stamp>` | JSON `{role, content, metadata}`; sorting the names sorts the interactions by time |
/// | `v/<stamp>` | if the client supplied a vector: see `Embedding` |
struct Conversations: Sendable {
    static let prefix: StaticString = "i/"
    static let vectorPrefix = "v/"
    private typealias Stored = (stamp: HybridTimestamp, bytes: Int)

    /// The limits of one conversation. When either is exceeded, the oldest interactions are dropped.
    var maximumInteractions = 10_000
    var maximumBytes = 16 << 20
    /// The limit on interactions dropped by one write. A conversation can be far over its limits if both sides of a
    /// partition have filled it.
    private static let mostDropped = 64
    /// The cache limits: interactions in open conversations, and index bytes. When either is exceeded, the least
    /// recently used conversations are closed.
    var maximumOpen = 500_000
    var maximumIndexBytes = 256 << 20

    /// The cached state of an open conversation.
    private struct Conversation: Sendable {
        /// Sorted by stamp. `number` identifies the interaction in `index`.
        var entries: [(stamp: HybridTimestamp, bytes: Int, number: UInt32, isIndexed: Bool)] = []
        var bytes = 0
        /// Filled when the conversation is searched.
        var index = SearchIndex()
        /// Indexed by `number`.
        var stamps: [HybridTimestamp] = []
        var free: [UInt32] = []
        var usedAt = 0
        /// The document may have changed since it was read.
        var isStale = true
        /// The number of local writes that are already applied here, but whose change notification is still pending.
        var ownWrites = 0

        private func position(of stamp: HybridTimestamp) -> Int { entries.partitionPoint { $0.stamp >= stamp } }

        func has(_ stamp: HybridTimestamp) -> Bool {
            let position = position(of: stamp)
            return position < entries.count && entries[position].stamp == stamp
        }

        mutating func add(_ stamp: HybridTimestamp, _ byteCount: Int) {
            let number = free.popLast() ?? UInt32(stamps.count)
            if number == stamps.count { stamps.append(stamp) } else { stamps[Int(number)] = stamp }
            entries.insert((stamp, byteCount, number, false), at: position(of: stamp))
            bytes += byteCount
        }

        mutating func remove(_ stamp: HybridTimestamp) {
            let old = entries.remove(at: position(of: stamp))
            bytes -= old.bytes
            index.remove(old.number)
            free.append(old.number)
        }
    }

    private var open: [Name: Conversation] = [:]
    private var uses = 0
    private var openInteractions = 0
    /// The approximate memory use of the indexes.
    private(set) var indexBytes = 0

    private(set) var count = 0
    var openCount: Int { open.count }

    // MARK: - Following documents

    mutating func follow(_ change: Change, _ tx: borrowing Transaction) {
        switch change {
        case .document(.episodes, let key) where !tx.documents.exists(DocumentKind.episodes.name(key)):
            self.change(key) { $0 = Conversation() }
        case .document(.episodes, let key):
            if open[key]?.ownWrites ?? 0 > 0 { open[key]?.ownWrites -= 1 } else { open[key]?.isStale = true }
        case .everything: (open, openInteractions, indexBytes) = ([:], 0, 0)
        case .document, .event: return
        }
        count = tx.documents.usage(ofKind: DocumentKind.episodes.rawValue).count
    }

    // MARK: - Writing

    /// The oldest interactions that must be dropped to fit a new one of this size.
    mutating func surplus(_ key: Name, adding bytes: Int, _ tx: borrowing Transaction) -> [HybridTimestamp] {
        refresh(key, tx)
        guard let conversation = open[key] else { return [] }
        var (count, total) = (conversation.entries.count + 1, conversation.bytes + bytes)
        var dropped: [HybridTimestamp] = []
        for entry in conversation.entries.prefix(Self.mostDropped) {
            guard count > maximumInteractions || total > maximumBytes else { break }
            dropped.append(entry.stamp)
            (count, total) = (count - 1, total - entry.bytes)
        }
        return dropped
    }

    /// Applies a local write to the cache, so that the conversation need not be read again.
    mutating func note(_ key: Name, added stamp: HybridTimestamp, bytes: Int, dropped: [HybridTimestamp]) {
        guard open[key] != nil else { return }
        change(key) { conversation in
            for stamp in dropped { conversation.remove(stamp) }
            conversation.add(stamp, bytes)
            conversation.ownWrites += 1
        }
    }

    private mutating func change(_ key: Name, _ body: (inout Conversation) -> Void) {
        // Remove the value from the dictionary to avoid copy-on-write.
        var conversation = open.removeValue(forKey: key) ?? Conversation()
        openInteractions -= conversation.entries.count
        indexBytes -= conversation.index.byteCount
        body(&conversation)
        guard !conversation.entries.isEmpty else { return }
        openInteractions += conversation.entries.count
        indexBytes += conversation.index.byteCount
        open[key] = conversation
    }

    // MARK: - Reading

    /// The stamps of the latest interactions, newest first.
    mutating func newest(_ key: Name, most: Int, _ tx: borrowing Transaction) -> [HybridTimestamp] {
        refresh(key, tx)
        return open[key]?.entries.suffix(most).reversed().map(\.stamp) ?? []
    }

    /// Indexes a conversation until the meter is exhausted. Returns how many interactions remain for the next call.
    mutating func index(_ key: Name, _ tx: borrowing Transaction) -> Int {
        refresh(key, tx)
        let (name, documents, meter) = (DocumentKind.episodes.name(key), tx.documents, tx.meter)
        var (remaining, unreadable) = (0, [HybridTimestamp]())
        change(key) { conversation in
            for (at, entry) in conversation.entries.enumerated() where !entry.isIndexed {
                guard !meter.isExhausted else {
                    remaining += 1
                    continue
                }
                let value = documents.value(of: "\(Self.prefix)\(entry.stamp)", in: name) ?? []
                let stored = meter.parse(value.span.bytes)?["content"]?.string
                if stored == nil { unreadable.append(entry.stamp) }
                let content = stored ?? ""
                meter.charge(steps: content.utf8.count / TextIndex.bytesPerStep)
                conversation.index.set(entry.number, [content])
                conversation.entries[at].isIndexed = true
            }
        }
        for stamp in unreadable {
            tx.report(.unreadable("interaction \(stamp)", "it has no content"), while: "indexing \(name.shown)")
        }
        closeOthers(than: key)
        return remaining
    }

    /// Returns up to `most` best matches in an indexed conversation. Ties go to the newer interaction.
    mutating func search(_ key: Name, _ query: String, most: Int) -> [(stamp: HybridTimestamp, score: Double)] {
        let stamps = open[key]?.stamps ?? []
        let hits = open[key]?.index.search(
            SearchIndex.Query(words: query), most: most, where: { _ in true },
            isBefore: { stamps[Int($0)] > stamps[Int($1)] })
        return (hits ?? []).map { (stamps[Int($0.number)], $0.score) }
    }

    /// Opens a conversation, or updates its cached entries if they are stale.
    private mutating func refresh(_ key: Name, _ tx: borrowing Transaction) {
        uses += 1
        let (name, use) = (DocumentKind.episodes.name(key), uses)
        change(key) { conversation in
            conversation.usedAt = use
            guard conversation.isStale else { return }
            let found = Self.interactions(name, tx)
            let stamps = Set(found.map(\.stamp))
            for entry in conversation.entries where !stamps.contains(entry.stamp) { conversation.remove(entry.stamp) }
            for (stamp, bytes) in found where !conversation.has(stamp) { conversation.add(stamp, bytes) }
            conversation.isStale = false
        }
        closeOthers(than: key)
    }

    /// The stamps and sizes of a document's interactions, sorted by stamp.
    private static func interactions(_ name: String, _ tx: borrowing Transaction) -> [Stored] {
        var found: [Stored] = []
        let name = Array(name.utf8)
        tx.documents.readFields(of: name.span.bytes, inOrder: false) { field, value, _ in
            guard field.starts(with: prefix) else { return }
            let text = String(decoding: field.array.dropFirst(prefix.utf8CodeUnitCount), as: UTF8.self)
            if let stamp = HybridTimestamp(text: text) { found.append((stamp, value.byteCount)) }
        }
        return found.sorted { $0.stamp < $1.stamp }
    }

    /// If a cache limit is exceeded, closes the least recently used conversations other than `key` until usage is down
    /// to half of both limits.
    private mutating func closeOthers(than key: Name) {
        guard openInteractions > maximumOpen || indexBytes > maximumIndexBytes else { return }
        let others = open.filter { $0.key != key }.map { (key: $0.key, usedAt: $0.value.usedAt) }
        for other in others.sorted(by: { $0.usedAt < $1.usedAt }) {
            guard openInteractions > maximumOpen / 2 || indexBytes > maximumIndexBytes / 2 else { return }
            change(other.key) { $0 = Conversation() }
        }
    }
}
