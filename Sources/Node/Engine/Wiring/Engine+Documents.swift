import CRDT
import Gossip
import JSON

extension Engine {
    /// Writes and applies a put, and returns its stamp. All changes share that stamp, so only the last change of each
    /// field is written.
    @discardableResult
    mutating func put(
        _ document: String, _ changes: [DocumentMap.Change], for owner: Owner? = nil, _ reaction: inout Reaction
    ) throws(NodeError) -> HybridTimestamp {
        let changes = changes.lastOfEachField
        try PutLimits.check(changes, to: document)
        kernel.meter.charge(steps: 12 * changes.count)
        kernel.scratch.removeAll(keepingCapacity: true)
        let kind = DocumentKind(of: document)
        let owner = owner ?? self.quotas.owner(ofPutTo: document, kind, kernel)
        DocumentMap.encode(document, changes, by: owner.stored, into: &kernel.scratch)
        try quotas.admit(changes, to: document, kind, bytes: kernel.scratch.count, for: owner, learning, &kernel)
        try PutLimits.check(changes, encodedIn: kernel.scratch.count)
        var references: [BlobDigest] = []
        for case .set(_, let value) in changes { references += BlobDigest.references(in: value.span.bytes) }
        try BlobReferences.admit(referencesOfPut: references, for: owner, &quotas, blobs, &kernel)
        if var observed = kernel.currentRequest.observedWrites {
            observed.note(changes, to: document, in: kernel.documents)
            kernel.currentRequest.observedWrites = observed
        }
        let stamp = kernel.nextStamp(now: reaction.now)
        guard kernel.dryRun == nil else {
            try kernel.countInDryRun(entryBytes: kernel.scratch.count)
            let put = kernel.scratch
            try? kernel.documents.apply(put.span.bytes, at: stamp)
            kernel.dryRun?.staged?.append(.put(put, stamp))
            return stamp
        }
        _ = kernel.write(.put, time: stamp.time, &reaction)
        applyNewEntries(&reaction)
        return stamp
    }

    /// Creates a document that does not exist, with these changes. Discards fields left over from writes that were
    /// concurrent with the removal of an earlier document of the same name.
    @discardableResult
    package mutating func create(
        _ document: String, _ changes: [DocumentMap.Change], for owner: Owner? = nil, _ reaction: inout Reaction
    ) throws(NodeError) -> HybridTimestamp {
        // Delete the leftover fields first, except while catching up. A snapshot can deliver valid fields before the
        // creation of their document, and deleting those would lose them on all nodes.
        if kernel.allows(.read), kernel.documents.hasOrphanedFields(document) {
            try put(document, [.remove], &reaction)
        }
        return try put(document, [.create] + changes, for: owner, &reaction)
    }

    /// Writes to a document, which is created if it does not exist.
    @discardableResult
    mutating func putOrCreate(
        _ document: String, _ changes: [DocumentMap.Change], _ reaction: inout Reaction
    ) throws(NodeError) -> HybridTimestamp {
        kernel.documents.exists(document)
            ? try put(document, changes, &reaction) : try create(document, changes, &reaction)
    }

    /// Runs the deletions that have to scan all documents or scopes.
    mutating func sweep(_ reaction: inout Reaction) {
        for (name, last) in Compaction.orphans(kernel)
        where handover.coordinator(of: Array(name.utf8), preferred: nil, kernel) == kernel.replica {
            _ = try? put(name, [.expireDocument(written: last)], &reaction)
        }
        if let expiry = learning.expiryOfRankings(handover, kernel) { append(.ranking, expiry.encoded, &reaction) }
    }

    /// Appends the staged writes. Returns the final stamp for each provisional stamp of a put.
    mutating func commitTransaction(_ reaction: inout Reaction) -> [HybridTimestamp: HybridTimestamp] {
        let staged = kernel.dryRun?.staged ?? []
        // Keep the counters, which already include these writes.
        let counted = kernel.counters
        kernel.endDryRun()
        kernel.counters = counted
        var stamps: [HybridTimestamp: HybridTimestamp] = [:]
        for entry in staged {
            switch entry {
            case .put(let put, let provisional):
                kernel.scratch = put
                let stamp = kernel.nextStamp(now: reaction.now)
                _ = kernel.write(.put, time: stamp.time, &reaction)
                applyNewEntries(&reaction)
                stamps[provisional] = stamp
            case .event(let draft, let json, let id): commit(event: draft, json.span.bytes, id: id, &reaction)
            }
        }
        return stamps
    }
}
