import CRDT
import Gossip
import JSON

/// The checks of the references to blobs in a write.
package enum BlobReferences {
    /// Accepts the references in the body of a client's write, whose acknowledgement level then covers their blobs.
    /// `BlobStore.fetch` has already looked for the missing ones.
    ///
    /// - Throws: 400 for a malformed reference, 403 without the grant, 422 for an unknown blob, 503 if this node
    ///   cannot get one, and 507 if they exceed the caller's share.
    @inline(never) package static func admit(
        in body: RawSpan, now: Instant, _ quotas: inout QuotaState, _ blobs: inout BlobStore, _ kernel: inout Kernel
    ) throws(NodeError) {
        let digests = try ReferenceScan.digests(in: body)
        guard !digests.isEmpty else { return }
        kernel.meter.charge(steps: 20 * digests.count)
        // Other readers follow the reference on the caller's behalf, and the response shows whether the blob exists.
        for digest in digests { try kernel.check(.read, .blob, digest.description) }
        let start = kernel.currentRequest.heldSince ?? now
        // Report a failed search before one that is still running.
        let failed = digests.filter { blobs.demands.misses[$0].map { $0.miss.startedAt >= start } ?? false }
        for digest in failed + digests {
            do throws(NodeError) { _ = try blobs.require(digest, since: start) } catch {
                throw error.code == .notFound ? NodeError(.unknownBlob, error.message, field: "$blob") : error
            }
        }
        if let value = try? JSONValue(request: body) { try checkSizes(in: value, blobs) }
        let (owner, atMs) = (
            kernel.currentRequest.caller.owner, max(kernel.cluster.stampMs(now), kernel.cluster.hybrid.last >> 16)
        )
        if kernel.currentRequest.isHandlingClient {
            try quotas.checkShare(of: owner, toKeep: digests, isEnding: false, blobs, kernel)
        }
        for digest in digests { blobs.pin(digest, forWriteOf: owner, atMs: atMs, now: now) }
        kernel.currentRequest.blobs += digests
    }

    /// Accepts the references in a put. They may differ from those in the request's body: a handler may copy stored ones.
    static func admit(
        referencesOfPut digests: [BlobDigest], for owner: Owner, _ quotas: inout QuotaState, _ blobs: BlobStore,
        _ kernel: inout Kernel
    ) throws(NodeError) {
        guard !digests.isEmpty else { return }
        // Only the first write of a request is checked, so that a request is never refused halfway.
        if !kernel.cluster.hasWrittenInRequest {
            try quotas.checkShare(of: owner, toKeepResult: digests, blobs, kernel)
        }
        for digest in digests {
            guard !kernel.currentRequest.isHandlingClient || blobs.holds(digest) || blobs.table[digest].references > 0
            else {
                throw NodeError(.unknownBlob, NodeError.noBlob(digest).message, field: "$blob")
            }
            kernel.currentRequest.blobs.append(digest)
        }
    }

    /// Refuses a reference with a wrong size, because readers decide by it whether to load the blob.
    private static func checkSizes(in value: JSONValue, _ blobs: BlobStore) throws(NodeError) {
        if case .array(let items) = value { for item in items { try checkSizes(in: item, blobs) } }
        guard case .object(let fields) = value else { return }
        if case .string(let text)? = value["$blob"], let digest = BlobDigest(text), let size = value["size"],
            size.encoded() != Array("\(blobs.table[digest].size)".utf8)
        {
            throw .invalid(
                field: "size", "the blob \(digest) has \(blobs.table[digest].size) bytes; correct the reference")
        }
        for field in fields { try checkSizes(in: field.value, blobs) }
    }
}
