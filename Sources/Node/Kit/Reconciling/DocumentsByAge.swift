import CRDT
import JSON

/// What lists have to know of a document.
package protocol DocumentEntry: Sendable {
    associatedtype Status: Hashable, Sendable
    var created: HybridTimestamp { get }
    var status: Status { get }
}

/// Documents of one kind by their age, for lists, and how many there are of each status.
package struct DocumentsByAge<Entry: DocumentEntry>: Sendable {
    private var entries: [Name: Entry] = [:]
    /// By rising stamp. Those before `start` are gone: most documents are removed in the order in which they came.
    private var order: [(created: HybridTimestamp, key: Name)] = []
    private var start = 0
    private var byStatus: [Entry.Status: Int] = [:]

    package init() {}

    package var count: Int { entries.count }
    package subscript(key: Name) -> Entry? { entries[key] }
    package func count(of status: Entry.Status) -> Int { byStatus[status] ?? 0 }

    /// Notes what has become of a document; nil if it is gone. Returns what was known of it.
    package mutating func note(_ key: Name, _ entry: Entry?) -> Entry? {
        let before = entries[key]
        if let before { byStatus[before.status, default: 0] -= 1 }
        if let entry { byStatus[entry.status, default: 0] += 1 }
        if before?.created != entry?.created {
            if let before { remove(at: position(of: before.created)) }
            if let entry { order.insert((entry.created, key), at: position(of: entry.created)) }
        }
        entries[key] = entry
        return before
    }

    /// At most so many that are wanted, the newest first, made before a stamp.
    package func newest(_ most: Int, before: HybridTimestamp?, where isWanted: (Entry) -> Bool) -> [Name] {
        newest(most, before: before) { _, entry in isWanted(entry) }
    }

    /// The same for a condition on the key, too.
    package func newest(_ most: Int, before: HybridTimestamp?, where isWanted: (Name, Entry) -> Bool) -> [Name] {
        var found: [Name] = []
        var at = before.map { position(of: $0) } ?? order.count
        while at > start, found.count < most {
            at -= 1
            if let entry = entries[order[at].key], isWanted(order[at].key, entry) { found.append(order[at].key) }
        }
        return found
    }

    /// The oldest that are wanted, until `isEnough`.
    package func oldest(where isWanted: (Entry) -> Bool, until isEnough: (Entry) -> Bool) -> [Name] {
        var found: [Name] = []
        for (_, key) in order[start...] {
            guard let entry = entries[key], isWanted(entry) else { continue }
            found.append(key)
            if isEnough(entry) { break }
        }
        return found
    }

    private mutating func remove(at position: Int) {
        guard position == start else {
            order.remove(at: position)
            return
        }
        order[start].key = ""
        start += 1
        guard start > 64, start > order.count / 2 else { return }
        order.removeFirst(start)
        start = 0
    }

    /// Where a document made at a stamp stands, or would.
    private func position(of stamp: HybridTimestamp) -> Int {
        var (low, high) = (start, order.count)
        while low < high {
            let middle = (low + high) / 2
            if order[middle].created < stamp { low = middle + 1 } else { high = middle }
        }
        return low
    }
}
