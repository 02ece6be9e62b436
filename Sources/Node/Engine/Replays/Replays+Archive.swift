import CRDT
import Gossip
import JSON

/// Replays events from the archive in stamp order, until the client's cursor has reached the log in memory.
extension Replays {
    /// Continues a client's replay from the archive. Returns nil if it needs no more archived events.
    static func replayArchive(
        _ session: SessionID, _ resume: inout Resume, _ filters: [Filter], _ sessions: Sessions,
        _ retained: RetainedEvents, _ history: inout History, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) -> ResumeStep? {
        if let event = sendPage(session, &resume, sessions, retained, &kernel, &reaction) {
            return .showArchived(event)
        }
        return resume.isWaiting
            || requestPage(session, &resume, filters, sessions, retained, &history, &kernel, &reaction) ? .done : nil
    }

    /// Starts the next read, unless one is running. Returns false if none is needed.
    private static func requestPage(
        _ session: SessionID, _ resume: inout Resume, _ filters: [Filter], _ sessions: Sessions,
        _ retained: RetainedEvents, _ history: inout History, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) -> Bool {
        if let replay = resume.replay, replay.ticket != nil || replay.retryAt ?? reaction.now > reaction.now {
            return true
        }
        guard resume.replay != nil || resume.needsArchive || resume.next < kernel.cluster.log.start else {
            return false
        }
        resume.needsArchive = true
        let owner = sessions.currentCaller(of: session).owner
        guard reportLost(session, &resume, sessions, history, &kernel, &reaction),
            history.archive?.acceptsRead(for: owner) == true
        else {
            return true
        }
        if resume.replay == nil {
            let evicted = EntrySet(
                kernel.cluster.log.gaps(behind: resume.covered).filter {
                    kernel.cluster.log.isBelowFloor($0.replica, $0.to)
                })
            guard !evicted.isEmpty else {
                resume.restart(at: kernel.cluster.log.firstMissing(from: resume.covered))
                return false
            }
            // Take all that the archive has, not only the evicted entries. After a snapshot merge, the log may still hold
            // the causes of evicted events.
            var end = evicted.ends
            for entry in history.archive?.contents?.intact.ends.entries ?? [] {
                end.advance(entry.replica, to: min(entry.sequence, history.archivedHead(of: entry.replica, kernel)))
            }
            let entries = EntrySet(after: resume.covered, through: end)
            resume.replay = ArchiveReplay(
                end: end, entries: entries,
                inMemory: possiblyUnarchivedEvents(among: entries, filters, retained, kernel))
        }
        guard let replay = resume.replay else { return true }
        resume.replay?.ticket = history.read(replay, filters, for: session, by: owner, retained, &kernel, &reaction)
        return true
    }

    /// Finds the events for `ArchiveReplay.inMemory`, newest first. They are those whose policy has limits, and those
    /// that the archive is known to lack.
    private static func possiblyUnarchivedEvents(
        among entries: EntrySet, _ filters: [Filter], unarchived: EntrySet = EntrySet(), _ retained: RetainedEvents,
        _ kernel: borrowing Kernel
    ) -> [StampOrder.Key] {
        var cache = AddressCache<Bool>()
        let positions = kernel.index.positions(from: 0, wanting: filters)
        kernel.meter.charge(steps: positions.count)
        return positions.filter { position in
            let hasLimits = kernel.withAddress(at: position) { kind, address in
                cache.value(kind, address) { retained.rules.all[retained.rules.index(kind, address)].policy.hasLimits }
            }
            guard let hasLimits, hasLimits || !unarchived.isEmpty else { return false }
            let name = kernel.entryName(at: position)
            return (hasLimits ? entries : unarchived).contains(name.log, name.sequence)
        }.map { StampOrder.Key(stamp: kernel.cluster.log.stamp(at: $0), position: $0) }.sorted(by: >)
    }

    /// Damage or the size limit may remove entries from the archive during a replay. The replay then reads them from
    /// memory, because entries that the log still has are neither copied nor reported as a gap.
    private static func noteUnarchived(
        in replay: inout ArchiveReplay, _ filters: [Filter], _ retained: RetainedEvents, _ history: History,
        _ kernel: borrowing Kernel
    ) {
        let unarchived = replay.entries.subtracting(history.archive?.contents?.intact ?? EntrySet())
        let hasGrown = !unarchived.subtracting(replay.unarchived).isEmpty
        replay.unarchived = unarchived
        guard hasGrown else { return }
        var keys = possiblyUnarchivedEvents(among: replay.entries, filters, unarchived: unarchived, retained, kernel)
        if let next = replay.next { keys.removeAll { $0.stamp <= next } }
        replay.inMemory = keys
    }

    /// Adds the events of `replay.inMemory` that belong on a page. If they are many, the page ends earlier.
    private static func complete(
        _ page: inout ArchivePage, from replay: inout ArchiveReplay, _ filters: [Filter], _ kernel: borrowing Kernel
    ) {
        var (added, bytes) = ([ArchivedEvent](), 0)
        while let key = replay.inMemory.last, page.next.map({ key.stamp <= $0 }) ?? true {
            replay.inMemory.removeLast()
            guard kernel.holds(key.position), let event = ArchivedEvent(at: key.position, in: kernel) else { continue }
            if filters.contains(where: { event.isDelivered(by: $0) }) { added.append(event) }
            bytes += event.json.count
            guard bytes >= Archive.replayBytes else { continue }
            page.events.removeAll { $0.stamp > key.stamp }
            page.next = key.stamp
        }
        // The page may now have an event twice. It is sent once, because the first copy advances the cursor.
        if !added.isEmpty { page.events = (page.events + added).sorted(by: ArchivedEvent.isOrdered) }
    }

    /// Notifies the client of lost entries that it has not been told of. Returns false if the replay has to wait.
    private static func reportLost(
        _ session: SessionID, _ resume: inout Resume, _ sessions: Sessions, _ history: History, _ kernel: inout Kernel,
        _ reaction: inout Reaction
    ) -> Bool {
        guard let lost = history.lostEntries(after: resume.covered, kernel) else { return false }
        let new = lost.subtracting(resume.reported)
        guard !new.isEmpty else { return true }
        resume.reported.formUnion(new)
        kernel.counters.gaps += 1
        sendResumed(session, gaps: Resume.Gap.list(new), lost: [], sessions, &reaction)
        return true
    }

    /// The other entries of an archived event. The event lists only those that are in the archive or were known when it was
    /// archived, so this adds those whose ids are in memory.
    private static func knownCopies(of event: ArchivedEvent, _ kernel: borrowing Kernel) -> [EntryName] {
        var copies = event.copies
        for position in kernel.index.positions(of: event.key) {
            let name = kernel.entryName(at: position)
            guard name != event.name, event.timesOfCopies.contains(kernel.cluster.log.stamp(at: position).time) else {
                continue
            }
            copies.append(name)
        }
        return copies
    }

    /// Receives a page of the archive for a client.
    static func replayed(
        _ result: ArchiveResult, to session: SessionID, _ sessions: inout Sessions, _ retained: RetainedEvents,
        _ history: History, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        guard let state = sessions[session], var resume = state.resume, var replay = resume.replay,
            replay.ticket == result.ticket
        else { return }
        defer { sessions.setResume(session, resume) }
        replay.ticket = nil
        // Damage or the size limit may have removed entries from the range of this page.
        guard case .page(var page) = result.outcome, reportLost(session, &resume, sessions, history, &kernel, &reaction)
        else {
            replay.retryAt = reaction.now.advanced(milliseconds: ArchiveClient.retryMs)
            return resume.replay = replay
        }
        let filters: [Filter] = Array(state.filters ?? [.everySEMPEvent])
        noteUnarchived(in: &replay, filters, retained, history, kernel)
        complete(&page, from: &replay, filters, kernel)
        (replay.unsent, replay.next) = (page.events[...], page.next)
        resume.replay = replay
    }

    /// Sends the rest of a page, and then waits until the client has read it. It stops at a chat message and returns it, because
    /// the chat service decides who may see those.
    private static func sendPage(
        _ session: SessionID, _ resume: inout Resume, _ sessions: Sessions, _ retained: RetainedEvents,
        _ kernel: inout Kernel, _ reaction: inout Reaction
    )
        -> ArchivedEvent?
    {
        guard resume.replay?.unsent != nil, let state = sessions[session], var replay = resume.replay.take() else {
            return nil
        }
        var cursor = resume.archiveCursor(kernel.cluster.log)
        while let event = replay.unsent?.popFirst() {
            kernel.meter.charge(steps: 1, bytes: event.json.count)
            let json = event.json
            let copies = knownCopies(of: event, kernel)
            let isKnown =
                resume.covered[event.name.log] >= event.name.sequence
                || copies.contains { resume.covered[$0.log] >= $0.sequence }
                || resume.duplicates.contains(event.name)
            guard !isKnown,
                event.view.kind.isForMembers || kernel.mayRead(event.view, json.span.bytes, for: state.caller),
                !retained.rules.isErased(event)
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
            kernel.counters.replayed += 1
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
