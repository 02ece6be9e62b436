import CRDT
import Gossip
import JSON

/// The events that have left the memory: in this node's archive, or for a node without one in those of its peers.
package struct History: Sendable {
    /// Nil for a node without an archive.
    var archive: ArchiveClient?
    var searches = BackgroundSearches()

    init(hasArchive: Bool) { archive = hasArchive ? ArchiveClient() : nil }

    /// Makes the archive compare itself with those of the peers again.
    mutating func restartCopying() { archive?.copying.restart() }

    mutating func unlinked(_ peer: ReplicaID) { archive?.copying.unlinked(peer) }

    /// Notes pending events that were dropped, so that the archive deletes them too.
    mutating func noteDropped(_ entries: EntrySet) { archive?.dropped.formUnion(entries) }

    /// Starts to read the next page of a session's replay, and returns the job's ticket.
    mutating func read(
        _ replay: ArchiveReplay, _ filters: [Filter], for session: SessionID, by owner: Owner,
        _ retained: RetainedEvents,
        _ kernel: inout Kernel, _ reaction: inout Reaction
    ) -> UInt64 {
        archive?.reads += 1
        let work = ArchiveJob.Work.replay(replay.entries, filters, after: replay.next)
        return submit(work, for: .replay(session), by: owner, retained, &kernel, &reaction)
    }
}

extension History {
    @discardableResult
    mutating func submit(
        _ work: ArchiveJob.Work, for purpose: ArchiveClient.Purpose, by owner: Owner = .operator,
        _ retained: RetainedEvents, _ kernel: inout Kernel, _ reaction: inout Reaction
    )
        -> UInt64
    {
        let ticket = (archive?.lastTicket ?? 0) + 1
        archive?.lastTicket = ticket
        archive?.jobs[ticket] = purpose
        if !owner.isOperator { archive?.readers[ticket] = owner }
        var context = ArchiveContext(
            limitBytes: kernel.archiveLimit, protectedBytes: kernel.diskBudget?.protectedBytes ?? 0)
        (context.rules, context.usage, context.secrets) = (
            retained.enforcedRules(kernel), retained.usage, kernel.settings.secrets
        )
        context.declarations = kernel.declarations
        (context.dropped, context.holdsAtErasure) = (archive?.dropped ?? EntrySet(), retained.holdsAtErasure)
        (context.holds, context.activeLogs) = (
            retained.hasHolds && !kernel.isLeaving ? retained.holds : nil, Set(kernel.nonEmptyLogs)
        )
        if archive?.duplicates.version != kernel.index.lateDuplicatesVersion {
            var (all, isComplete) = ([EntryName: ArchiveContext.Duplicate](), true)
            for (copy, original) in kernel.index.lateDuplicates
            where min(copy, original) >= kernel.cluster.log.remembered {
                guard let id = kernel.index.key(at: copy)?.id else { continue }
                // A copy gives way only to an original that this node has. Otherwise it may be the last one.
                let name = kernel.entryName(at: original)
                if kernel.cluster.log.holds(original)
                    || archive?.contents?.intact.contains(name.log, name.sequence) == true
                {
                    all[kernel.entryName(at: copy)] = ArchiveContext.Duplicate(id: id, original: name)
                } else {
                    isComplete = false
                }
            }
            archive?.duplicates = (kernel.index.lateDuplicatesVersion, all, isComplete)
        }
        context.duplicates = archive?.duplicates.all ?? [:]
        if kernel.allows(.deleteByAge) { context.nowMs = kernel.nowMs(reaction) }
        reaction.effects.append(.archive(ArchiveJob(ticket: ticket, work, context)))
        return ticket
    }

    /// Starts the jobs that are due. Called once for every input.
    mutating func advance(_ retained: RetainedEvents, _ kernel: inout Kernel, _ reaction: inout Reaction) {
        let now = reaction.now
        if let due = archive?.maintenanceDue, due <= now {
            let scrubDue = archive?.scrubDue
            archive?.maintenanceDue = nil
            if scrubDue ?? now <= now { archive?.scrubDue = now.advanced(milliseconds: ArchiveClient.scrubMs) }
            archive?.answers.removeAll { $0.expires <= now }
            submit(.maintain(scrubs: scrubDue.map { $0 <= now } ?? false), for: .maintain, retained, &kernel, &reaction)
        }
        if let due = archive?.storeDue, due <= now {
            (archive!.storeDue, kernel.conditions.isArchiveBusy) = (nil, false)
        }
        let requested = archive?.requestedThrough ?? 0
        let needed = max(kernel.cluster.log.overdueBlock?.upperBound ?? 0, kernel.cluster.log.unorderedEnd, requested)
        if needed > archive?.storedThrough ?? 0 { storeEntries(through: needed, retained, &kernel, &reaction) }
        if let due = archive?.copying.due, due <= now { advanceCopying(&kernel, &reaction) }
    }

    /// Passes the oldest entries that are not archived yet to the archive. It takes more than `needed`, up to half of the
    /// log, so that segments are not needlessly small.
    private mutating func storeEntries(
        through needed: Int, _ retained: RetainedEvents, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        guard !kernel.conditions.isMerging, archive?.isStoring == false, archive?.storeDue == nil,
            let contents = archive?.contents, let stored = archive?.storedThrough
        else { return }
        let log = kernel.cluster.log
        let end = min(kernel.index.end, max(needed, log.start + (log.end - log.start) / 2))
        // The size limit drops whole segments, so they must be small compared to it.
        let size = min(
            ArchiveSegment.targetBytes, max(kernel.archiveLimit, kernel.diskBudget?.protectedBytes ?? 0) / 8 + 1)
        var (position, entries, events) = (log.nextStored(from: stored), EntrySet(), [UInt8]())
        while position < end, events.count < size {
            defer { position = log.nextStored(from: position + 1) }
            guard log.holds(position) else { continue }
            let name = kernel.entryName(at: position)
            // The log may have the last intact copy of an entry that was archived before the start. The archive gets
            // such entries too, and verifies its own copies.
            guard !contents.verified.contains(name.log, name.sequence),
                kernel.index.jsonOffset(at: position) != nil || kernel.head(of: position).kind != .lost
            else { continue }
            if events.isEmpty { events.reserveCapacity(min(size, log.heldBytes) * 9 / 8) }
            entries.insert(name.log, name.sequence...name.sequence)
            guard !kernel.index.isDeleted(position), kernel.index.jsonOffset(at: position) != nil else { continue }
            let (stamp, copies) = (log.stamp(at: position), kernel.index.hasCopies ? kernel.copies(of: position) : [])
            kernel.readEvent(at: position) { json in
                ArchivedEvent.encode(
                    name, time: stamp.time, wallMs: kernel.wallMs(of: stamp),
                    isCanonical: kernel.index.isCanonicalOrStandIn(position),
                    copies: copies.map { kernel.entryName(at: $0) }, writer: log.writer(at: position), json: json,
                    into: &events)
            }
        }
        guard !entries.isEmpty else { return archive!.storedThrough = max(stored, position) }
        (archive!.isStoring, kernel.conditions.isArchiveBusy) = (true, true)
        archive?.isStoreOutdated = false
        submit(
            .store(entries, events: events),
            for: .store(
                through: position, damagedSegments: contents.damagedSegments,
                dropped: archive?.dropped ?? EntrySet()),
            retained, &kernel, &reaction)
    }

    /// Returns the session whose replay has asked for the result, if any.
    mutating func finishJob(
        _ result: ArchiveResult, _ retained: inout RetainedEvents, _ blobs: inout BlobStore, _ kernel: inout Kernel,
        _ reaction: inout Reaction
    ) -> SessionID? {
        let wasFull = archive?.jobs.count ?? 0 >= Quota(ArchiveClient.maximumReads).unreserved
        guard let purpose = archive?.jobs.removeValue(forKey: result.ticket) else { return nil }
        let reader = archive?.readers.removeValue(forKey: result.ticket)
        for (level, text) in result.log { reaction.log(level, text) }
        if let contents = result.contents { adopt(contents: contents, now: reaction.now, &retained, &blobs, kernel) }
        blobs.eraseBlobs(result.erasedBlobs, &kernel)
        if !result.drops.isEmpty { kernel.notifications.occurrences.append(.backlogsDropped(result.drops)) }
        var failure: String?
        if case .failed(let reason) = result.outcome { failure = reason }
        let retry = reaction.now.advanced(milliseconds: ArchiveClient.retryMs)
        switch purpose {
        case .store(let position, let damaged, let dropped):
            (archive!.isStoring, kernel.conditions.isArchiveBusy) = (false, failure != nil)
            if let failure {
                archive?.storeDue = retry
                // A full disk is logged once, and not at each retry.
                if kernel.isDiskFull { break }
                reaction.log(
                    .error, "cannot write history to the disk (\(failure)); the events stay in memory until it works")
            } else if damaged == archive?.contents?.damagedSegments, archive?.isStoreOutdated == false {
                archive?.storedThrough = position
                let rest = archive?.dropped.subtracting(dropped)
                archive?.dropped = rest ?? EntrySet()
            }
            // A request that has not used its answer yet would miss the events that the log may now evict.
            archive?.answers.removeAll()
        case .maintain:
            if let failure { reaction.log(.warning, "cannot maintain the history on the disk (\(failure))") }
            var pauseMs = ArchiveClient.maintenanceMs
            if case .maintained(hasMore: true) = result.outcome { pauseMs = 1 }
            archive?.maintenanceDue = reaction.now.advanced(milliseconds: pauseMs)
        case .storeCopy(let entries):
            archive?.copying.stored(failure == nil ? entries : nil, now: reaction.now)
        case .search(let query, let version):
            answer(query, result.outcome, rulesVersion: version, now: reaction.now, &kernel)
        case .backgroundSearch(let ticket): finishSearch(ticket, result.outcome.page, retained, &kernel, &reaction)
        case .peerSearch(let query, let peer, let ticket):
            respond(to: query, with: result.outcome.page, peer: peer, ticket: ticket, retained, &kernel, &reaction)
        case .replay: break
        case .copy(let peer, let request): sendCopy(result.outcome, to: peer, request: request, &kernel, &reaction)
        case .backlog(let reader):
            var page = BacklogPage(.failure)
            if case .backlog(let found) = result.outcome { page = found }
            finishBacklogRead(page, for: reader, retained, &kernel)
        case .confirm:
            var entries = EntrySet()
            if case .confirmed(let found) = result.outcome { entries = found }
            kernel.notifications.occurrences.append(.archiveConfirmed(entries))
        }
        switch purpose {
        case .search, .backgroundSearch, .peerSearch, .replay, .backlog, .confirm:
            if failure != nil { archive?.failedReads += 1 }
        case .store, .storeCopy, .maintain, .copy: break
        }
        if wasFull || reader != nil { kernel.notifications.wakeups.append(.archive) }
        guard case .replay(let session) = purpose else { return nil }
        return session
    }

    private mutating func adopt(
        contents: ArchiveContents, now: Instant, _ retained: inout RetainedEvents, _ blobs: inout BlobStore,
        _ kernel: borrowing Kernel
    ) {
        let old = exchange(&archive!.contents, with: contents)
        retained.followBlobs(inArchive: contents, in: &blobs)
        // A repeated search would otherwise list events that other searches no longer find.
        if contents.droppedEvents != old?.droppedEvents { archive?.answers.removeAll() }
        if archive?.duplicates.isComplete == false { archive?.duplicates.version = -1 }
        let isOverBudget = kernel.archiveLimit < kernel.settings.archiveBytes && contents.bytes > kernel.archiveLimit
        if contents.needsRepair || isOverBudget, archive?.maintenanceDue != nil {
            archive?.maintenanceDue = now
        }
        guard old.map({ !$0.covered.subtracting(contents.covered).isEmpty }) ?? true else { return }
        // Entries were lost to damage. Some may still be in memory, and peers may have the others.
        archive?.storedThrough = 0
        archive?.isStoreOutdated = true
        archive?.copying.restart()
    }

    /// The answer to a search. If there is none yet, starts the search, and throws with `isAwaited` set.
    mutating func archived(
        _ query: ArchiveQuery, _ retained: RetainedEvents, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) throws(NodeError) -> ArchivePage {
        guard archive?.newestTime ?? 0 > 0 else { return ArchivePage() }
        let version = retained.rules.version
        if let answer = archive?.answers[query], answer.rulesVersion == version, answer.expires > reaction.now {
            return try answer.page.get()
        }
        let owner = kernel.currentRequest.caller.owner
        if archive?.acceptsRead(for: owner) == true, archive?.searching.insert(query).inserted == true {
            archive?.reads += 1
            submit(.search(query), for: .search(query, rulesVersion: version), by: owner, retained, &kernel, &reaction)
        }
        archive?.isAwaited = true
        throw .archiveIsSlow
    }

    /// Whether the handler that has just thrown waits for the archive. Clears that mark.
    package mutating func takeWait() -> Bool {
        guard archive?.isAwaited == true else { return false }
        archive?.isAwaited = false
        return true
    }

    private mutating func answer(
        _ query: ArchiveQuery, _ outcome: ArchiveResult.Outcome, rulesVersion: Int, now: Instant, _ kernel: inout Kernel
    ) {
        var page = Result<ArchivePage, NodeError>.success(ArchivePage())
        if case .page(let found) = outcome { page = .success(found) }
        if case .failed(let reason) = outcome {
            page = .failure(
                .unavailable("this node cannot read its history (\(reason)); retry in a moment or at another node"))
        }
        archive?.searching.remove(query)
        archive?.answers[query] = ArchiveClient.Answer(
            page: page, rulesVersion: rulesVersion, expires: now.advanced(milliseconds: 100))
        kernel.notifications.wakeups.append(.archive)
    }

    func writeMetrics(into out: inout MetricsWriter, _ retained: RetainedEvents, _ kernel: borrowing Kernel) {
        out.counter(
            "pending_dropped_total", "Pending events whose drop this node has announced.",
            kernel.counters.pendingDropped)
        out.counter("backlog_refused_total", "Events refused because a consumer was too far behind.", retained.refused)
        guard let archive = self.archive else { return }
        let contents = archive.contents ?? ArchiveContents()
        out.gauge("archive_bytes", "The size of the history on the disk.", contents.bytes)
        out.gauge("archive_bytes_limit", "The size above which the oldest history is dropped.", kernel.archiveLimit)
        out.gauge("archive_segments", "Files of history on the disk.", contents.segments)
        out.gauge("archive_events", "Events in the history on the disk.", contents.events)
        out.gauge(
            "archive_missing_entries", "Entries that this node has neither in memory nor on its disk.",
            missing(kernel).count)
        out.gauge(
            "archive_missing_pending_entries", "Missing entries that may be pending events of a queue group.",
            unreadableEntries(among: retained.spilledEntries, kernel).count)
        out.counter("archive_reads_total", "Searches and replay steps in the history on the disk.", archive.reads)
        out.counter("archive_read_failures_total", "Reads of the history on the disk that failed.", archive.failedReads)
        out.counter("archive_damaged_total", "Damaged files of history that were found.", contents.damagedSegments)
        out.counter("archive_copied_total", "Entries of history copied from peers.", archive.copying.copied)
        out.counter("archive_dropped_total", "Events dropped at the size limit of the history.", contents.droppedEvents)
    }

    /// Whether the references of archived events are counted, including those that peers are about to supply.
    package func knowsArchivedReferences(_ kernel: borrowing Kernel) -> Bool {
        guard let archive = self.archive else { return true }
        return archive.contents != nil && (!archive.copying.isActive || missing(kernel).isEmpty)
    }
}
