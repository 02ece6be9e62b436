import CRDT
import Gossip
import JSON

/// Connects the `BlobStore` to the documents, the cluster and the requests.
extension Engine {
    /// Whether every reference that this node stores is counted. Until then, no file is deleted.
    var knowsAllBlobReferences: Bool { allows(.read) && !isIn(.stale) && knowsArchivedReferences }

    /// The peers from which blobs are fetched.
    private var blobSources: [BlobFetches.Source] {
        let linked = cluster.mesh.linkedPeers
        return cluster.membership.members
            .filter { linked.contains($0.replica) }
            .map { BlobFetches.Source(node: $0.replica, address: $0.gossip) }
    }

    private func blobContext(now: Instant) -> BlobStore.Context {
        let (log, sources) = (cluster.log, blobSources)
        let reached = Set(sources.map(\.node) + [replica])
        return BlobStore.Context(
            conditions: BlobCollector.Conditions(
                now: now, lingerMs: settings.blobs.lingerMs, settledMs: cluster.settledMs,
                awaitsAbsent: cluster.awaitsAbsent),
            totalBytes: settings.blobs.totalBytes, stampMs: cluster.stampMs(now),
            mayDelete: knowsAllBlobReferences && allows(.delete), sources: sources,
            reachesAll: admission.hasState && awayMembers.isEmpty
                && cluster.roster.members.allSatisfy { reached.contains($0.replica) },
            writer: { $0 == .never ? nil : log.node(of: $0.replica) })
    }

    /// Counts the references that documents have gained and lost. Additions come first, so that a reference that moves
    /// between fields is never absent.
    mutating func countDocumentReferences() {
        guard dryRun == nil, let changes = documents.referenceChanges, !changes.isEmpty else { return }
        documents.referenceChanges = []
        for case .added(let digest, let owner, let stamp) in changes {
            blobs.addReference(to: digest, of: Owner(owner), at: stamp)
        }
        for case .removed(let digest, let owner) in changes { blobs.removeReference(to: digest, of: Owner(owner)) }
    }

    /// Takes the result of an `Effect.blob`.
    package mutating func receive(_ result: BlobResult, _ reaction: inout Reaction) {
        if case .damaged(let digest) = result, blobs.holds(digest) {
            reaction.log(.warning, "the file of the blob \(digest) is damaged or gone; looking for a copy at the peers")
        }
        blobs.receive(result, blobContext(now: reaction.now))
        blobs.copies.version += 1
        advanceBlobs(&reaction)
    }

    @inline(never) mutating func advanceBlobs(_ reaction: inout Reaction) {
        countDocumentReferences()
        currentRequest.blobs = []
        if !blobs.copies.isIdle { advanceCopyRequests(&reaction) }
        blobs.advance(blobContext(now: reaction.now))
        compareBlobBacklogs(&reaction)
        if let digest = blobs.takeLossToReport(now: reaction.now) {
            reaction.log(
                .warning,
                "no member has the blob \(digest), which a stored value refers to; upload it again or delete that "
                    + "value. The metric hypha_blobs_lost counts such blobs")
        }
        for job in exchange(&blobs.jobs, with: []) { reaction.effects.append(.blob(job)) }
        for notice in exchange(&blobs.notices, with: []) {
            if case .ready(let digest) = notice { notifications.wakeups.append(.blob(digest)) }
            note(.blobs(notice))
        }
    }

    mutating func noteLinkForBlobs(now: Instant) {
        blobs.noteLink(now: now)
        for ticket in blobs.copies.outgoing.keys { blobs.copies.outgoing[ticket]?.nextAttempt = now }
        if !blobs.copies.isIdle { blobs.schedule() }
    }

    /// Follows the entries that have arrived from peers.
    @inline(__always) mutating func noteEntriesForBlobs(now: Instant) {
        if blobs.copies.awaitsEntries { blobs.schedule() }
        guard blobs.caughtUpAtMs == nil, transfers.merge == nil, cluster.replication.hasReadHandshakes != false else {
            return
        }
        blobs.caughtUpAtMs = max(cluster.stampMs(now), cluster.hybrid.last >> 16)
    }

    // MARK: - Requests

    /// The blob for which `NodeError.blobIsSlow` was last thrown.
    package var awaitedBlob: BlobDigest? { blobs.demands.awaited }

    /// Fetches the blobs that a write refers to. Returns those that it has to wait for: none once all have arrived, or
    /// one cannot be found.
    package mutating func fetchBlobs(_ digests: [BlobDigest], since start: Instant) -> [BlobDigest] {
        var pending: [BlobDigest] = []
        for digest in digests {
            // A few at a time, so that a body full of invented digests costs the peers little.
            guard pending.count < BlobFetches.concurrency else {
                pending.append(digest)
                continue
            }
            do throws(NodeError) { _ = try blobs.require(digest, since: start) } catch {
                guard error == .blobIsSlow else { return [] }
                pending.append(digest)
            }
        }
        return pending
    }

    /// Accepts the references in the body of a client's write, whose acknowledgement level then covers their blobs.
    /// `fetchBlobs` has already looked for the missing ones.
    ///
    /// - Throws: 400 for a malformed reference, 403 without the grant, 422 for an unknown blob, 503 if this node
    ///   cannot get one, and 507 if they exceed the caller's share.
    @inline(never) package mutating func admitReferences(in body: RawSpan, now: Instant) throws(NodeError) {
        let digests = try ReferenceScan.digests(in: body)
        guard !digests.isEmpty else { return }
        meter.charge(steps: 20 * digests.count)
        // Other readers follow the reference on the caller's behalf, and the response shows whether the blob exists.
        for digest in digests { try check(.read, .blob, digest.description) }
        let start = currentRequest.heldSince ?? now
        // Report a failed search before one that is still running.
        let failed = digests.filter { blobs.demands.misses[$0].map { $0.miss.startedAt >= start } ?? false }
        for digest in failed + digests {
            do throws(NodeError) { _ = try blobs.require(digest, since: start) } catch {
                throw error.code == .notFound ? NodeError(.unknownBlob, error.message, field: "$blob") : error
            }
        }
        if let value = try? JSONValue(request: body) { try checkSizes(in: value) }
        let (owner, atMs) = (currentRequest.caller.owner, max(cluster.stampMs(now), cluster.hybrid.last >> 16))
        if currentRequest.isHandlingClient { try checkShare(of: owner, toKeep: digests, isEnding: false) }
        for digest in digests {
            blobs.pin(digest, now: now)
            blobs.recentWrites.note(owner, of: digest, atMs: atMs)
        }
        currentRequest.blobs += digests
    }

    /// Accepts the references in a put. They may differ from those in the request's body: a handler may copy stored ones.
    mutating func admit(referencesOfPut digests: [BlobDigest], for owner: Owner) throws(NodeError) {
        guard !digests.isEmpty else { return }
        // Only the first write of a request is checked, so that a request is never refused halfway.
        if !cluster.hasWrittenInRequest { try checkShare(of: owner, toKeepResult: digests) }
        for digest in digests {
            guard !currentRequest.isHandlingClient || blobs.holds(digest) || blobs.table[digest].references > 0 else {
                throw NodeError(.unknownBlob, NodeError.noBlob(digest).message, field: "$blob")
            }
            currentRequest.blobs.append(digest)
        }
    }

    /// Refuses a reference with a wrong size, because readers decide by it whether to load the blob.
    private func checkSizes(in value: JSONValue) throws(NodeError) {
        if case .array(let items) = value { for item in items { try checkSizes(in: item) } }
        guard case .object(let fields) = value else { return }
        if case .string(let text)? = value["$blob"], let digest = BlobDigest(text), let size = value["size"],
            size.encoded() != Array("\(blobs.table[digest].size)".utf8)
        {
            throw .invalid(
                field: "size", "the blob \(digest) has \(blobs.table[digest].size) bytes; correct the reference")
        }
        for field in fields { try checkSizes(in: field.value) }
    }

    func measureBlobs(into out: inout MetricsWriter) {
        let (table, counters) = (blobs.table, blobs.counters)
        out.gauge("blobs", "Blobs that this node has a file of.", table.live.count + table.garbage.count)
        out.gauge("blobs_bytes", "Their size, with at least 4 KiB for each.", table.live.bytes + table.garbage.bytes)
        out.gauge("blobs_unreferenced_bytes", "The size of those that await deletion.", table.garbage.bytes)
        out.gauge("blobs_missing", "Referenced blobs that this node has no intact file of.", table.missingCount)
        out.gauge("blobs_lost", "Referenced blobs that no member has.", blobs.lost.count)
        out.counter("blobs_fetched_total", "Blobs copied from peers.", counters.fetched)
        out.counter("blobs_fetched_bytes_total", "Bytes of blobs copied from peers.", counters.fetchedBytes)
        out.counter("blobs_damaged_total", "Blob files that were found damaged or gone.", counters.damaged)
        out.counter("blobs_collected_total", "Blob files deleted for lack of references.", counters.collected)
    }
}
