import CRDT
import Gossip
import JSON

/// The operations that requests wait for, and their recent outcomes. A handler that has to wait throws, and runs again
/// later. It then finds the outcome here.
struct BlobDemands: Sendable {
    enum Commit: Sendable {
        case running
        case done(Result<BlobInfo, BlobFailure>)
    }

    static let maximumFetches = 4_096

    /// The blob for which `NodeError.blobIsSlow` was last thrown.
    var awaited: BlobDigest?
    var fetching: Set<BlobDigest> = []
    /// `isNowhere` means that all members have responded that they lack the blob.
    var misses = Cache<BlobDigest, (miss: BlobFetches.Miss, isNowhere: Bool)>(maximumCount: 4 * maximumFetches)
    /// By `StagedBlob.number`.
    var commits = Cache<UInt64, Commit>(maximumCount: 65_536)
    var contents = Cache<BlobDigest, (bytes: [UInt8], usedAt: Instant)>(
        maximumCount: 16_384, maximumCost: BlobStore.cacheBytes)
    /// When files were last deleted.
    var collected = Cache<BlobDigest, Instant>(maximumCount: 4_096)
    private(set) var reads: [BlobDigest: Int] = [:]
    private var readBytes = 0

    /// Returns false if the blob is being read already, or if too many bytes are.
    mutating func beginRead(_ info: BlobInfo) -> Bool {
        guard reads[info.digest] == nil, readBytes < BlobStore.cacheBytes / 2 else { return false }
        reads[info.digest] = info.size
        readBytes += info.size
        return true
    }

    @discardableResult mutating func endRead(_ digest: BlobDigest) -> Bool {
        guard let size = reads.removeValue(forKey: digest) else { return false }
        readBytes -= size
        return true
    }
}

extension BlobStore {
    /// How long a blob is kept for a write that has not been applied here yet, such as a forwarded one.
    static let pinMs: UInt64 = 15_000
    /// How much later than this node a peer may collect the same blob.
    private static let collectionSkewMs: UInt64 = 120_000

    mutating func pin(_ digest: BlobDigest, now: Instant) {
        collector.pin(digest, until: now.advanced(milliseconds: Self.pinMs))
        schedule()
    }

    private mutating func wait(for digest: BlobDigest) -> NodeError {
        demands.awaited = digest
        return .blobIsSlow
    }

    /// Returns a blob that this node has, and otherwise fetches it. A failed search counts only if it has begun since
    /// `start`, because the blob may have been uploaded in between.
    mutating func require(_ digest: BlobDigest, since start: Instant) throws(NodeError) -> BlobInfo {
        let entry = table[digest]
        if entry.references == 0, collector.isErased(digest) { throw .noBlob(digest) }
        if entry.file == .intact { return entry.info }
        if let (miss, isNowhere) = demands.misses[digest], miss.startedAt >= start {
            throw Self.error(for: miss, isNowhere: isNowhere, isReferenced: entry.references > 0)
        }
        if listing == .done, entry.file != .removing, demands.fetching.count < BlobDemands.maximumFetches {
            demands.fetching.insert(digest)
            fetches.hurry(digest)
            schedule()
        }
        throw wait(for: digest)
    }

    /// Like `require`, but does not fetch garbage back. Readers could otherwise pass it from node to node forever.
    mutating func require(toRead digest: BlobDigest, since start: Instant) throws(NodeError) -> BlobInfo {
        if table[digest].references == 0, !holds(digest), let collected = demands.collected[digest],
            start < collected.advanced(milliseconds: Self.collectionSkewMs)
        {
            throw .noBlob(digest)
        }
        return try require(digest, since: start)
    }

    private static func error(for miss: BlobFetches.Miss, isNowhere: Bool, isReferenced: Bool) -> NodeError {
        switch miss.failure {
        case .notFound where isNowhere && !isReferenced: .noBlob(miss.digest)
        case .notFound where isNowhere:
            NodeError(
                .blobLost,
                "no member has an intact copy of the blob \(miss.digest); upload it again, or restore a backup")
        case .notFound, .unreachable:
            .unavailable(
                "no reachable node has the blob \(miss.digest), but an unreachable one may; retry later or at another "
                    + "node, or upload it again")
        case .tooLarge, .tooSlow, .keyMissing, .diskFull, .failed: miss.failure.error
        }
    }

    mutating func contents(of digest: BlobDigest, since start: Instant, now: Instant) throws(NodeError) -> [UInt8] {
        if let bytes = demands.contents[digest]?.bytes {
            demands.contents.update(digest) { $0.usedAt = now }
            return bytes
        }
        let info = try require(toRead: digest, since: start)
        if demands.beginRead(info) { submit(.read(digest)) }
        throw wait(for: digest)
    }

    /// Loads the awaited contents without a job, for `NodeCore.look`. Returns whether there were any.
    package mutating func loadAwaited(from files: (BlobDigest) -> [UInt8]?, now: Instant) -> Bool {
        guard let last = demands.awaited.take() else { return false }
        let before = demands.contents.count
        for digest in demands.reads.keys.sorted() + [last] where demands.contents[digest] == nil {
            if let bytes = files(digest) { demands.contents.insert((bytes, now), for: digest, cost: 0) }
        }
        return demands.contents.count > before
    }

    mutating func commit(_ staged: StagedBlob, now: Instant) throws(NodeError) {
        pin(staged.info.digest, now: now)
        switch demands.commits[staged.number] {
        case nil where listing == .done:
            demands.commits[staged.number] = .running
            submit(.commit(staged))
        case nil, .running?: break
        case .done(let result)?:
            demands.commits[staged.number] = nil
            if case .failure(let failure) = result { throw failure.error }
            guard holds(staged.info.digest) else { throw BlobFailure.failed("it was being deleted").error }
            return
        }
        throw wait(for: staged.info.digest)
    }
}
