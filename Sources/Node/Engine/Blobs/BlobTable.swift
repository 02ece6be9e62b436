import CRDT

/// A number of blobs and their charged size (`BlobInfo.chargedBytes`).
package struct BlobUsage: Equatable, Sendable {
    package var count = 0
    package var bytes = 0

    package init() {}

    fileprivate mutating func add(size: Int, sign: Int) {
        count += sign
        bytes += sign * BlobInfo.chargedBytes(forSize: size)
    }
}

/// The blobs that this node has or refers to, in the order of their digests.
///
/// Each finished task has a blob, so the table is compact: one sorted array for each first byte of a digest. Digests are
/// uniformly distributed, so an insertion moves only a small part of it. All changes go through `update`, which keeps
/// the sums.
package struct BlobTable: Sendable {
    /// The state of this node's file.
    ///
    ///     absent ──► intact ◄──► damaged
    ///        ▲          └─────┬─────┘
    ///        └──────────── removing
    package enum File: Sendable { case absent, intact, damaged, removing }

    package struct Entry: Sendable {
        package let digest: BlobDigest
        /// The size and the uploader are known only if there is a file.
        package var size = 0
        package var owner = Owner.operator
        /// The latest stamp of a write that has referred to the blob.
        package var lastReference = HybridTimestamp.never
        package var references: Int32 = 0
        package var file = File.absent

        package var hasFile: Bool { file == .intact || file == .damaged }
        package var info: BlobInfo { BlobInfo(digest: digest, size: size, owner: owner) }
        var isMissing: Bool { references > 0 && (file == .absent || file == .damaged) }
        var isGarbage: Bool { references == 0 && hasFile }
    }

    private var shards = [[Entry]](repeating: [], count: 256)
    package private(set) var count = 0
    /// The referenced blobs without an intact file.
    package private(set) var missingCount = 0
    /// The files with references, and those without.
    package private(set) var live = BlobUsage(), garbage = BlobUsage()
    /// The files with references, by uploader.
    package private(set) var liveByOwner: [Owner: BlobUsage] = [:]
    /// The files without references, by uploader.
    private(set) var garbageByOwner: [Owner: BlobUsage] = [:]

    /// An unknown blob has no references and no file.
    package subscript(digest: BlobDigest) -> Entry {
        let (shard, at, exists) = locate(digest)
        return exists ? shards[shard][at] : Entry(digest: digest)
    }

    private func locate(_ digest: BlobDigest) -> (shard: Int, at: Int, exists: Bool) {
        let shard = Int(digest.firstByte)
        let at = shards[shard].partitionPoint { $0.digest >= digest }
        return (shard, at, at < shards[shard].count && shards[shard][at].digest == digest)
    }

    mutating func update(_ digest: BlobDigest, _ change: (inout Entry) -> Void) {
        let (shard, at, exists) = locate(digest)
        var entry = exists ? shards[shard][at] : Entry(digest: digest)
        if exists { tally(entry, sign: -1) }
        change(&entry)
        precondition(entry.references >= 0, "more references to \(digest) were removed than added")
        guard entry.references > 0 || entry.file != .absent else {
            if exists { shards[shard].remove(at: at) }
            return
        }
        tally(entry, sign: 1)
        // All entries of an owner share one copy of its name.
        if let known = liveByOwner.index(forKey: entry.owner) { entry.owner = liveByOwner.keys[known] }
        if exists { shards[shard][at] = entry } else { shards[shard].insert(entry, at: at) }
    }

    private mutating func tally(_ entry: Entry, sign: Int) {
        count += sign
        if entry.isMissing { missingCount += sign }
        guard entry.hasFile else { return }
        func add(to total: inout BlobUsage, _ byOwner: inout [Owner: BlobUsage]) {
            total.add(size: entry.size, sign: sign)
            byOwner[entry.owner, default: BlobUsage()].add(size: entry.size, sign: sign)
            if byOwner[entry.owner]?.count == 0 { byOwner[entry.owner] = nil }
        }
        if entry.references > 0 { add(to: &live, &liveByOwner) } else { add(to: &garbage, &garbageByOwner) }
    }

    /// The first `limit` entries after a digest, or from the start.
    package func page(after cursor: BlobDigest?, limit: Int) -> [Entry] {
        var page: [Entry] = []
        for shard in shards[Int(cursor?.firstByte ?? 0)...] where page.count < limit {
            let start = cursor.map { cursor in shard.partitionPoint { $0.digest > cursor } } ?? 0
            page += shard[start...].prefix(limit - page.count)
        }
        return page
    }

    /// The blobs that have to be fetched or collected.
    var unreconciled: [BlobDigest] { shards.joined().filter { $0.isMissing || $0.isGarbage }.map(\.digest) }
}
