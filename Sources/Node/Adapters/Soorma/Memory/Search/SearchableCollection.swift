import CRDT
import Engine
import JSON
import Search
import Soorma

/// A search index over the documents of one kind, divided into partitions that are searched separately. It is derived
/// only from documents, so nodes that have indexed the same documents return the same results.
struct SearchableCollection: Sendable {
    /// The fixed cost of reading a document, expressed in bytes of text.
    private static let documentCost = 512

    /// The searchable parts of one document.
    struct Entry: Sendable {
        let partition: Name
        /// Nil if it is for all users.
        let user: Name?
        let isPublic: Bool
        let created: HybridTimestamp
        let parts: [String]
        let vector: [Float]?
    }

    /// The visibility of an entry. It is kept compact because a search checks thousands of entries.
    private struct Audience {
        /// An index into `users`; nil if the entry is for all users.
        var user: Int32?
        let isPublic: Bool
    }

    private struct Partition: Sendable {
        var index = SearchIndex()
        /// Indexed by entry number, as is `audiences`.
        var entries: [(key: Name, created: HybridTimestamp)?] = []
        var audiences: [Audience] = []
        /// Interned user names. It may include users that no longer have entries.
        private var users = ByteMap<()>()
        var free: [UInt32] = []

        mutating func set(_ number: UInt32, _ key: Name, _ entry: Entry) {
            entries[Int(number)] = (key, entry.created)
            let user = entry.user.map { user in
                let name = user.bytes
                return Int32(users.index(of: name.span.bytes, default: ()))
            }
            audiences[Int(number)] = Audience(user: user, isPublic: entry.isPublic)
            if users.count > 2 * entries.count + 64 { forgetUsers() }
            index.set(number, entry.parts, vector: entry.vector)
        }

        private mutating func forgetUsers() {
            var kept = ByteMap<()>()
            for at in audiences.indices where entries[at] != nil {
                audiences[at].user = audiences[at].user.map { user in
                    let name = users.keys[Int(user)]
                    return Int32(kept.index(of: name.span.bytes, default: ()))
                }
            }
            users = kept
        }

        /// Returns a predicate that selects the entries visible to a user.
        func audience(of user: Name, includePublic: Bool) -> (UInt32) -> Bool {
            let name = user.bytes
            let user = users.index(of: name.span.bytes).map(Int32.init)
            return { [audiences] number in
                let audience = audiences[Int(number)]
                return audience.user == nil || audience.user == user || includePublic && audience.isPublic
            }
        }

        mutating func add(_ key: Name, _ entry: Entry) -> UInt32 {
            let number = free.popLast() ?? UInt32(entries.count)
            if number == entries.count {
                entries.append(nil)
                audiences.append(Audience(user: nil, isPublic: false))
            }
            set(number, key, entry)
            return number
        }

        mutating func remove(_ number: UInt32) {
            entries[Int(number)] = nil
            index.remove(number)
            free.append(number)
        }
    }

    private let kind: DocumentKind
    /// Extracts the searchable parts of a tenant's document.
    typealias Reader = @Sendable (_ tenant: Name, MemoryDocument) throws -> Entry?
    private let read: Reader
    private var stale = StaleDocuments()
    /// A stack of the keys that still have to be indexed.
    private var waiting: [Name] = []
    private var partitions: [Name: Partition] = [:]
    /// The partition of each document, its number there, and the owner that is charged for its vector.
    private var positions = [Name: (partition: Name, number: UInt32, owner: Owner)]()
    /// The approximate memory use of the indexes. `vectorBytes` is the share that vectors take.
    private(set) var indexBytes = 0
    private(set) var vectorBytes = SharedPool()

    init(_ kind: DocumentKind, _ read: @escaping Reader) { (self.kind, self.read) = (kind, read) }

    /// The number of documents that are indexed or queued for indexing.
    var count: Int { positions.count + waiting.count }
    /// The number of documents that are known to need indexing.
    var behind: Int { waiting.count + stale.keys.count }
    /// Whether the backlog should be indexed in the background instead of by the next search.
    var isRefreshDue: Bool { !waiting.isEmpty || stale.areMany }

    // MARK: - Following documents

    mutating func follow(_ change: Change) { stale.follow(change, of: kind) }

    /// Indexes changed documents until a budget of about `bytes` is spent. Each vector component counts as one byte.
    mutating func refresh(_ tx: borrowing Transaction, bytes: Int) {
        if !stale.isEmpty {
            let (keys, isEverything) = stale.take()
            if isEverything {
                (partitions, positions, indexBytes, vectorBytes) = ([:], [:], 0, SharedPool())
                waiting = tx.documents.names(prefix: kind.prefix).reversed().map { Name(bytes: $0) }
            } else {
                waiting += keys.reversed()
            }
        }
        var left = bytes
        while left > 0, let key = waiting.popLast() {
            var entry: Entry?
            do {
                entry = try MemoryDocument(kind.name(key), tx.documents).flatMap { try read(Tenancy.parts(key)[0], $0) }
            } catch {
                tx.report(NodeError(error), while: "indexing \(kind.name(key).shown)")
            }
            left -= Self.documentCost + (entry?.parts.reduce(0) { $0 + $1.utf8.count } ?? 0)
            left -= entry?.vector?.count ?? 0
            replace(key, entry, of: Owner(tx.documents.owner(of: kind.name(key))))
        }
    }

    private mutating func replace(_ key: Name, _ entry: Entry?, of owner: Owner) {
        if let (partition, number, charged) = positions[key] {
            if let entry, entry.partition == partition, charged == owner {
                return change(partition, for: charged) { $0.set(number, key, entry) }
            }
            change(partition, for: charged) { $0.remove(number) }
            positions[key] = nil
        }
        guard let entry else { return }
        var number: UInt32 = 0
        change(entry.partition, for: owner) { number = $0.add(key, entry) }
        positions[key] = (entry.partition, number, owner)
    }

    private mutating func change(_ key: Name, for owner: Owner, _ body: (inout Partition) -> Void) {
        // Remove the value from the dictionary to avoid copy-on-write.
        var partition = partitions.removeValue(forKey: key) ?? Partition()
        indexBytes -= partition.index.byteCount
        let before = partition.index.vectors.byteCount
        body(&partition)
        vectorBytes.add(partition.index.vectors.byteCount - before, to: owner)
        guard partition.entries.count > partition.free.count else { return }
        indexBytes += partition.index.byteCount
        partitions[key] = partition
    }

    // MARK: - Finding

    /// Returns up to `most` best matches in a partition. Ties are ordered by key.
    mutating func search(
        _ partition: Name, _ query: SearchIndex.Query, most: Int, for user: Name, includePublic: Bool = false
    ) -> [(key: Name, score: Double)] {
        guard let entries = partitions[partition]?.entries,
            let isWanted = partitions[partition]?.audience(of: user, includePublic: includePublic)
        else { return [] }
        func key(_ number: UInt32) -> Name { entries[Int(number)]?.key ?? "" }
        let hits = partitions[partition]?.index.search(
            query, most: most, where: isWanted, isBefore: { key($0) < key($1) })
        return (hits ?? []).map { (key($0.number), $0.score) }
    }

    /// Returns up to `most` of the user's visible documents in a partition, newest first.
    func newest(_ partition: Name, most: Int, for user: Name) -> [Name] {
        guard let partition = partitions[partition] else { return [] }
        let isWanted = partition.audience(of: user, includePublic: false)
        var best: [(key: Name, created: HybridTimestamp)] = []
        for (number, entry) in partition.entries.enumerated() {
            guard let found = entry, isWanted(UInt32(number)) else { continue }
            if best.count == most, let last = best.last, last.created > found.created { continue }
            let at = best.firstIndex { $0.created < found.created } ?? best.count
            best.insert(found, at: at)
            if best.count > most { best.removeLast() }
        }
        return best.map(\.key)
    }
}
