import CRDT
import Gossip
import JSON

extension BlobStore {
    /// The peers from which blobs are fetched.
    private func sources(_ kernel: borrowing Kernel) -> [BlobFetches.Source] {
        let linked = kernel.cluster.mesh.linkedPeers
        return kernel.cluster.membership.members
            .filter { linked.contains($0.replica) }
            .map { BlobFetches.Source(node: $0.replica, address: $0.gossip) }
    }

    /// No file is deleted until every reference that this node stores is counted, including those in the archive.
    private func context(knowsArchive: Bool, now: Instant, _ kernel: borrowing Kernel) -> BlobStore.Context {
        let (log, sources) = (kernel.cluster.log, sources(kernel))
        let reached = Set(sources.map(\.node) + [kernel.replica])
        return BlobStore.Context(
            conditions: BlobCollector.Conditions(
                now: now, lingerMs: kernel.settings.blobs.lingerMs, settledMs: kernel.cluster.settledMs,
                awaitsAbsent: kernel.cluster.awaitsAbsent),
            totalBytes: kernel.settings.blobs.totalBytes, stampMs: kernel.cluster.stampMs(now),
            mayDelete: knowsArchive && kernel.allows(.read) && !kernel.isIn(.stale) && kernel.allows(.delete),
            sources: sources,
            reachesAll: kernel.admission.hasState && kernel.awayMembers.isEmpty
                && kernel.cluster.roster.members.allSatisfy { reached.contains($0.replica) },
            writer: { $0 == .never ? nil : log.node(of: $0.replica) })
    }

    /// Counts the references that documents have gained and lost. Additions come first, so that a reference that moves
    /// between fields is never absent.
    mutating func countDocumentReferences(_ kernel: inout Kernel) {
        guard kernel.dryRun == nil, let changes = kernel.documents.referenceChanges, !changes.isEmpty else { return }
        kernel.documents.referenceChanges = []
        for case .added(let digest, let owner, let stamp) in changes {
            addReference(to: digest, of: Owner(owner), at: stamp)
        }
        for case .removed(let digest, let owner) in changes { removeReference(to: digest, of: Owner(owner)) }
    }

    /// Takes the result of an `Effect.blob`.
    package mutating func receive(
        blob result: BlobResult, knowsArchive: Bool, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        if case .damaged(let digest) = result, holds(digest) {
            reaction.log(.warning, "the file of the blob \(digest) is damaged or gone; looking for a copy at the peers")
        }
        self.receive(result, context(knowsArchive: knowsArchive, now: reaction.now, kernel))
        copies.version += 1
        advance(knowsArchive: knowsArchive, &kernel, &reaction)
    }

    @inline(never) mutating func advance(knowsArchive: Bool, _ kernel: inout Kernel, _ reaction: inout Reaction) {
        countDocumentReferences(&kernel)
        kernel.currentRequest.blobs = []
        if !copies.isIdle { advanceCopyRequests(&kernel, &reaction) }
        self.advance(context(knowsArchive: knowsArchive, now: reaction.now, kernel))
        compareBacklogs(&kernel, &reaction)
        if let digest = takeLossToReport(now: reaction.now) {
            reaction.log(
                .warning,
                "no member has the blob \(digest), which a stored value refers to; upload it again or delete that "
                    + "value. The metric hypha_blobs_lost counts such blobs")
        }
        for job in exchange(&jobs, with: []) { reaction.effects.append(.blob(job)) }
        for notice in exchange(&notices, with: []) {
            if case .ready(let digest) = notice { kernel.notifications.wakeups.append(.blob(digest)) }
            kernel.note(.blobs(notice))
        }
    }

    mutating func noteNewLink(now: Instant) {
        noteLink(now: now)
        for ticket in copies.outgoing.keys { copies.outgoing[ticket]?.nextAttempt = now }
        if !copies.isIdle { schedule() }
    }

    /// Follows the entries that have arrived from peers.
    @inline(__always) mutating func noteEntries(now: Instant, _ kernel: borrowing Kernel) {
        if copies.awaitsEntries { schedule() }
        guard caughtUpAtMs == nil, !kernel.conditions.isMerging, kernel.cluster.replication.hasReadHandshakes != false
        else {
            return
        }
        caughtUpAtMs = max(kernel.cluster.stampMs(now), kernel.cluster.hybrid.last >> 16)
    }

    /// The blob for which `NodeError.blobIsSlow` was last thrown.
    package var awaited: BlobDigest? { demands.awaited }

    /// Fetches the blobs that a write refers to. Returns those that it has to wait for: none once all have arrived, or
    /// one cannot be found.
    package mutating func fetch(_ digests: [BlobDigest], since start: Instant) -> [BlobDigest] {
        var pending: [BlobDigest] = []
        for digest in digests {
            // A few at a time, so that a body full of invented digests costs the peers little.
            guard pending.count < BlobFetches.concurrency else {
                pending.append(digest)
                continue
            }
            do throws(NodeError) { _ = try require(digest, since: start) } catch {
                guard error == .blobIsSlow else { return [] }
                pending.append(digest)
            }
        }
        return pending
    }

    func writeMetrics(into out: inout MetricsWriter) {
        let (table, counters) = (self.table, self.counters)
        out.gauge("blobs", "Blobs that this node has a file of.", table.live.count + table.garbage.count)
        out.gauge("blobs_bytes", "Their size, with at least 4 KiB for each.", table.live.bytes + table.garbage.bytes)
        out.gauge("blobs_unreferenced_bytes", "The size of those that await deletion.", table.garbage.bytes)
        out.gauge("blobs_missing", "Referenced blobs that this node has no intact file of.", table.missingCount)
        out.gauge("blobs_lost", "Referenced blobs that no member has.", lost.count)
        out.counter("blobs_fetched_total", "Blobs copied from peers.", counters.fetched)
        out.counter("blobs_fetched_bytes_total", "Bytes of blobs copied from peers.", counters.fetchedBytes)
        out.counter("blobs_damaged_total", "Blob files that were found damaged or gone.", counters.damaged)
        out.counter("blobs_collected_total", "Blob files deleted for lack of references.", counters.collected)
    }

    mutating func compareBacklogs(_ kernel: inout Kernel, _ reaction: inout Reaction) {
        let (isBehind, me, peers) = (self.isBehind, kernel.replica, kernel.cluster.mesh.linkedPeers)
        guard comparison.advance(isBehind: isBehind, me: me, peers: peers, now: reaction.now) else { return }
        let frame = CopyFrame.backlog(startedMs: comparison.startedMs)
        for peer in peers { kernel.send(.blobCopies, to: peer, &reaction, frame.encode) }
    }
}
