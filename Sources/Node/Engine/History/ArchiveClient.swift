import CRDT
import Gossip
import JSON

/// The core's side of the archive: its last known contents, and the jobs that it has not finished.
struct ArchiveClient: Sendable {
    /// Why a job was started.
    enum Purpose: Sendable {
        /// Stores the log's entries before a position.
        case store(through: Int, damagedSegments: Int, dropped: EntrySet)
        case storeCopy(entries: Int)
        case maintain
        case search(ArchiveQuery, rulesVersion: Int)
        case backgroundSearch(ticket: Int)
        case peerSearch(ArchiveQuery, peer: ReplicaID, ticket: Int)
        case replay(SessionID)
        case copy(for: ReplicaID, request: UInt64)
        case backlog(BacklogReader)
        case confirm
    }

    /// The result of a search, which waits for its request to run again.
    struct Answer: Sendable {
        let page: Result<ArchivePage, NodeError>
        let rulesVersion: Int
        let expires: Instant
    }

    /// The maximum number of unfinished reads, and of answers. Further readers wait.
    static let maximumReads = 64
    /// The pause after a failed job.
    static let retryMs: UInt64 = 500
    /// The intervals between maintenance steps while there is no known work, and between scrubs of one segment.
    static let maintenanceMs: UInt64 = 1_000, scrubMs: UInt64 = 10_000

    /// Nil until the archive has opened.
    var contents: ArchiveContents?
    /// The log's entries before this position are in the archive.
    var storedThrough = 0
    /// Peers that copy history have requested entries before this position, so those are stored ahead of their eviction.
    var requestedThrough = 0
    /// Dropped events that may still be in the files. The next store removes them, before the log can evict the record of their drop.
    var dropped = EntrySet()
    var jobs: [UInt64: Purpose] = [:]
    /// The owners of the jobs that clients other than operators have started.
    var readers: [UInt64: Owner] = [:]
    var lastTicket: UInt64 = 0
    var isStoring = false
    /// Whether a repair has removed entries since the last store was submitted.
    var isStoreOutdated = false
    /// When a failed store is retried.
    var storeDue: Instant?
    /// Nil while a maintenance step runs.
    var maintenanceDue: Instant? = Instant(microseconds: 0)
    var scrubDue: Instant?
    var searching: Set<ArchiveQuery> = []
    var answers = Cache<ArchiveQuery, Answer>(maximumCount: maximumReads)
    /// Set when a handler has thrown in order to wait for a search.
    var isAwaited = false
    var copying = HistoryCopying()
    var reads = 0, failedReads = 0
    /// `ArchiveContext.duplicates`, and the version of the index that they were read from. They are incomplete while some
    /// original is missing.
    var duplicates: (version: Int, all: [EntryName: ArchiveContext.Duplicate], isComplete: Bool) = (0, [:], true)

    /// No event in the archive has a later hybrid time.
    var newestTime: UInt64 { contents.map { $0.newestTime ?? 0 } ?? .max }

    var acceptsReads: Bool { jobs.count < Self.maximumReads }

    func acceptsRead(for owner: Owner) -> Bool {
        Quota(Self.maximumReads).refusal(to: owner, held: readers.values.count { $0 == owner }, total: jobs.count)
            == nil
    }

    var wake: Instant? { .earliest(.earliest(storeDue, maintenanceDue), copying.due) }

    func checkInvariants() {
        let storeJobs = jobs.values.count { if case .storeCopy = $0 { true } else { false } }
        copying.checkInvariants(storeJobs: storeJobs)
    }
}

extension WaitKey {
    /// A search of the archive has finished.
    package static var archive: WaitKey { .condition("archive", "") }
}

extension Engine {
    /// Whether the log is far beyond its size limit because the archive does not keep up. Writes are refused meanwhile.
    var isArchiveBehind: Bool {
        cluster.log.heldBytes > 2 * cluster.log.retention.bytes + 4 * ArchiveSegment.targetBytes
            && history.archive.map { $0.isStoring || $0.storeDue != nil } ?? false
    }

    @discardableResult
    mutating func submit(
        _ work: ArchiveJob.Work, for purpose: ArchiveClient.Purpose, by owner: Owner = .operator,
        _ reaction: inout Reaction
    )
        -> UInt64
    {
        let ticket = (history.archive?.lastTicket ?? 0) + 1
        history.archive?.lastTicket = ticket
        history.archive?.jobs[ticket] = purpose
        if !owner.isOperator { history.archive?.readers[ticket] = owner }
        var context = ArchiveContext(limitBytes: archiveLimit, protectedBytes: store.budget?.protectedBytes ?? 0)
        (context.rules, context.usage, context.secrets) = (enforcedRules, history.usage, settings.secrets)
        context.declarations = declarations
        (context.dropped, context.holdsAtErasure) = (history.archive?.dropped ?? EntrySet(), history.holdsAtErasure)
        (context.holds, context.activeLogs) = (history.hasHolds && !isLeaving ? history.holds : nil, Set(nonEmptyLogs))
        if history.archive?.duplicates.version != index.lateDuplicatesVersion {
            var (all, isComplete) = ([EntryName: ArchiveContext.Duplicate](), true)
            for (copy, original) in index.lateDuplicates where min(copy, original) >= cluster.log.remembered {
                guard let id = index.key(at: copy)?.id else { continue }
                // A copy gives way only to an original that this node has. Otherwise it may be the last one.
                let name = entryName(at: original)
                if cluster.log.holds(original)
                    || history.archive?.contents?.intact.contains(name.log, name.sequence) == true
                {
                    all[entryName(at: copy)] = ArchiveContext.Duplicate(id: id, original: name)
                } else {
                    isComplete = false
                }
            }
            history.archive?.duplicates = (index.lateDuplicatesVersion, all, isComplete)
        }
        context.duplicates = history.archive?.duplicates.all ?? [:]
        if allows(.deleteByAge) { context.nowMs = nowMs(reaction) }
        reaction.effects.append(.archive(ArchiveJob(ticket: ticket, work, context)))
        return ticket
    }

    /// Starts the jobs that are due. Called once for every input.
    mutating func advanceArchive(_ reaction: inout Reaction) {
        let now = reaction.now
        if let due = history.archive?.maintenanceDue, due <= now {
            let scrubDue = history.archive?.scrubDue
            history.archive?.maintenanceDue = nil
            if scrubDue ?? now <= now { history.archive?.scrubDue = now.advanced(milliseconds: ArchiveClient.scrubMs) }
            history.archive?.answers.removeAll { $0.expires <= now }
            submit(.maintain(scrubs: scrubDue.map { $0 <= now } ?? false), for: .maintain, &reaction)
        }
        if let due = history.archive?.storeDue, due <= now { history.archive?.storeDue = nil }
        let requested = history.archive?.requestedThrough ?? 0
        let needed = max(cluster.log.overdueBlock?.upperBound ?? 0, cluster.log.unorderedEnd, requested)
        if needed > history.archive?.storedThrough ?? 0 { storeEntries(through: needed, &reaction) }
        if let due = history.archive?.copying.due, due <= now { advanceCopying(&reaction) }
    }

    /// Passes the oldest entries that are not archived yet to the archive. It takes more than `needed`, up to half of the
    /// log, so that segments are not needlessly small.
    private mutating func storeEntries(through needed: Int, _ reaction: inout Reaction) {
        guard transfers.merge == nil, history.archive?.isStoring == false, history.archive?.storeDue == nil,
            let contents = history.archive?.contents, let stored = history.archive?.storedThrough
        else { return }
        let log = cluster.log
        let end = min(index.end, max(needed, log.start + (log.end - log.start) / 2))
        // The size limit drops whole segments, so they must be small compared to it.
        let size = min(ArchiveSegment.targetBytes, max(archiveLimit, store.budget?.protectedBytes ?? 0) / 8 + 1)
        var (position, entries, events) = (log.nextStored(from: stored), EntrySet(), [UInt8]())
        while position < end, events.count < size {
            defer { position = log.nextStored(from: position + 1) }
            guard log.holds(position) else { continue }
            let name = entryName(at: position)
            // The log may have the last intact copy of an entry that was archived before the start. The archive gets
            // such entries too, and verifies its own copies.
            guard !contents.verified.contains(name.log, name.sequence),
                index.jsonOffset(at: position) != nil || head(of: position).kind != .lost
            else { continue }
            if events.isEmpty { events.reserveCapacity(min(size, log.heldBytes) * 9 / 8) }
            entries.insert(name.log, name.sequence...name.sequence)
            guard !index.isDeleted(position), index.jsonOffset(at: position) != nil else { continue }
            let (stamp, copies) = (log.stamp(at: position), index.hasCopies ? copies(of: position) : [])
            readEvent(at: position) { json in
                ArchivedEvent.encode(
                    name, time: stamp.time, wallMs: wallMs(of: stamp),
                    isCanonical: index.isCanonicalOrStandIn(position),
                    copies: copies.map { entryName(at: $0) }, writer: log.writer(at: position), json: json,
                    into: &events)
            }
        }
        guard !entries.isEmpty else { return history.archive!.storedThrough = max(stored, position) }
        history.archive?.isStoring = true
        history.archive?.isStoreOutdated = false
        submit(
            .store(entries, events: events),
            for: .store(
                through: position, damagedSegments: contents.damagedSegments,
                dropped: history.archive?.dropped ?? EntrySet()),
            &reaction)
    }

    // MARK: - Results

    package mutating func receive(_ result: ArchiveResult, _ reaction: inout Reaction) {
        let wasFull = history.archive?.jobs.count ?? 0 >= Quota(ArchiveClient.maximumReads).unreserved
        guard let purpose = history.archive?.jobs.removeValue(forKey: result.ticket) else { return }
        let reader = history.archive?.readers.removeValue(forKey: result.ticket)
        for (level, text) in result.log { reaction.log(level, text) }
        if let contents = result.contents { adopt(contents, now: reaction.now) }
        eraseBlobs(result.erasedBlobs)
        if !result.drops.isEmpty { notifications.occurrences.append(.backlogsDropped(result.drops)) }
        var failure: String?
        if case .failed(let reason) = result.outcome { failure = reason }
        let retry = reaction.now.advanced(milliseconds: ArchiveClient.retryMs)
        switch purpose {
        case .store(let position, let damaged, let dropped):
            history.archive?.isStoring = false
            if let failure {
                history.archive?.storeDue = retry
                // A full disk is logged once, and not at each retry.
                if isDiskFull { break }
                reaction.log(
                    .error, "cannot write history to the disk (\(failure)); the events stay in memory until it works")
            } else if damaged == history.archive?.contents?.damagedSegments, history.archive?.isStoreOutdated == false {
                history.archive?.storedThrough = position
                let rest = history.archive?.dropped.subtracting(dropped)
                history.archive?.dropped = rest ?? EntrySet()
            }
            // A request that has not used its answer yet would miss the events that the log may now evict.
            history.archive?.answers.removeAll()
        case .maintain:
            if let failure { reaction.log(.warning, "cannot maintain the history on the disk (\(failure))") }
            var pauseMs = ArchiveClient.maintenanceMs
            if case .maintained(hasMore: true) = result.outcome { pauseMs = 1 }
            history.archive?.maintenanceDue = reaction.now.advanced(milliseconds: pauseMs)
        case .storeCopy(let entries):
            history.archive?.copying.stored(failure == nil ? entries : nil, now: reaction.now)
        case .search(let query, let version): answer(query, result.outcome, rulesVersion: version, now: reaction.now)
        case .backgroundSearch(let ticket): finishSearch(ticket, result.outcome.page, &reaction)
        case .peerSearch(let query, let peer, let ticket):
            respond(to: query, with: result.outcome.page, peer: peer, ticket: ticket, &reaction)
        case .replay(let session): replayed(result, to: session, &reaction)
        case .copy(let peer, let request): sendCopy(result.outcome, to: peer, request: request, &reaction)
        case .backlog(let reader):
            var page = BacklogPage(.failure)
            if case .backlog(let found) = result.outcome { page = found }
            finishBacklogRead(page, for: reader)
        case .confirm:
            var entries = EntrySet()
            if case .confirmed(let found) = result.outcome { entries = found }
            notifications.occurrences.append(.archiveConfirmed(entries))
        }
        switch purpose {
        case .search, .backgroundSearch, .peerSearch, .replay, .backlog, .confirm:
            if failure != nil { history.archive?.failedReads += 1 }
        case .store, .storeCopy, .maintain, .copy: break
        }
        if wasFull || reader != nil { notifications.wakeups.append(.archive) }
    }

    private mutating func adopt(_ contents: ArchiveContents, now: Instant) {
        let old = exchange(&history.archive!.contents, with: contents)
        history.blobs.follow(segments: contents.blobs, in: &blobs)
        // A repeated search would otherwise list events that other searches no longer find.
        if contents.droppedEvents != old?.droppedEvents { history.archive?.answers.removeAll() }
        if history.archive?.duplicates.isComplete == false { history.archive?.duplicates.version = -1 }
        let isOverBudget = archiveLimit < settings.archiveBytes && contents.bytes > archiveLimit
        if contents.needsRepair || isOverBudget, history.archive?.maintenanceDue != nil {
            history.archive?.maintenanceDue = now
        }
        guard old.map({ !$0.covered.subtracting(contents.covered).isEmpty }) ?? true else { return }
        // Entries were lost to damage. Some may still be in memory, and peers may have the others.
        history.archive?.storedThrough = 0
        history.archive?.isStoreOutdated = true
        history.archive?.copying.restart()
    }

    // MARK: - Searches

    /// The answer to a search. If there is none yet, starts the search, and throws with `isAwaited` set.
    mutating func archived(_ query: ArchiveQuery, _ reaction: inout Reaction) throws(NodeError) -> ArchivePage {
        guard history.archive?.newestTime ?? 0 > 0 else { return ArchivePage() }
        let version = history.rules.version
        if let answer = history.archive?.answers[query], answer.rulesVersion == version, answer.expires > reaction.now {
            return try answer.page.get()
        }
        let owner = currentRequest.caller.owner
        if history.archive?.acceptsRead(for: owner) == true, history.archive?.searching.insert(query).inserted == true {
            history.archive?.reads += 1
            submit(.search(query), for: .search(query, rulesVersion: version), by: owner, &reaction)
        }
        history.archive?.isAwaited = true
        throw .archiveIsSlow
    }

    /// Whether the handler that has just thrown waits for the archive. Clears that mark.
    package mutating func takeArchiveWait() -> Bool {
        guard history.archive?.isAwaited == true else { return false }
        history.archive?.isAwaited = false
        return true
    }

    private mutating func answer(
        _ query: ArchiveQuery, _ outcome: ArchiveResult.Outcome, rulesVersion: Int, now: Instant
    ) {
        var page = Result<ArchivePage, NodeError>.success(ArchivePage())
        if case .page(let found) = outcome { page = .success(found) }
        if case .failed(let reason) = outcome {
            page = .failure(
                .unavailable("this node cannot read its history (\(reason)); retry in a moment or at another node"))
        }
        history.archive?.searching.remove(query)
        history.archive?.answers[query] = ArchiveClient.Answer(
            page: page, rulesVersion: rulesVersion, expires: now.advanced(milliseconds: 100))
        notifications.wakeups.append(.archive)
    }

    func writeHistoryMetrics(into out: inout MetricsWriter) {
        out.counter(
            "pending_dropped_total", "Pending events whose drop this node has announced.", counters.pendingDropped)
        out.counter("backlog_refused_total", "Events refused because a consumer was too far behind.", history.refused)
        guard let archive = history.archive else { return }
        let contents = archive.contents ?? ArchiveContents()
        out.gauge("archive_bytes", "The size of the history on the disk.", contents.bytes)
        out.gauge("archive_bytes_limit", "The size above which the oldest history is dropped.", archiveLimit)
        out.gauge("archive_segments", "Files of history on the disk.", contents.segments)
        out.gauge("archive_events", "Events in the history on the disk.", contents.events)
        out.gauge(
            "archive_missing_entries", "Entries that this node has neither in memory nor on its disk.",
            missingHistory.count)
        out.gauge(
            "archive_missing_pending_entries", "Missing entries that may be pending events of a queue group.",
            unreadableEntries(among: spilledEntries).count)
        out.counter("archive_reads_total", "Searches and replay steps in the history on the disk.", archive.reads)
        out.counter("archive_read_failures_total", "Reads of the history on the disk that failed.", archive.failedReads)
        out.counter("archive_damaged_total", "Damaged files of history that were found.", contents.damagedSegments)
        out.counter("archive_copied_total", "Entries of history copied from peers.", archive.copying.copied)
        out.counter("archive_dropped_total", "Events dropped at the size limit of the history.", contents.droppedEvents)
    }
}

extension NodeError {
    /// The response to a request whose wait for the archive has timed out, or that cannot wait.
    package static var archiveIsSlow: NodeError {
        .unavailable("the history on this node's disk did not respond in time; retry in a moment or at another node")
    }
}
