import CRDT
import Gossip
import JSON

/// The callers whose recent writes at this node have referred to blobs. A stored reference may belong to another
/// owner than its writer, and a write may be applied later or by another node, so it is attributed by its time.
struct RecentBlobWrites: Sendable {
    fileprivate struct Key: Hashable, Sendable { let digest: BlobDigest, owner: Name }

    /// When the last such write was admitted, on the hybrid logical clock.
    private var admittedAtMs = Cache<Key, UInt64>(maximumCount: 4_096)
    /// The hybrid time at which the last result with such a reference was refused.
    fileprivate var refusedAt = Cache<Key, UInt64>(maximumCount: 4_096)

    mutating func note(_ owner: Owner, of digest: BlobDigest, atMs: UInt64) {
        admittedAtMs[Key(digest: digest, owner: owner.name)] = atMs
    }

    func includes(_ owner: Name, of blob: BlobTable.Entry, since stamp: HybridTimestamp) -> Bool {
        guard let atMs = admittedAtMs[Key(digest: blob.digest, owner: owner)] else { return false }
        return stamp.milliseconds <= atMs && blob.lastReference.milliseconds <= atMs + BlobStore.pinMs
    }

    func hasRefusedResult(of owner: Name, with digest: BlobDigest, since stamp: HybridTimestamp) -> Bool {
        refusedAt[Key(digest: digest, owner: owner)].map { stamp.time <= $0 } ?? false
    }
}

extension BlobStore {
    /// Takes note of the error of a request that completes work. If the work's owner has caused it, by deleting or
    /// cancelling the work or by filling its share, the caller's uploads must not stay in the caller's share.
    package mutating func noteRefusal(_ error: NodeError, ofResult body: RawSpan, _ kernel: borrowing Kernel) {
        guard [404, 409, 507].contains(error.status) else { return }
        let owner = kernel.currentRequest.caller.owner
        for digest in BlobDigest.references(in: body) where table.isKeeper(owner, of: table[digest]) {
            recentWrites.refusedAt[.init(digest: digest, owner: owner.name)] = kernel.cluster.hybrid.last
            notices.append(.refused(digest))
            schedule()
        }
    }
}
