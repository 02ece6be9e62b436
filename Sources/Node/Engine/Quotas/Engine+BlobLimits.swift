import CRDT
import JSON

/// The uploads in progress, which only the server knows. They count like blobs, so that concurrent ones cannot exceed a
/// limit together.
package struct PendingBlobs: Sendable {
    fileprivate var counts = SharedPool(), bytes = SharedPool()
    /// The blobs and the uploads of the other cores of this process.
    package var neighbourBytes = 0
    /// Their files without references.
    package var neighbourGarbageBytes = 0

    package init() {}

    package mutating func add(bytes size: Int, for owner: Owner) {
        counts.add(1, to: owner)
        bytes.add(BlobInfo.chargedBytes(forSize: size), to: owner)
    }
}

extension CountLimit {
    package static let blobs = CountLimit("blobs", 2_000_000, remedy: Engine.blobRemedy)
}

/// The limits on blobs. A blob counts for its uploader while something refers to it. Like the memory, `--blob-bytes` is
/// shared at two levels: a tenant is one owner of it, and its callers share the tenant's part.
extension Engine {
    static let blobBytesName = "blob_bytes"
    fileprivate static let blobRemedy =
        "delete unused uploads with DELETE /api/blobs/{digest}, or the values, events and finished work that refer to blobs"
        + "; messages, even received ones, keep their blobs until they expire, or until `hypha retention purge` names "
        + "'hypha.direct_messages.>' or 'hypha.chats.>'"
    private static let blobBytesRemedy = "start the nodes with a larger --blob-bytes, or \(blobRemedy)"

    package var blobBytes: Int { blobs.table.live.bytes }
    package var blobGarbageBytes: Int { blobs.table.garbage.bytes }

    /// Whether a blob is included in `blobBytes`.
    package func isCharged(_ digest: BlobDigest) -> Bool {
        blobs.table[digest].hasFile && blobs.table[digest].references > 0
    }

    fileprivate func blobSpace(_ pending: PendingBlobs) -> (used: Int, limit: Int) {
        let (own, others) = (blobBytes + pending.bytes.total, max(pending.neighbourBytes, quotas.neighbourBlobBytes))
        guard settings.tenant != nil else { return (own + others, settings.blobs.totalBytes) }
        return (own, Quota(settings.blobs.totalBytes).maximumShare(besides: others))
    }

    /// Checks another blob against all limits.
    ///
    /// - Throws: 413 for its size, and 507 at a limit or a share.
    package mutating func checkCapacity(forBlobOf size: Int, _ owner: Owner, _ pending: PendingBlobs) throws(NodeError)
    {
        guard size <= settings.blobs.maximumBytes else {
            throw NodeError(
                .tooLarge,
                "a blob may have at most \(settings.blobs.maximumBytes) bytes; split the file, or start the nodes with a "
                    + "larger --blob-size")
        }
        let stored = blobs.table.liveByOwner[owner] ?? BlobUsage()
        try checkCapacity(
            .blobs, for: owner, held: stored.count + pending.counts[owner],
            total: blobs.table.live.count + pending.counts.total)
        // One blob can be most of the limit, so it is the blob's last byte that has to be within the share.
        let (used, limit) = blobSpace(pending)
        let (quota, before) = (Quota(limit), BlobInfo.chargedBytes(forSize: size) - 1)
        let held = stored.bytes + pending.bytes[owner] + before
        guard let reason = quotas.check(quota, Self.blobBytesName, for: owner, held: held, total: used + before) else {
            return try checkGarbage(adding: before, for: owner, pending)
        }
        let unit = "bytes for blobs" + (settings.tenant.map { " of the tenant \($0)" } ?? "")
        throw refusal(
            Self.blobBytesName,
            "with this blob, \(quota.describe(reason, to: owner, unit: unit)); \(Self.blobBytesRemedy)")
    }

    /// Limits the files that wait for an absent member, which would otherwise take the disk from the log and the
    /// archive. With the referenced blobs, they may take one and a half times `--blob-bytes`, shared in the same way.
    fileprivate mutating func checkGarbage(adding bytes: Int, for owner: Owner, _ pending: PendingBlobs)
        throws(NodeError)
    {
        guard blobGarbageBytes + pending.neighbourGarbageBytes > 0, !awayMembers.isEmpty else { return }
        let whole = Quota(min(settings.blobs.totalBytes, .max / 2) / 2 * 3)
        let own = blobBytes + blobGarbageBytes + pending.bytes.total + bytes
        let others = max(pending.neighbourBytes, quotas.neighbourBlobBytes) + pending.neighbourGarbageBytes
        let (quota, used) =
            settings.tenant == nil ? (whole, own + others) : (Quota(whole.maximumShare(besides: others)), own)
        let stored = (blobs.table.liveByOwner[owner]?.bytes ?? 0) + (blobs.table.garbageByOwner[owner]?.bytes ?? 0)
        let held = stored + pending.bytes[owner] + bytes
        guard let reason = quota.refusal(to: owner, held: held, total: used) else { return }
        throw refusal(
            Self.blobBytesName,
            "\(quota.describe(reason, to: owner, unit: "bytes for blob files")), including released ones that an "
                + "unreachable member may still need; start that member, remove it with `hypha member remove`, or "
                + "delete such blobs with DELETE /api/blobs/{digest}")
    }

    var blobLevels: [Level] {
        let (used, limit) = blobSpace(PendingBlobs())
        return [
            Level(name: Self.blobBytesName, used: used, limit: limit, remedy: Self.blobBytesRemedy),
            CountLimit.blobs.level(used: blobs.table.live.count, settings),
        ]
    }
}

extension Transaction {
    /// The part of `--blob-bytes` that this core's callers share.
    package var blobSpace: (used: Int, limit: Int) { engine.blobSpace(PendingBlobs()) }

    /// Throws 507 if the files that wait for an absent member leave an owner no room for blobs.
    package func checkBlobGarbage(of owner: Owner) throws(NodeError) {
        try engine.checkGarbage(adding: 0, for: owner, PendingBlobs())
    }

    /// Throws 413 or 507 unless the caller may upload a blob. An upload may be a worker's result, so its document has the
    /// memory limit of writes that complete earlier work.
    package func checkCapacity(forBlobOf size: Int) throws(NodeError) {
        try engine.checkCapacity(forBlobOf: size, caller.owner, PendingBlobs())
        try engine.checkMemory(isEnding: true)
    }
}
