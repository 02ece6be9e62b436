import CRDT
import JSON

/// The summary of a document that list requests need.
@usableFromInline package protocol DocumentEntry: Sendable {
    associatedtype Status: Hashable, Sendable
    var created: HybridTimestamp { get }
    var status: Status { get }
}

/// An index of one kind of document by age, for list requests, with a count for each status.
@usableFromInline package struct DocumentsByAge<Entry: DocumentEntry>: Sendable {
    @usableFromInline var entries = ShardedDictionary<Entry>()
    /// The documents by creation stamp. Each has its entry, so that a filtered list needs no lookup for the documents
    /// that it skips. A removal leaves nil, because moving the later documents would take time in proportion to them.
    @usableFromInline var order: [(created: HybridTimestamp, key: Name, entry: Entry?)] = []
    @usableFromInline var byStatus: [Entry.Status: Int] = [:]

    package init() {}

    package var count: Int { entries.count }
    @inlinable package subscript(key: Name) -> Entry? { entries[key] }
    package func count(of status: Entry.Status) -> Int { byStatus[status] ?? 0 }

    /// Updates a document's entry, or removes it for nil. Returns the previous entry.
    @inlinable package mutating func note(_ key: Name, _ entry: Entry?) -> Entry? {
        let before = entries[key]
        if let before { byStatus[before.status, default: 0] -= 1 }
        if let entry { byStatus[entry.status, default: 0] += 1 }
        if let before, let at = order[position(of: before.created)...].firstIndex(where: { $0.key == key }) {
            order[at].entry = before.created == entry?.created ? entry : nil
        }
        if let entry, before?.created != entry.created {
            let at = position(of: entry.created)
            if at < order.count, order[at].created == entry.created, order[at].key == key {
                order[at].entry = entry
            } else {
                order.insert((entry.created, key, entry), at: at)
            }
        }
        entries[key] = entry
        if order.count > 2 * entries.count + 64 { order.removeAll { $0.entry == nil } }
        return before
    }

    /// Up to `most` matching documents created before a stamp, newest first.
    package func newest(_ most: Int, before: HybridTimestamp?, where isWanted: (Entry) -> Bool) -> [Name] {
        newest(most, before: before) { _, entry in isWanted(entry) }
    }

    /// Like the other overload, but the condition also receives the key.
    package func newest(_ most: Int, before: HybridTimestamp?, where isWanted: (Name, Entry) -> Bool) -> [Name] {
        var found: [Name] = []
        var at = before.map { position(of: $0) } ?? order.count
        while at > 0, found.count < most {
            at -= 1
            if case (_, let key, let entry?) = order[at], isWanted(key, entry) { found.append(key) }
        }
        return found
    }

    /// Like the other overloads, but reads only the documents with these keys.
    package func newest(
        _ most: Int, among keys: [Name], before: HybridTimestamp?, where isWanted: (Name, Entry) -> Bool
    ) -> [Name] {
        let found = keys.compactMap { key -> (created: HybridTimestamp, key: Name)? in
            guard let entry = entries[key], before.map({ entry.created < $0 }) ?? true, isWanted(key, entry) else {
                return nil
            }
            return (entry.created, key)
        }
        return found.sorted { $0.created > $1.created }.prefix(most).map(\.key)
    }

    /// The index or insertion point of a document created at `stamp`.
    @inlinable func position(of stamp: HybridTimestamp) -> Int {
        order.partitionPoint { $0.created >= stamp }
    }
}
