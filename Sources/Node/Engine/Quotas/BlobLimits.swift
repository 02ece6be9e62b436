import CRDT
import Gossip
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
    package static let blobs = CountLimit("blobs", 2_000_000, remedy: QuotaState.blobRemedy)
}

extension BlobStore {
    package var liveBytes: Int { table.live.bytes }

    package var garbageBytes: Int { table.garbage.bytes }

    /// Whether a blob is included in `blobBytes`.
    package func isCharged(_ digest: BlobDigest) -> Bool {
        table[digest].hasFile && table[digest].references > 0
    }
}

/// The limits on blobs. A blob counts for each of its keepers (`BlobTable`). Like the memory, `--blob-bytes` is shared at
/// two levels: a tenant is one owner of it, and its callers share the tenant's part.
extension QuotaState {
    static let blobBytesName = "blob_bytes"

    static let blobRemedy =
        "delete finished tasks and executions (`hypha task delete`, `hypha execution delete`), values that refer to blobs, "
        + "or unused uploads with DELETE /api/blobs/{digest}; events and messages, even received ones, keep their blobs "
        + "until they expire, or until `hypha retention purge` names their topic, 'hypha.direct_messages.>' or "
        + "'hypha.chats.>'"

    private static let blobBytesRemedy = "\(blobRemedy); or start the nodes with a larger --blob-bytes"

    private func blobSpace(_ pending: PendingBlobs, _ blobs: BlobStore, _ kernel: borrowing Kernel) -> (
        used: Int, limit: Int
    ) {
        let (own, others) = (blobs.liveBytes + pending.bytes.total, max(pending.neighbourBytes, neighbourBlobBytes))
        guard kernel.settings.tenant != nil else { return (own + others, kernel.settings.blobs.totalBytes) }
        return (own, Quota(kernel.settings.blobs.totalBytes).maximumShare(besides: others))
    }

    /// Checks another blob against all limits.
    ///
    /// - Throws: 413 for its size, and 507 at a limit or a share.
    package mutating func checkCapacity(
        forBlobOf size: Int, _ owner: Owner, _ pending: PendingBlobs, _ blobs: BlobStore, _ kernel: borrowing Kernel
    ) throws(NodeError) {
        guard size <= kernel.settings.blobs.maximumBytes else {
            throw NodeError(
                .tooLarge,
                "a blob may have at most \(kernel.settings.blobs.maximumBytes) bytes; split the file, or start the nodes with a "
                    + "larger --blob-size")
        }
        let stored = blobs.table.charges[owner] ?? BlobUsage()
        try checkCapacity(
            .blobs, for: owner, held: stored.count + pending.counts[owner],
            total: blobs.table.live.count + pending.counts.total, kernel)
        // One blob can be most of the limit, so it is the blob's last byte that has to be within the share.
        let (used, limit) = blobSpace(pending, blobs, kernel)
        let (quota, before) = (Quota(limit), BlobInfo.chargedBytes(forSize: size) - 1)
        let held = stored.bytes + pending.bytes[owner] + before
        guard let reason = check(quota, Self.blobBytesName, for: owner, held: held, total: used + before) else {
            return try checkGarbage(adding: before, for: owner, pending, blobs, kernel)
        }
        throw refusal(
            Self.blobBytesName,
            "with this blob, \(quota.describe(reason, to: owner, unit: blobBytesUnit(kernel))); \(Self.blobBytesRemedy)"
        )
    }

    private func blobBytesUnit(_ kernel: borrowing Kernel) -> String {
        "bytes for blobs" + (kernel.settings.tenant.map { " of the tenant \($0)" } ?? "")
    }

    /// Refuses new work of an owner that has no room left for its files and its details.
    mutating func checkBlobCapacity(forWorkOf owner: Owner, _ blobs: BlobStore, _ kernel: borrowing Kernel)
        throws(NodeError)
    {
        let (held, (used, limit)) = (
            blobs.table.charges[owner] ?? BlobUsage(), blobSpace(PendingBlobs(), blobs, kernel)
        )
        try checkCapacity(.blobs, for: owner, held: held.count, total: blobs.table.live.count, kernel)
        let quota = Quota(limit)
        guard let reason = check(quota, Self.blobBytesName, for: owner, held: held.bytes, total: used) else {
            return try checkGarbage(adding: 0, for: owner, PendingBlobs(), blobs, kernel)
        }
        throw refusal(
            Self.blobBytesName,
            "\(quota.describe(reason, to: owner, unit: blobBytesUnit(kernel))), which include finished work and its results; "
                + Self.blobBytesRemedy)
    }

    /// Refuses references that would take an owner beyond its share. The blobs that it already keeps are free.
    ///
    /// - Parameter isEnding: Whether the write completes accepted work, which may use one and a half times the share.
    ///   The share shrinks near the limit, so this still leaves room for other owners.
    mutating func checkShare(
        of owner: Owner, toKeep digests: [BlobDigest], isEnding: Bool, _ blobs: BlobStore, _ kernel: borrowing Kernel
    ) throws(NodeError) {
        guard !owner.isOperator, !digests.isEmpty else { return }
        let added = Set(digests).map { blobs.table[$0] }.filter { !blobs.table.isKeeper(owner, of: $0) }
        guard !added.isEmpty else { return }
        let (held, (used, limit)) = (
            blobs.table.charges[owner] ?? BlobUsage(), blobSpace(PendingBlobs(), blobs, kernel)
        )
        func share(of limit: Int, used: Int) -> Int {
            // The blobs are already stored, so a full node need not refuse an owner's first ones.
            let share = Quota(limit).allowance(total: held.count == 0 ? 0 : used)
            return isEnding ? share + share / 2 : share
        }
        let bytes = added.reduce(held.bytes) { $0 + BlobInfo.chargedBytes(forSize: $1.size) }
        let subject = "with the blobs in this write, \(owner.name.shown)\(isEnding ? ", who owns this work," : "")"
        func exceeding(_ amount: String, of name: String, remedy: String) -> NodeError {
            let cause = "\(subject) would exceed its share of \(amount)"
            guard isEnding else { return refusal(name, "\(cause); \(remedy)") }
            return refusal(name, cause).because(.ownerShareExceeded, advice: remedy)
        }
        if case let maximum = share(of: limit, used: used), bytes > maximum {
            throw exceeding("\(maximum) \(blobBytesUnit(kernel))", of: Self.blobBytesName, remedy: Self.blobBytesRemedy)
        }
        let maximum = share(of: CountLimit.blobs.value(kernel.settings), used: blobs.table.live.count)
        guard held.count + added.count > maximum else { return }
        throw exceeding("\(maximum) blobs", of: CountLimit.blobs.name, remedy: CountLimit.blobs.remedy(kernel.settings))
    }

    /// Limits the blobs that a caller stores for accepted work, which may be that of another owner. The node only copies
    /// references that are already stored, and an operator's new requests, such as imports, have no share.
    mutating func checkShare(
        of owner: Owner, toKeepResult digests: [BlobDigest], _ blobs: BlobStore, _ kernel: borrowing Kernel
    ) throws(NodeError) {
        let caller = kernel.currentRequest.caller
        guard !caller.isNode, !(caller.isOperator && kernel.currentRequest.isHandlingClient) else { return }
        try checkShare(of: owner, toKeep: digests, isEnding: true, blobs, kernel)
    }

    /// Limits the files that wait for an absent member, which would otherwise take the disk from the log and the
    /// archive. With the referenced blobs, they may take one and a half times `--blob-bytes`, shared in the same way.
    private mutating func checkGarbage(
        adding bytes: Int, for owner: Owner, _ pending: PendingBlobs, _ blobs: BlobStore, _ kernel: borrowing Kernel
    )
        throws(NodeError)
    {
        guard blobs.garbageBytes + pending.neighbourGarbageBytes > 0, !kernel.awayMembers.isEmpty else { return }
        let whole = Quota(min(kernel.settings.blobs.totalBytes, .max / 2) / 2 * 3)
        let own = blobs.liveBytes + blobs.garbageBytes + pending.bytes.total + bytes
        let others = max(pending.neighbourBytes, neighbourBlobBytes) + pending.neighbourGarbageBytes
        let (quota, used) =
            kernel.settings.tenant == nil ? (whole, own + others) : (Quota(whole.maximumShare(besides: others)), own)
        let stored = (blobs.table.charges[owner]?.bytes ?? 0) + (blobs.table.garbageByOwner[owner]?.bytes ?? 0)
        let held = stored + pending.bytes[owner] + bytes
        guard let reason = quota.refusal(to: owner, held: held, total: used) else { return }
        throw refusal(
            Self.blobBytesName,
            "\(quota.describe(reason, to: owner, unit: "bytes for blob files")), including released ones that an "
                + "unreachable member may still need; start that member, remove it with `hypha member remove`, or "
                + "delete such blobs with DELETE /api/blobs/{digest}")
    }

    func blobLevels(_ blobs: BlobStore, _ kernel: borrowing Kernel) -> [Level] {
        let (used, limit) = blobSpace(PendingBlobs(), blobs, kernel)
        return [
            Level(name: Self.blobBytesName, used: used, limit: limit, remedy: Self.blobBytesRemedy),
            CountLimit.blobs.level(used: blobs.table.live.count, kernel.settings),
        ]
    }
}
