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

extension [Owner: BlobUsage] {
    fileprivate mutating func add(size: Int, sign: Int, to owner: Owner) {
        self[owner, default: BlobUsage()].add(size: size, sign: sign)
        if self[owner]?.count == 0 { self[owner] = nil }
    }
}

/// The blobs that this node has or refers to, in the order of their digests.
///
/// Each finished task has a blob, so the table is compact: one sorted array for each first byte of a digest. Digests are
/// uniformly distributed, so an insertion moves only a small part of it. All changes go through `update`, which keeps
/// the sums.
///
/// The *keepers* of a blob are the owners of the fields and events that refer to it, including uploads in their grace
/// period. Each keeper is charged the whole size, once. Dividing it would let one keeper raise the charge of another by
/// deleting a reference.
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
        /// One of the keepers, which is the only one of most blobs. Without references, it is the last one; nil if this
        /// node has seen none since its start.
        fileprivate var keeper: Owner?
        /// The number of references of `keeper`, and of all keepers.
        fileprivate var keeperReferences: Int32 = 0
        package fileprivate(set) var references: Int32 = 0
        package var file = File.absent

        fileprivate init(digest: BlobDigest) { self.digest = digest }

        package var hasFile: Bool { file == .intact || file == .damaged }
        package var info: BlobInfo { BlobInfo(digest: digest, size: size, owner: owner) }
        fileprivate var fileSize: Int? { hasFile ? size : nil }
        var isMissing: Bool { references > 0 && (file == .absent || file == .damaged) }
        var isGarbage: Bool { references == 0 && hasFile }
    }

    private var shards = [[Entry]](repeating: [], count: 256)
    package private(set) var count = 0
    /// The referenced blobs without an intact file.
    package private(set) var missingCount = 0
    /// The files with references, and those without.
    package private(set) var live = BlobUsage(), garbage = BlobUsage()
    /// The files that each owner keeps. Their sum exceeds `live` if blobs have several keepers.
    private(set) var charges: [Owner: BlobUsage] = [:]
    /// The files without references, by their last keeper, or else by their uploader.
    private(set) var garbageByOwner: [Owner: BlobUsage] = [:]
    /// The numbers of references of the keepers besides `Entry.keeper`.
    private var otherKeepers: [BlobDigest: [Owner: Int32]] = [:]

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
        let oldSize = entry.fileSize
        change(&entry)
        if entry.fileSize != oldSize {
            for keeper in keepers(of: entry) {
                if let oldSize { charges.add(size: oldSize, sign: -1, to: keeper) }
                if let size = entry.fileSize { charges.add(size: size, sign: 1, to: keeper) }
            }
        }
        guard entry.references > 0 || entry.file != .absent else {
            if exists { shards[shard].remove(at: at) }
            return
        }
        tally(entry, sign: 1)
        (entry.owner, entry.keeper) = (shared(entry.owner), entry.keeper.map { shared($0) })
        if exists { shards[shard][at] = entry } else { shards[shard].insert(entry, at: at) }
    }

    private mutating func tally(_ entry: Entry, sign: Int) {
        count += sign
        if entry.isMissing { missingCount += sign }
        guard entry.hasFile else { return }
        guard entry.references == 0 else { return live.add(size: entry.size, sign: sign) }
        garbage.add(size: entry.size, sign: sign)
        garbageByOwner.add(size: entry.size, sign: sign, to: entry.keeper ?? entry.owner)
    }

    /// Lets all entries of an owner share one copy of its name.
    private func shared(_ owner: Owner) -> Owner { charges.index(forKey: owner).map { charges.keys[$0] } ?? owner }

    // MARK: - Keepers

    /// Adds a reference of an owner, or removes one if `sign` is -1. The time does not depend on the number of keepers.
    mutating func countReference(to digest: BlobDigest, of owner: Owner, sign: Int32) {
        let entry = self[digest]
        let before = referenceCount(of: owner, to: entry)
        precondition(before + sign >= 0, "more references of \(owner.name) to \(digest) were removed than added")
        if before == 0 || before + sign == 0, let size = entry.fileSize {
            charges.add(size: size, sign: Int(sign), to: owner)
        }
        let isInEntry = entry.keeperReferences > 0 ? entry.keeper == owner : before == 0
        if !isInEntry {
            otherKeepers[digest, default: [:]][owner] = before + sign == 0 ? nil : before + sign
            if otherKeepers[digest]?.isEmpty == true { otherKeepers[digest] = nil }
        }
        update(digest) {
            $0.references += sign
            if isInEntry { $0.keeperReferences += sign }
            if isInEntry || $0.references == 0 { $0.keeper = owner }
        }
    }

    private func referenceCount(of owner: Owner, to entry: Entry) -> Int32 {
        if entry.keeperReferences > 0, entry.keeper == owner { return entry.keeperReferences }
        return otherKeepers[entry.digest]?[owner] ?? 0
    }

    func isKeeper(_ owner: Owner, of entry: Entry) -> Bool { referenceCount(of: owner, to: entry) > 0 }

    /// In the order of their names.
    package func keepers(of entry: Entry) -> [Owner] {
        var keepers = otherKeepers[entry.digest].map { Array($0.keys) } ?? []
        if entry.keeperReferences > 0, let keeper = entry.keeper { keepers.append(keeper) }
        return keepers.sorted()
    }

    // MARK: - Listing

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
