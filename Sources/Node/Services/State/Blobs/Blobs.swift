import CRDT
import Engine
import JSON
import ServiceKit

/// The API for blobs, and the grace period of uploads. The engine decides which files a node keeps, and the server moves
/// their bytes.
///
/// A blob lives while something refers to it, so an upload simply writes a reference: a field with the uploader's name in
/// the document `upload/DIGEST`. The field expires after `--blob-grace`, or as soon as the uploader stores a reference,
/// because it would otherwise outlive an erasure of that write. It also expires when a result with the reference is
/// refused, so that a poster cannot fill a worker's share with those. Other callers' references do not end it, since they
/// may be gone before the uploader writes its own. An expiry names the write that it ends, so it cannot end a concurrent
/// upload of the same bytes.
package struct Blobs: Service, ~Copyable {
    private static let kind = DocumentKind(rawValue: "upload")

    private var uploads = ReconcileQueue(kind)

    package static let exports: [ExportRule] = [
        // The import has uploaded the blob before, which has begun a new grace period.
        ExportRule(kind) { _, _, _ in .present }
    ]

    package init() {}

    package static let declarations = Declarations(containerKinds: [kind], limits: [.blobs])
    package static let reconcilers: [Reconciler<Self>] = [
        Reconciler(queue: { $1(&$0.uploads) }, decide: { _, key, _, tx in try expireUploads(key, &tx) })
    ]

    package static let interests = Interests(occurrences: [.blobs])

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        switch occurrence {
        case .blobs(.referenced(let digest)), .blobs(.refused(let digest)):
            if tx.documents.exists(Self.document(digest)) { uploads.recheck(Name(digest.description)) }
        default: break
        }
    }

    private static func document(_ digest: BlobDigest) -> String { kind.name(Name(digest.description)) }

    // MARK: - Uploads

    /// Turns a received upload into a blob, and starts its grace period.
    static func store(_ staged: StagedBlob, _ tx: inout Transaction) throws(NodeError) -> HybridTimestamp {
        let digest = staged.info.digest
        // The handler runs again after the commit, and must not refuse the blob then.
        if !tx.blobs.table[digest].hasFile { try tx.checkCapacity(forBlobOf: staged.info.size) }
        try tx.blobs.commit(staged)
        let reference: JSONValue = ["$blob": .string(digest.description)]
        return try tx.putOrCreate(
            document(digest), [.set(field: tx.caller.owner.name.text, value: reference.encoded())])
    }

    private static func expireUploads(_ key: Name, _ tx: inout Transaction) throws(NodeError) -> NextCheck {
        let fields = tx.documents.fields(of: kind.name(key))
        guard let digest = BlobDigest(key.text), let last = fields.map(\.stamp).max() else { return .onChange }
        // Only the node that has admitted a write knows its caller, so this needs no coordinator.
        let hasNewReference = tx.blobs.table[digest].lastReference > last
        let used = fields.filter {
            if tx.blobs.hasRefusedResult(of: Name($0.name), with: digest, since: $0.stamp) { return true }
            return hasNewReference && tx.blobs.isReferrer(Name($0.name), of: digest, since: $0.stamp)
        }
        if !used.isEmpty {
            try end(used, of: digest, &tx)
            return .onChange
        }
        let (nowMs, graceMs) = (tx.nowMs, tx.settings.blobs.graceMs)
        let ended = fields.filter { $0.wallMs + graceMs <= nowMs }
        guard !ended.isEmpty else { return NextCheck(atMs: fields.map { $0.wallMs + graceMs }.min(), isLive: false) }
        let uploadNode = tx.cluster.node(of: last.replica)
        guard tx.cluster.coordinator(of: kind.name(key), preferred: uploadNode) == tx.cluster.me else {
            return NextCheck(atMs: nil, isLive: true)
        }
        if let doubtMs = tx.cluster.clockDoubtMs { return NextCheck(atMs: doubtMs, isLive: true) }
        try end(ended, of: digest, &tx)
        return .onChange
    }

    /// Each tombstone is charged to its uploader.
    private static func end(_ uploads: [DocumentMap.Field], of digest: BlobDigest, _ tx: inout Transaction)
        throws(NodeError)
    {
        for upload in uploads {
            let owner = Owner(tx.documents.owner(of: upload.name, in: document(digest)))
            try tx.put(document(digest), [.expire(field: upload.name, written: upload.stamp)], for: owner)
        }
    }

    static func checkExists(_ digest: BlobDigest, _ tx: borrowing Transaction) throws(NodeError) {
        guard case let blob = tx.blobs.table[digest], !blob.hasFile, blob.references == 0 else { return }
        throw .notFound("there is no blob \(digest); it was never uploaded, or has been deleted")
    }

    // MARK: - Deleting

    /// Ends the grace period of a blob that nothing else refers to, and deletes it at all nodes.
    static func delete(_ digest: BlobDigest, _ tx: inout Transaction) throws(NodeError) {
        let (blob, uploads) = (tx.blobs.table[digest], tx.documents.fields(of: document(digest)))
        try checkExists(digest, tx)
        let (owner, isManager) = (tx.caller.owner, tx.may(.manage, .cluster, "blobs"))
        let ending = uploads.filter { isManager || Name($0.name) == owner.name }
        guard isManager || !ending.isEmpty || blob.owner == owner else {
            throw .forbidden("\(owner.name.shown) has not uploaded the blob \(digest); ask its uploader or an operator")
        }
        guard blob.references <= ending.count else {
            throw .conflict(
                "a stored value, an event or another caller's upload refers to the blob \(digest); delete that, and the "
                    + "blob is deleted with it. An operator can list them with `hypha blob show \(digest)`")
        }
        try end(ending, of: digest, &tx)
        tx.blobs.eraseEverywhere([digest])
    }
}
