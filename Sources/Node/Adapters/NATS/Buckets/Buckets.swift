import CRDT
import Context
import Engine
import JSON
import Kit

/// Stores the key-value buckets of NATS (NATS ADR-8). `JetStream` translates the clients' requests to these routes.
///
/// All writes to a bucket go to its coordinator, which assigns their sequence numbers. During a partition each side has
/// its own coordinator, and `SequenceHead` repairs the numbering afterwards.
package struct Buckets: Service {
    private static let maximumBuckets = 1_000
    /// The size of the values in one response. The last value may exceed it.
    private static let maximumPageBytes = 512 << 10

    /// The buckets that this node has read or coordinates.
    private var known: [Name: Bucket] = [:]
    private var namespaces = ReconcileQueue(.context), heads = ReconcileQueue(.bucketHeads)

    package static let reconcilers = [
        Reconciler<Self>(\.heads) { try $0.reconcile($1, &$3) },
        Reconciler<Self>(\.namespaces) { try $0.reconcile($1, &$3) },
    ]

    package init() {}

    package func measure(into out: inout MetricsWriter) {
        let largest = known.values.map(\.index.entries.count).max() ?? 0
        out.gauge("nats_bucket_revisions", "Revisions in the largest key-value bucket that is in use here.", largest)
    }

    // MARK: - Routes

    private static let tag = Tag("NATS buckets", label: "buckets")
    private static let path = "/compat/nats/buckets/{bucket}", unknown = "There is no such bucket."
    private static let read = Need.read(.context, "{bucket}"), write = Need.write(.context, "{bucket}")

    package static let routes: [Route<Self>] = [
        Route(
            .get, "/compat/nats/buckets", "List buckets", about: "Ordered by name.", tag: tag, needs: [.read(.context)]
        ) {
            (buckets, page: Page<Name>, tx) -> Response<[BucketView]> in
            try page.response(sorting: tx.keys(of: .bucketHeads).filter { tx.may(.read, .context, $0) }, tx.meter) {
                name in
                try? buckets.with(name, &tx) { view(of: $0, $1) }
            }
        },
        Route(
            .put, path, "Create or change a bucket",
            about: "The keys of the namespace with this name become its first revisions.",
            tag: tag, needs: [write, read],
            statuses: [
                200: "The bucket.", 404: unknown, 409: "It exists with other settings.",
                507: "There are too many buckets.",
            ],
            coordinated: Coordination { coordinator(of: $1.bucket, $2) }
        ) { .ok(try $0.configure($1, &$2)) },
        Route(
            .get, path, "Describe a bucket", tag: tag, needs: [read], statuses: [200: "The bucket.", 404: unknown],
            coordinated: Coordination { exists($1.bucket, $2) ? nil : coordinator(of: $1.bucket, $2) }
        ) { (buckets, path: BucketPath, tx) in .ok(try buckets.with(path.bucket, &tx) { view(of: $0, $1) }) },
        Route(
            .delete, path, "Delete a bucket and its keys", tag: tag, needs: [write],
            statuses: [200: "The progress.", 404: unknown],
            coordinated: Coordination { coordinator(of: $1.bucket, $2) }
        ) { (buckets, path: BucketPath, tx) in .ok(try buckets.delete(path.bucket, &tx)) },
        Route(
            .post, path + "/revisions", "Write a key", tag: tag, needs: [write],
            statuses: [
                201: "The new revision.", 404: unknown, 412: "The key has another revision.",
                413: "The value is too large.",
                507: "The bucket is full.",
            ], coordinated: Coordination { coordinator(of: $1.bucket, fallsBack: $1.expectedSequence == nil, $2) }
        ) { (buckets, write: BucketWrite, tx) in
            .created(StoredRevision(sequence: try buckets.with(write.bucket, &tx) { try $0.put(write, &$1) }))
        },
        Route(
            .get, path + "/revisions", "Read revisions", tag: tag, needs: [read],
            statuses: [200: "The revisions.", 404: unknown],
            coordinated: Coordination { buckets, query, tx in
                // Confirm a miss with the coordinator, because another client may have just written the key.
                guard query.waitMs == 0 else { return nil }
                let isMissing =
                    (try? buckets.with(query.bucket, &tx) { query.isLast && matches(query, in: $0, $1).isEmpty })
                    ?? true
                return isMissing ? coordinator(of: query.bucket, fallsBack: true, tx) : nil
            }
        ) { try $0.read($1, &$2) },
        Route(
            .delete, path + "/revisions", "Purge revisions", tag: tag, needs: [write],
            statuses: [200: "The progress.", 404: unknown, 409: "The bucket has `deny_purge`."],
            coordinated: Coordination { coordinator(of: $1.bucket, $2) }
        ) { (buckets, request: PurgeRequest, tx) in
            .ok(
                try buckets.with(request.bucket, &tx) { bucket, tx in
                    guard !bucket.config.deniesPurge else { throw NodeError.conflict("stream purge not permitted") }
                    return try purge(request, &bucket, &tx)
                })
        },
    ]

    private static func coordinator(of name: Name, fallsBack: Bool = false, _ tx: borrowing Transaction) -> Coordinator
    {
        var coordinator = Coordinator(
            tx.cluster.coordinator(of: DocumentKind.bucket.name(name), preferred: nil), of: "bucket \(name.shown)")
        coordinator.fallsBack = fallsBack
        return coordinator
    }

    private static func exists(_ name: Name, _ tx: borrowing Transaction) -> Bool {
        tx.documents.exists(DocumentKind.bucketHeads.name(name))
    }

    /// Runs `work` with the current state of a bucket. Throws 404 if it does not exist.
    private mutating func with<Result>(
        _ name: Name, _ tx: inout Transaction, _ work: (inout Bucket, inout Transaction) throws -> Result
    ) throws -> Result {
        var bucket = known.removeValue(forKey: name) ?? Bucket(name)
        guard try bucket.refresh(tx) else { throw NodeError.notFound("no bucket \(name.shown); create it first") }
        defer { known[name] = bucket }
        return try work(&bucket, &tx)
    }

    private mutating func reconcile(_ name: Name, _ tx: inout Transaction) throws -> NextCheck {
        guard Self.exists(name, tx) else {
            known[name] = nil
            return .onChange
        }
        guard Self.coordinator(of: name, tx).node == tx.cluster.me, tx.cluster.canDecide else {
            return NextCheck(atMs: nil, isLive: true)
        }
        return NextCheck(atMs: try with(name, &tx) { try $0.settleAll(&$1) }, isLive: true)
    }

    // MARK: - Buckets

    private mutating func configure(_ request: BucketSettings, _ tx: inout Transaction) throws -> BucketView {
        let (name, config) = (request.bucket, request.config)
        guard config.encoded().count <= 16 << 10 else { throw NodeError.invalid(field: "metadata", "may have 16 KiB") }
        guard config.replicas <= tx.cluster.memberTally.all else {
            throw NodeError.invalid(field: "num_replicas", "the cluster has only \(tx.cluster.memberTally.all) nodes")
        }
        if let old = try Bucket.settings.value(of: name, tx) {
            if !old.json.means(config.json) {
                guard request.isUpdate else {
                    throw NodeError.conflict("stream name already in use with a different configuration")
                }
                try tx.set(Bucket.settings, in: name, to: config)
            }
        } else if !request.isUpdate {
            guard tx.keys(of: .bucketHeads).count < Self.maximumBuckets else {
                throw NodeError(.limitReached, "the limit of \(Self.maximumBuckets) buckets is reached; delete one")
            }
            // Remove the revisions that a partition may have left from an earlier bucket of this name.
            if tx.documents.exists(DocumentKind.bucket.name(name)) {
                try tx.put(DocumentKind.bucket.name(name), [.remove])
            }
            try tx.set(Bucket.settings, in: name, to: config)
        }
        return try with(name, &tx) { Self.view(of: $0, $1) }
    }

    private mutating func delete(_ name: Name, _ tx: inout Transaction) throws -> Purged {
        let purged = try with(name, &tx) { try Self.purge(PurgeRequest(), &$0, &$1) }
        guard !purged.hasMore else { return purged }
        for kind in [DocumentKind.bucket, .bucketHeads] { try tx.put(kind.name(name), [.remove]) }
        known[name] = nil
        return purged
    }

    private static func createdMs(_ name: Name, _ tx: borrowing Transaction) -> UInt64 {
        tx.documents.created(DocumentKind.bucketHeads.name(name)).map { tx.wallMs(of: $0) } ?? 0
    }

    private static func view(of bucket: Bucket, _ tx: borrowing Transaction) -> BucketView {
        let index = bucket.index
        return BucketView(
            name: bucket.name, config: bucket.config, createdMs: createdMs(bucket.name, tx),
            revisionCount: index.entries.count,
            keyCount: index.keyCount, byteCount: index.byteCount, first: index.entries.first?.revision,
            last: index.entries.last?.revision, lastSequence: bucket.lastSequence)
    }

    // MARK: - Revisions

    /// The unexpired revisions that match a query, oldest first.
    private static func matches(_ query: RevisionQuery, in bucket: Bucket, _ tx: borrowing Transaction) -> [Revision] {
        var found = bucket.index.revisions(matching: query.patterns, after: query.after, tx.meter)
        found.removeAll { revision in
            let latest = bucket.index.latest(of: revision.key) ?? revision
            let isSuperseded = revision.sequence <= query.latestThrough && latest.slot != revision.slot
            return isSuperseded || bucket.isExpired(revision, tx) || bucket.isExpired(latest, tx)
        }
        return query.isLast ? found.suffix(1) : found
    }

    private mutating func read(_ query: RevisionQuery, _ tx: inout Transaction) throws -> Response<RevisionPage> {
        let page = try with(query.bucket, &tx) { bucket, tx in
            let found = Self.matches(query, in: bucket, tx)
            var page = RevisionPage(lastSequence: bucket.lastSequence, createdMs: Self.createdMs(bucket.name, tx))
            var bytes = 0
            for revision in found.prefix(query.limit) where bytes < Self.maximumPageBytes {
                let (headers, payload) = bucket.content(of: revision, tx)
                page.revisions.append(
                    RevisionView(
                        key: revision.key, sequence: revision.sequence, atMs: revision.atMs, headers: headers,
                        payload: query.hasValues ? payload : [], payloadBytes: payload.count))
                bytes += query.hasValues ? revision.byteCount : headers.count + payload.count / 16
            }
            page.pending = found.count - page.revisions.count
            return page
        }
        guard page.revisions.isEmpty, query.waitMs > 0 else { return .ok(page) }
        return .wait(for: .document(.bucketHeads, query.bucket), ms: query.waitMs, else: .ok(page))
    }

    /// Removes matching revisions, oldest first, until the work budget of one request is used up.
    private static func purge(_ request: PurgeRequest, _ bucket: inout Bucket, _ tx: inout Transaction) throws -> Purged
    {
        let found = bucket.index.revisions(matching: request.pattern.map { [$0] } ?? [], after: 0, tx.meter).filter {
            $0.sequence < request.before ?? .max
        }
        let (surplus, slice) = (found.dropLast(request.keep).prefix(Bucket.maximumPurged.count), tx.meter.slice())
        var (count, bytes) = (0, 0)
        for revision in surplus where count == 0 || !tx.meter.isOver(slice) && bytes < Bucket.maximumPurged.bytes {
            try bucket.remove(revision, as: .delete, &tx)
            (count, bytes) = (count + 1, bytes + revision.byteCount)
        }
        return Purged(count: count, hasMore: count < found.count - request.keep)
    }
}
