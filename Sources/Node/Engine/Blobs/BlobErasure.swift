import CRDT
import Gossip
import JSON

extension EntryKind {
    /// Names blobs that every node deletes as soon as nothing refers to them, with 32 bytes for each digest.
    static let blobErasure = EntryKind(rawValue: 14)
}

/// Deletes the blobs of erased data without the usual delay.
///
/// Every node knows which events are purged or erased, and finds their blobs itself. The removal of a document does not
/// show whether it is an erasure, so an entry in the log follows it. That entry only hastens the deletion, and therefore
/// needs no state: a node that never gets it collects the blobs like any others.
extension BlobStore {
    /// Erases blobs at this node.
    mutating func eraseBlobs(_ digests: [BlobDigest], _ kernel: inout Kernel) {
        guard !digests.isEmpty else { return }
        countDocumentReferences(&kernel)
        for digest in digests { erase(digest) }
    }

    /// Spares the blobs that have got a reference since the erasure.
    mutating func apply(
        blobErasure position: Int, _ body: Range<Int>, at stamp: HybridTimestamp, _ kernel: inout Kernel
    ) {
        let digests = kernel.cluster.log.read(position) { entry in
            var (cursor, found) = (ByteCursor(body), [BlobDigest]())
            while let digest = try? BlobDigest(&cursor, entry) { found.append(digest) }
            return found
        }
        countDocumentReferences(&kernel)
        eraseBlobs(digests.filter { table[$0].lastReference < stamp }, &kernel)
    }
}
