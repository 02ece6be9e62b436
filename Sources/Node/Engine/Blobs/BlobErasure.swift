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
extension Engine {
    private static let digestsPerErasure = 8_192

    /// Erases blobs at this node.
    mutating func eraseBlobs(_ digests: [BlobDigest]) {
        guard !digests.isEmpty else { return }
        countDocumentReferences()
        for digest in digests { blobs.erase(digest) }
    }

    fileprivate mutating func recordErasure(of digests: [BlobDigest], _ reaction: inout Reaction) {
        for start in stride(from: 0, to: digests.count, by: Self.digestsPerErasure) {
            let stamp = nextStamp(now: reaction.now)
            scratch = digests[start...].prefix(Self.digestsPerErasure).flatMap(\.bytes)
            _ = write(.blobErasure, time: stamp.time, &reaction)
            applyNewEntries(&reaction)
        }
    }

    /// Spares the blobs that have got a reference since the erasure.
    mutating func apply(blobErasure position: Int, _ body: Range<Int>, at stamp: HybridTimestamp) {
        let digests = cluster.log.read(position) { entry in
            var (cursor, found) = (ByteCursor(body), [BlobDigest]())
            while let digest = try? BlobDigest(&cursor, entry) { found.append(digest) }
            return found
        }
        countDocumentReferences()
        eraseBlobs(digests.filter { blobs.table[$0].lastReference < stamp })
    }
}

extension BlobView {
    /// Makes every node delete at once those of the blobs that nothing refers to. Remove the references first. This is a
    /// write, and cannot be staged.
    package func eraseEverywhere(_ digests: some Sequence<BlobDigest>) {
        engine.recordErasure(of: Set(digests).sorted(), &reaction)
    }

    /// The blobs that the fields of a document refer to.
    package func references(inDocument name: String) -> Set<BlobDigest> {
        var (found, bytes) = (Set<BlobDigest>(), 0)
        engine.documents.readFields(of: Array(name.utf8).span.bytes, inOrder: false) { _, value, _ in
            found.formUnion(BlobDigest.references(in: value))
            bytes += value.byteCount
        }
        engine.meter.charge(bytes: bytes)
        return found
    }
}
