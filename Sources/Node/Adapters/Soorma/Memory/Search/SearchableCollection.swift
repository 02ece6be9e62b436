import CRDT
import Engine
import JSON
import Search
import Soorma

/// Documents of one kind that are searched, in partitions that are searched apart. Made from documents alone, so nodes
/// that have read the same documents find the same.
struct SearchableCollection: Sendable {
    /// What reading a document costs beyond its text, in bytes of text.
    private static let documentCost = 512

    /// What is searched of one document.
    struct Entry: Sendable {
        let partition: Name
        /// Nil if it is for all users.
        let user: Name?
        let isPublic: Bool
        let created: HybridTimestamp
        let parts: [String]
        let vector: [Float]?
    }

    /// Whom an entry is for: a search looks at thousands of them.
    private struct Audience {
        /// By `users`; nil if it is for all users.
        var user: Int32?
        let isPublic: Bool
    }

    private struct Partition: Sendable {
        var index = SearchIndex()
        /// By number.
        var entries: [(key: Name, created: HybridTimestamp)?] = []
        var audiences: [Audience] = []
        /// The users who have entries, and some who had.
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

        /// Tells which entries a user may find.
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
    /// Reads the searched parts of a document, which belongs to a tenant.
    typealias Reader = @Sendable (_ tenant: Name, MemoryDocument) throws -> Entry?
    private let read: Reader
    private var stale = StaleDocuments()
    /// Keys of documents that are still to be read, the next one last.
    private var waiting: [Name] = []
    private var partitions: [Name: Partition] = [:]
    /// The partition of each document, and its number there.
    private var positions = [Name: (partition: Name, number: UInt32)]()
    /// About the memory that the indexes take, and that of the vectors among it, in bytes.
    private(set) var indexBytes = 0
    private(set) var vectorBytes = 0

    init(_ kind: DocumentKind, _ read: @escaping Reader) { (self.kind, self.read) = (kind, read) }

    /// How many documents there are, indexed or known to be waiting.
    var count: Int { positions.count + waiting.count }
    /// How many documents are still to be indexed, as far as that is known.
    var behind: Int { waiting.count + stale.keys.count }
    /// So many documents wait that indexing them should not wait for the next search.
    var isRefreshDue: Bool { !waiting.isEmpty || stale.areMany }

    // MARK: - Following documents

    mutating func follow(_ change: Change) { stale.follow(change, of: kind) }

    /// Indexes documents that have changed, until about so many bytes of text or numbers of vectors have been read.
    mutating func refresh(_ tx: borrowing Transaction, bytes: Int) {
        if !stale.isEmpty {
            let (keys, isEverything) = stale.take()
            if isEverything {
                (partitions, positions, indexBytes, vectorBytes) = ([:], [:], 0, 0)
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
            replace(key, entry)
        }
    }

    private mutating func replace(_ key: Name, _ entry: Entry?) {
        if let (partition, number) = positions[key] {
            if let entry, entry.partition == partition { return change(partition) { $0.set(number, key, entry) } }
            change(partition) { $0.remove(number) }
            positions[key] = nil
        }
        guard let entry else { return }
        var number: UInt32 = 0
        change(entry.partition) { number = $0.add(key, entry) }
        positions[key] = (entry.partition, number)
    }

    private mutating func change(_ key: Name, _ body: (inout Partition) -> Void) {
        // Taken out of the dictionary, so that nothing is copied.
        var partition = partitions.removeValue(forKey: key) ?? Partition()
        indexBytes -= partition.index.byteCount
        vectorBytes -= partition.index.vectors.byteCount
        body(&partition)
        guard partition.entries.count > partition.free.count else { return }
        indexBytes += partition.index.byteCount
        vectorBytes += partition.index.vectors.byteCount
        partitions[key] = partition
    }

    // MARK: - Finding

    /// The best documents of a partition for a query, at most so many; of equal ones that whose key comes first.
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

    /// The newest documents of a partition, at most so many.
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
