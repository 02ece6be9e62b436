import CRDT
import Gossip
import JSON

/// The part of a resuming client's missed events that comes from the archive.
struct ArchiveReplay: Sendable {
    /// The client has every entry up to this vector once the replay is complete.
    let end: VersionVector
    /// The entries to read.
    let entries: EntrySet
    /// The positions of matching events in memory that the archive may lack, because they are pending beyond the limits of their
    /// policy, or among `unarchived`. The oldest is last.
    var inMemory: [StampOrder.Key]
    /// Those of `entries` that the archive lacked when it read the last page.
    var unarchived = EntrySet()
    /// The stamp after which the next read starts.
    var next: HybridTimestamp?
    /// The unfinished read, or the time to repeat a failed one.
    var ticket: UInt64?
    var retryAt: Instant?
    /// The events of the last page that are left to send; nil once it is finished.
    var unsent: ArraySlice<ArchivedEvent>?
}

/// Replays events from the archive in stamp order, until the client's cursor has reached the log in memory.
extension Engine {

    /// The entries after `covered` that are neither in the log nor in the archive. Nil while some may still turn up: the
    /// archive is opening, storing, being repaired or being copied.
    func lostEntries(after covered: VersionVector) -> EntrySet? {
        let evicted = EntrySet(cluster.log.gaps(behind: covered))
        guard !evicted.isEmpty else { return evicted }
        guard let archive = history.archive, let contents = archive.contents, !contents.needsRepair,
            archive.storedThrough >= cluster.log.unorderedEnd,
            !archive.copying.isActive || evicted.subtracting(contents.covered).isEmpty
        else { return nil }
        return evicted.subtracting(contents.intact)
    }

    /// Continues a client's replay from the archive. Returns nil if it needs no more archived events.
    mutating func replayArchive(
        _ session: SessionID, _ resume: inout Resume, _ filters: [Filter], _ reaction: inout Reaction
    ) -> ResumeStep? {
        if let event = sendPage(session, &resume, &reaction) { return .showArchived(event) }
        return resume.isWaiting || requestPage(session, &resume, filters, &reaction) ? .done : nil
    }

    /// Starts the next read, unless one is running. Returns false if none is needed.
    private mutating func requestPage(
        _ session: SessionID, _ resume: inout Resume, _ filters: [Filter], _ reaction: inout Reaction
    ) -> Bool {
        if let replay = resume.replay, replay.ticket != nil || replay.retryAt ?? reaction.now > reaction.now {
            return true
        }
        guard resume.replay != nil || resume.needsArchive || resume.next < cluster.log.start else { return false }
        resume.needsArchive = true
        let owner = caller(of: session).owner
        guard reportLost(session, &resume, &reaction), history.archive?.acceptsRead(for: owner) == true else {
            return true
        }
        if resume.replay == nil {
            let evicted = EntrySet(
                cluster.log.gaps(behind: resume.covered).filter { cluster.log.isBelowFloor($0.replica, $0.to) })
            guard !evicted.isEmpty else {
                resume.restart(at: cluster.log.firstMissing(from: resume.covered))
                return false
            }
            // Take all that the archive has, not only the evicted entries. After a snapshot merge, the log may still hold
            // the causes of evicted events.
            var end = evicted.ends
            for entry in history.archive?.contents?.intact.ends.entries ?? [] {
                end.advance(entry.replica, to: min(entry.sequence, archivedHead(of: entry.replica)))
            }
            let entries = EntrySet(after: resume.covered, through: end)
            resume.replay = ArchiveReplay(
                end: end, entries: entries, inMemory: possiblyUnarchivedEvents(among: entries, filters))
        }
        guard let replay = resume.replay else { return true }
        history.archive?.reads += 1
        resume.replay?.ticket = submit(
            .replay(replay.entries, filters, after: replay.next), for: .replay(session), by: owner, &reaction)
        return true
    }

    /// Finds the events for `ArchiveReplay.inMemory`, newest first. They are those whose policy has limits, and those
    /// that the archive is known to lack.
    private func possiblyUnarchivedEvents(
        among entries: EntrySet, _ filters: [Filter], unarchived: EntrySet = EntrySet()
    ) -> [StampOrder.Key] {
        var cache = AddressCache<Bool>()
        let positions = index.positions(from: 0, wanting: filters)
        meter.charge(steps: positions.count)
        return positions.filter { position in
            let hasLimits = withAddress(at: position) { kind, address in
                cache.value(kind, address) { history.rules.all[history.rules.index(kind, address)].policy.hasLimits }
            }
            guard let hasLimits, hasLimits || !unarchived.isEmpty else { return false }
            let name = entryName(at: position)
            return (hasLimits ? entries : unarchived).contains(name.log, name.sequence)
        }.map { StampOrder.Key(stamp: cluster.log.stamp(at: $0), position: $0) }.sorted(by: >)
    }

    /// Damage or the size limit may remove entries from the archive during a replay. The replay then reads them from
    /// memory, because entries that the log still has are neither copied nor reported as a gap.
    private func noteUnarchived(in replay: inout ArchiveReplay, _ filters: [Filter]) {
        let unarchived = replay.entries.subtracting(history.archive?.contents?.intact ?? EntrySet())
        let hasGrown = !unarchived.subtracting(replay.unarchived).isEmpty
        replay.unarchived = unarchived
        guard hasGrown else { return }
        var keys = possiblyUnarchivedEvents(among: replay.entries, filters, unarchived: unarchived)
        if let next = replay.next { keys.removeAll { $0.stamp <= next } }
        replay.inMemory = keys
    }

    /// Adds the events of `replay.inMemory` that belong on a page. If they are many, the page ends earlier.
    private func complete(_ page: inout ArchivePage, from replay: inout ArchiveReplay, _ filters: [Filter]) {
        var (added, bytes) = ([ArchivedEvent](), 0)
        while let key = replay.inMemory.last, page.next.map({ key.stamp <= $0 }) ?? true {
            replay.inMemory.removeLast()
            guard holds(key.position), let event = ArchivedEvent(at: key.position, in: self) else { continue }
            if filters.contains(where: { event.isDelivered(by: $0) }) { added.append(event) }
            bytes += event.json.count
            guard bytes >= Archive.replayBytes else { continue }
            page.events.removeAll { $0.stamp > key.stamp }
            page.next = key.stamp
        }
        // The page may now have an event twice. It is sent once, because the first copy advances the cursor.
        if !added.isEmpty { page.events = (page.events + added).sorted(by: ArchivedEvent.isOrdered) }
    }

    /// The sequence number up to which the archive has every entry of a log that is still in memory.
    private func archivedHead(of log: ReplicaID) -> UInt64 {
        cluster.log.head(of: log, through: max(history.archive?.storedThrough ?? 0, cluster.log.start) - 1)
    }

    /// Notifies the client of lost entries that it has not been told of. Returns false if the replay has to wait.
    private mutating func reportLost(_ session: SessionID, _ resume: inout Resume, _ reaction: inout Reaction) -> Bool {
        guard let lost = lostEntries(after: resume.covered) else { return false }
        let new = lost.subtracting(resume.reported)
        guard !new.isEmpty else { return true }
        resume.reported.formUnion(new)
        counters.gaps += 1
        sendResumed(session, gaps: Resume.Gap.list(new), lost: [], &reaction)
        return true
    }

    /// The other entries of an archived event. The event lists only those that are in the archive or were known when it was
    /// archived, so this adds those whose ids are in memory.
    private func knownCopies(of event: ArchivedEvent) -> [EntryName] {
        var copies = event.copies
        for position in index.positions(of: event.key) {
            let name = entryName(at: position)
            guard name != event.name, event.timesOfCopies.contains(cluster.log.stamp(at: position).time) else {
                continue
            }
            copies.append(name)
        }
        return copies
    }

    /// Receives a page of the archive for a client.
    mutating func replayed(_ result: ArchiveResult, to session: SessionID, _ reaction: inout Reaction) {
        guard let state = sessions[session], var resume = state.resume, var replay = resume.replay,
            replay.ticket == result.ticket
        else { return }
        defer { sessions.setResume(session, resume) }
        replay.ticket = nil
        // Damage or the size limit may have removed entries from the range of this page.
        guard case .page(var page) = result.outcome, reportLost(session, &resume, &reaction) else {
            replay.retryAt = reaction.now.advanced(milliseconds: ArchiveClient.retryMs)
            return resume.replay = replay
        }
        let filters: [Filter] = Array(state.filters ?? [.everySEMPEvent])
        noteUnarchived(in: &replay, filters)
        complete(&page, from: &replay, filters)
        (replay.unsent, replay.next) = (page.events[...], page.next)
        resume.replay = replay
    }

    /// Sends the rest of a page, and then waits until the client has read it. It stops at a chat message and returns it, because
    /// the chat service decides who may see those.
    private mutating func sendPage(_ session: SessionID, _ resume: inout Resume, _ reaction: inout Reaction)
        -> ArchivedEvent?
    {
        guard resume.replay?.unsent != nil, let state = sessions[session], var replay = resume.replay.take() else {
            return nil
        }
        var cursor = resume.archiveCursor(cluster.log)
        while let event = replay.unsent?.popFirst() {
            meter.charge(steps: 1, bytes: event.json.count)
            let json = event.json
            let copies = knownCopies(of: event)
            let isKnown =
                resume.covered[event.name.log] >= event.name.sequence
                || copies.contains { resume.covered[$0.log] >= $0.sequence }
                || resume.duplicates.contains(event.name)
            guard !isKnown, event.view.kind.isForMembers || mayRead(event.view, json.span.bytes, for: state.caller),
                !history.rules.isErased(event)
            else { continue }
            resume.covered.advance(event.name.log, to: event.name.sequence)
            if resume.duplicates.count < Resume.maximumDuplicates { resume.duplicates.formUnion(copies) }
            guard !event.view.kind.isForMembers else {
                resume.replay = replay
                return event
            }
            cursor.advance(event.name.log, to: event.name.sequence)
            var text: [UInt8] = []
            cursor.encode(into: &text)
            let start = reaction.bytes.count
            EventFrame.open(state.form, text, into: &reaction.bytes)
            reaction.bytes += json
            EventFrame.close(state.form, from: start, cursor: state.wantsCursors ? text : nil, into: &reaction.bytes)
            reaction.effects.append(.send(session, start..<reaction.bytes.count))
            resume.sentBytes += reaction.bytes.count - start
            counters.replayed += 1
        }
        replay.unsent = nil
        if replay.next == nil { resume.covered.merge(replay.end) } else { resume.replay = replay }
        if resume.sentBytes > 0 {
            resume.isWaiting = true
            reaction.effects.append(.notify(session))
        }
        return nil
    }
}
