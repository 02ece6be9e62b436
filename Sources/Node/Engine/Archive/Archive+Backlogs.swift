import CRDT
import JSON

/// Keeps the unfinished events of queue groups (`BacklogHold`), and reads them by sequence number.
extension Archive {
    /// Whether a hold exempts an event from a policy's limits, and from the size limit.
    func isHeld(_ event: ArchivedEvent, by hold: BacklogHold, _ whenFull: RetentionPolicy.WhenFull) -> Bool {
        guard hold.isUnfinished(event), hold.whenFull == .refuse || hold.isSpilled(event.name) else { return false }
        // Unless it is spilled, a pending event is also in memory, so its log is active. A backlog whose publishers cannot be refused
        // must not grow on the disk.
        return hold.isSpilled(event.name)
            || whenFull == .refuse && context.activeLogs.contains(event.name.log)
                && event.withAddress { $0 != .bus || !context.declarations.isReserved($1) }
    }

    func isHeld(_ event: ArchivedEvent, _ whenFull: RetentionPolicy.WhenFull) -> Bool {
        context.holds?.values.contains { isHeld(event, by: $0, whenFull) } ?? false
    }

    mutating func isHeld(_ event: ArchivedEvent) -> Bool {
        isHeld(event, context.rules.all[verdict(for: event).rule].policy.whenFull)
    }

    /// Discards the tallies of the segments whose held events may have changed.
    mutating func follow(_ holds: [String: BacklogHold]) {
        guard holds != talliedHolds else { return }
        for name in Set(holds.keys).union(talliedHolds.keys) where holds[name] != talliedHolds[name] {
            let (old, new) = (talliedHolds[name], holds[name])
            if let old, let new, old.whenFull != new.whenFull {
                for at in segments.indices { segments[at].tallies = nil }
            }
            let isWider =
                new.map { $0.filter != old?.filter || old?.settled.subtracting($0.settled).isEmpty != true } ?? false
            for at in segments.indices where isWider || segments[at].held[name] != nil {
                let unsettled = new.map { segments[at].covered.subtracting($0.settled) } ?? EntrySet()
                if unsettled != segments[at].held[name]?.unsettled ?? EntrySet() { segments[at].tallies = nil }
            }
        }
        talliedHolds = holds
    }

    /// Sums up a segment's events by rule, and the held ones separately by group. Returns false without reading any block if
    /// no hold can apply.
    mutating func tallyHeld(
        _ at: Int, _ topics: [ArchiveSegment.Topic], _ files: inout some ArchiveFiles
    ) throws(Failure) -> Bool {
        let covered = segments[at].covered
        let holds = talliedHolds.filter { _, hold in
            Self.mayMatch(topics, [hold.filter]) && !covered.subtracting(hold.settled).isEmpty
        }
        var (tallies, held) = ([Int: ArchiveSegment.TopicTally](), [String: ArchiveSegment.Held]())
        for block in segments[at].blocks.indices where !holds.isEmpty {
            for event in try events(inBlock: block, of: at, &files) {
                let (rule, bytes) = (verdict(for: event).rule, event.json.count)
                var isFree = true
                for (name, hold) in holds where isHeld(event, by: hold, context.rules.all[rule].policy.whenFull) {
                    held[name, default: .init(unsettled: covered.subtracting(hold.settled))].bytes[rule, default: 0] +=
                        bytes
                    isFree = false
                }
                guard isFree else { continue }
                let tally = ArchiveSegment.TopicTally(bytes: bytes, of: event, refersToBlobs: !event.blobs.isEmpty)
                if tallies[rule]?.add(tally) == nil { tallies[rule] = tally }
            }
        }
        hasChanged = true
        segments[at].held = held
        if !holds.isEmpty { segments[at].tallies = tallies }
        return !holds.isEmpty
    }

    /// Records the spilled events that a rewrite has removed, so that the core announces them.
    mutating func noteDrops(among events: [ArchivedEvent]) {
        let holds = context.holdsAtErasure ?? context.holds ?? [:]
        for event in events where context.rules.isErased(event) { drops.add(event, holds) }
    }

    // MARK: - Reading

    /// Reads a page that skips no entry which the archive accounts for. Segments can interleave: one has the pinned events of a
    /// snapshot, and another the entries between them, which were copied later.
    mutating func backlog(_ entries: EntrySet, _ filter: Filter, _ files: inout some ArchiveFiles) throws(Failure)
        -> BacklogPage
    {
        var page = try read(entries, filter, inSegmentWith: entries, &files)
        let skipped = page.skipped(among: entries)
        guard !skipped.isEmpty else { return page }
        let stored = skipped.intersection(segments.reduce(into: EntrySet()) { $0.formUnion($1.covered) })
        guard let first = stored.list.first else { return page }
        // An empty result would mean that the archive lacks the entries, so this must cover the first skipped one.
        let earlier = try read(
            EntrySet(stored.list.filter { $0.replica == first.replica }), filter,
            inSegmentWith: EntrySet([(first.replica, first.from, first.from)]), &files)
        guard earlier.covered.contains(first.replica, first.from) else { return BacklogPage(.failure) }
        page.covered.formUnion(earlier.covered)
        page.events = (page.events + earlier.events).sorted(by: ArchivedEvent.isOrdered)
        page.truncate(before: stored.subtracting(earlier.covered))
        page.truncateToLimits()
        return page
    }

    /// Reads a page from the oldest segment that accounts for any of `wanted`. No policy hides an event here, because the
    /// reader knows better whether it is pending.
    private mutating func read(
        _ entries: EntrySet, _ filter: Filter, inSegmentWith wanted: EntrySet, _ files: inout some ArchiveFiles
    ) throws(Failure) -> BacklogPage {
        var page = BacklogPage()
        guard let at = segments.firstIndex(where: { $0.covered.intersects(wanted) }) else { return page }
        // Remove purged events first. They would not be counted as dropped once the group has passed them.
        if try removeDeleted(from: at, &files) { return try read(entries, filter, inSegmentWith: wanted, &files) }
        page.covered = entries.intersection(segments[at].covered)
        guard Self.mayMatch(try topics(of: at, &files), [filter]) else { return page }
        var (bytes, read) = (0, VersionVector())
        for block in segments[at].blocks.indices {
            guard page.events.count < BacklogPage.events, bytes < BacklogPage.bytes else {
                page.covered = page.covered.intersection(EntrySet(after: VersionVector(), through: read))
                break
            }
            for event in try events(among: page.covered, inBlock: block, of: at, &files) {
                read.advance(event.name.log, to: event.name.sequence)
                guard event.isCanonical, event.isDelivered(by: filter),
                    !context.dropped.contains(event.name.log, event.name.sequence)
                else { continue }
                page.events.append(event)
                bytes += event.json.count
            }
        }
        return page
    }

    /// Reads events back, and returns those that are intact and held. Only these may leave the memory.
    mutating func confirm(_ entries: EntrySet, _ files: inout some ArchiveFiles) throws(Failure) -> EntrySet {
        var found = EntrySet()
        for at in segments.indices where segments[at].covered.intersects(entries) {
            let wanted = entries.intersection(segments[at].covered)
            var rest = wanted.count
            for block in segments[at].blocks.indices where rest > 0 {
                for event in try events(among: wanted, inBlock: block, of: at, &files) {
                    if isHeld(event) { found.insert(event.name.log, event.name.sequence...event.name.sequence) }
                    rest -= 1
                }
            }
        }
        return found
    }

    /// Summaries list blocks by time only, so this remembers the last entries of each block that it has read. It does not read
    /// a block again that ends before all the entries.
    private mutating func events(
        among entries: EntrySet, inBlock block: Int, of at: Int, _ files: inout some ArchiveFiles
    )
        throws(Failure) -> [ArchivedEvent]
    {
        let number = segments[at].number
        if let ends = blockEnds[number]?[block],
            !EntrySet(after: VersionVector(), through: ends).intersects(entries)
        {
            return []
        }
        let events = try events(inBlock: block, of: at, &files)
        var ends = blockEnds.remove(number) ?? [:]
        ends[block] = events.reduce(into: VersionVector()) { $0.advance($1.name.log, to: $1.name.sequence) }
        blockEnds[number] = ends
        return events.filter { entries.contains($0.name.log, $0.name.sequence) }
    }
}
