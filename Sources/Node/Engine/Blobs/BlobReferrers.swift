import CRDT
import Gossip
import JSON

/// The callers whose recent writes at this node have referred to blobs. Stored references do not name their writers, and
/// a write may be applied later or by another node, so a reference is attributed by its time.
struct BlobReferrers: Sendable {
    private struct Key: Hashable, Sendable { let digest: BlobDigest, owner: Name }

    /// When the last such write was admitted, on the hybrid logical clock.
    private var admittedAtMs = Cache<Key, UInt64>(maximumCount: 4_096)

    mutating func note(_ owner: Owner, of digest: BlobDigest, atMs: UInt64) {
        admittedAtMs[Key(digest: digest, owner: owner.name)] = atMs
    }

    fileprivate func includes(_ owner: Name, of blob: BlobTable.Entry, since stamp: HybridTimestamp) -> Bool {
        guard let atMs = admittedAtMs[Key(digest: blob.digest, owner: owner)] else { return false }
        return stamp.milliseconds <= atMs && blob.lastReference.milliseconds <= atMs + BlobStore.pinMs
    }
}

extension BlobView {
    /// Whether an owner has sent this node a write that refers to a blob, since `stamp` and in time to account for the
    /// blob's latest reference. False if the node has forgotten it.
    package func isReferrer(_ owner: Name, of digest: BlobDigest, since stamp: HybridTimestamp) -> Bool {
        engine.blobs.referrers.includes(owner, of: table[digest], since: stamp)
    }
}
