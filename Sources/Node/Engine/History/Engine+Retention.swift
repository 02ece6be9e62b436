import CRDT
import Gossip
import JSON

/// The mechanisms of retention in memory. The service `Retention` makes the decisions.
extension Engine {
    /// The retention rules that this node's mode lets it enforce.
    var enforcedRules: RetentionRules { allows(.delete) ? history.rules : history.rules.withoutLimits }

    /// Whether the entry at a position is in memory, and not deleted.
    @inline(__always) func holds(_ position: Int) -> Bool { cluster.log.holds(position) && !index.isDeleted(position) }

    /// The logs that have entries, except those that have ended and left the memory.
    var nonEmptyLogs: [ReplicaID] {
        (0..<cluster.log.slotCount).filter { cluster.log.head(of: $0) > 0 }.map { cluster.log.replica(in: $0) }
    }

    /// Calls `body` with the kind and address of a held event, without parsing it. Nil for any other entry.
    @inline(__always) func withAddress<Result>(at position: Int, _ body: (EventKind, RawSpan) -> Result) -> Result? {
        guard holds(position), index.jsonOffset(at: position) != nil else { return nil }
        return readEvent(at: position) { json in
            guard let start = index.addressOffset(at: position) ?? EventView(json)?.address.lowerBound else {
                return nil
            }
            var end = start
            while case let byte = json.unsafeLoad(fromByteOffset: end, as: UInt8.self), byte != UInt8(ascii: "\"") {
                end += byte == UInt8(ascii: "\\") ? 2 : 1
            }
            return body(index.kind(at: position), json.extracting(start..<end))
        }
    }

    /// The positions of the held events that match a pattern. Scans all events.
    func positions(matching pattern: TopicPattern) -> [Int] {
        var cache = AddressCache<Bool>()
        return EventKind.allCases.filter(pattern.applies).flatMap(index.positions(of:)).filter { position in
            withAddress(at: position) { kind, address in cache.value(kind, address) { pattern.matches(kind, address) } }
                == true
        }
    }

    // MARK: - Evicting

    /// The positions of the block that the log must evict now; nil if there is none, it is not archived yet, or one
    /// of its writes waits for its ack level.
    var evictableBlock: Range<Int>? {
        guard let block = cluster.log.overdueBlock, allows(.read), block.upperBound <= index.end,
            block.upperBound <= history.archive?.storedThrough ?? .max, !acks.hasWaiter(in: block)
        else { return nil }
        return block
    }

    /// Evicts `evictableBlock`, except the events at these ascending positions.
    mutating func evictBlock(keeping positions: [Int]) {
        index.keep(positions)
        cluster.evictOldestBlock(keeping: positions)
        index.drop(held: cluster.log.start, remembered: cluster.log.remembered)
        history.blobs.follow(cluster.log, in: &blobs)
        for kind in history.removals.indices { history.removals[kind] += 1 }
    }

    /// Drops kept events from memory. They stay in the archive.
    mutating func release(_ positions: [Int]) {
        for position in positions { history.removals[Int(index.kind(at: position).rawValue)] += 1 }
        index.release(positions)
        cluster.release(positions)
        for position in positions where !holds(position) { history.blobs.release(position, from: &blobs) }
    }

    /// Hides events from all readers. Those in the log's blocks keep their bytes, because peers that are behind need
    /// every entry.
    mutating func delete(_ positions: [Int], freesIDs: Bool) {
        guard !positions.isEmpty else { return }
        for position in positions { index.delete(position, freesID: freesIDs) }
        release(positions)
        note(.eventsDeleted)
    }

    // MARK: - Recording deletions

    /// The maximum number of events in one entry of the kind `deletion`.
    private static let eventsPerDeletion = 8_192

    /// Deletes held events at every node, and for good. Without this record, a restarted or new node would judge them by the
    /// policies and consumers of that later time. The record follows its events in the log, so it is never evicted before them.
    ///
    /// Archives apply the limits of policies themselves. But they cannot tell which pending events were `dropped`, so the record lists
    /// those a second time.
    mutating func recordDeletion(of positions: [Int], dropped: Set<Int>, _ reaction: inout Reaction) {
        let events = positions.sorted().filter { holds($0) }.map { (entryName(at: $0), dropped.contains($0)) }
        recordDeletion(of: events, freesIDs: false, &reaction)
    }

    /// Takes the names of entries, so a dropped event may also be one that has left the memory. With `freesIDs`, the
    /// record ends with one more byte.
    mutating func recordDeletion(
        of events: [(name: EntryName, isDropped: Bool)], freesIDs: Bool, _ reaction: inout Reaction
    ) {
        guard allows(.write) else { return }
        for start in stride(from: 0, to: events.count, by: Self.eventsPerDeletion) {
            var (entries, droppedEntries) = (EntrySet(), EntrySet())
            for (name, isDropped) in events[start...].prefix(Self.eventsPerDeletion) {
                entries.insert(name.log, name.sequence...name.sequence)
                if isDropped { droppedEntries.insert(name.log, name.sequence...name.sequence) }
            }
            let stamp = nextStamp(now: reaction.now)
            scratch.removeAll(keepingCapacity: true)
            entries.encode(into: &scratch)
            droppedEntries.encode(into: &scratch)
            if freesIDs { scratch.append(1) }
            _ = write(.deletion, time: stamp.time, &reaction)
            applyNewEntries(&reaction)
        }
    }

    private func deletion(at position: Int, _ body: Range<Int>)
        -> (entries: EntrySet?, dropped: EntrySet?, freesIDs: Bool)
    {
        cluster.log.read(position) { entry in
            var cursor = ByteCursor(entry.extracting(body))
            let entries = try? EntrySet(&cursor, entry.extracting(body))
            let dropped = try? EntrySet(&cursor, entry.extracting(body))
            return (entries, dropped, cursor.remaining > 0)
        }
    }

    /// The events that the records in the log drop. The archive's files may still have them. Scans all entries.
    var droppedEntries: EntrySet {
        var all = EntrySet()
        for position in cluster.log.start..<cluster.log.end where cluster.log.holds(position) {
            guard case let (kind, body) = head(of: position), kind == .deletion else { continue }
            all.formUnion(deletion(at: position, body).dropped ?? EntrySet())
        }
        return all
    }

    mutating func apply(deletion position: Int, _ body: Range<Int>) {
        let (entries, dropped, freesIDs) = deletion(at: position, body)
        if let dropped, !dropped.isEmpty {
            history.archive?.dropped.formUnion(dropped)
            notifications.occurrences.append(.eventsDropped(dropped))
        }
        var (positions, budget) = ([Int](), Self.eventsPerDeletion)
        for (log, from, to) in entries?.list ?? [] {
            var sequence = from
            while sequence <= to, budget > 0 {
                if let found = cluster.log.heldPosition(of: log, sequence), found < position, holds(found),
                    index.jsonOffset(at: found) != nil
                {
                    positions.append(found)
                }
                (sequence, budget) = (sequence + 1, budget - 1)
            }
        }
        delete(positions, freesIDs: freesIDs)
        if freesIDs, let entries { freeEvictedIDs(of: entries) }
    }

    /// Frees the ids of deleted events that have left the memory within the deduplication window. Scans all such entries.
    private mutating func freeEvictedIDs(of entries: EntrySet) {
        guard entries.list.contains(where: { cluster.log.heldPosition(of: $0.0, $0.1) == nil }) else { return }
        let evicted = cluster.log.remembered..<max(cluster.log.remembered, min(cluster.log.start, index.end))
        for position in evicted where index.key(at: position) != nil {
            let name = entryName(at: position)
            guard entries.contains(name.log, name.sequence), !cluster.log.isKept(position) else { continue }
            index.delete(position, freesID: true)
        }
    }

    // MARK: - Purges and erasures

    /// Reloads the rules, and applies new purges and erasures to the events in memory.
    mutating func readRetentionRules() {
        let old = history.rules
        history.hasNewRules = false
        history.rules.read(documents)
        guard history.rules.version != old.version else { return }
        if history.rules.policyVersion != old.policyVersion { (history.usage, history.backlogs) = ([], []) }
        var deleted: [Int] = []
        for purge in history.rules.purged where !old.purged.contains(purge) {
            deleted += positions(matching: purge.pattern).filter { cluster.log.record(at: $0).time <= purge.time }
        }
        for (id, time) in history.rules.erased where old.erased[id] != time {
            deleted += index.positions(withID: id).filter { cluster.log.record(at: $0).time <= time }
            deleted += index.candidates(trace: Array(id.text.utf8).span.bytes).flatMap { [$0] + copies(of: $0) }.filter
            { enclosesErased($0) }
        }
        if history.rules.purged != old.purged { deleted += index.positions(of: .bus).filter { enclosesErased($0) } }
        guard history.rules.purged != old.purged || history.rules.erased != old.erased else { return }
        noteUnarchivedDrops(among: Set(deleted))
        history.holdsAtErasure = history.hasHolds ? history.holds : nil
        eraseBlobs(deleted.flatMap { history.blobs[$0] }.sorted())
        delete(Set(deleted).sorted(), freesIDs: true)
        if deleted.isEmpty { note(.eventsDeleted) }
    }

    /// Whether the entry at a position is the dead letter of a purged or erased event. It parses no other event.
    private func enclosesErased(_ position: Int) -> Bool {
        guard index.isDeadLetter(position), holds(position) else { return false }
        return readEvent(at: position) { json in EventView(json).map { history.rules.enclosesErased($0, json) } ?? false
        }
    }

    // MARK: - Backpressure

    /// Refuses an event that would add to a full backlog.
    func checkBacklogs(_ draft: some EventDraft, _ bytes: RawSpan) throws(NodeError) {
        let stamp = HybridTimestamp(time: 0, replica: replica)
        let accepted = Acceptance(
            stamp: stamp, sequence: 1, opening: Acceptance.Opening(stamp, wallMs: 0, origin: []), signals: [])
        var text: [UInt8] = []
        let view = draft.render(bytes, id: UUID(high: 0, low: 0), accepted: accepted, into: &text)
        let json = text.span.bytes
        let rule = history.rules.index(view.kind, json.extracting(view.address))
        guard history.rules.all[rule].policy.whenFull == .refuse else { return }
        meter.charge(steps: history.backlogs.count)
        for backlog in history.backlogs where backlog.rule ?? rule == rule && backlog.filter.matches(view, json) {
            if let sender = backlog.sender, sender != currentRequest.caller.rights.sender { continue }
            throw NodeError(.backlogFull, backlog.message)
        }
    }

    /// Like `checkBacklogs`, and counts a refusal.
    @inline(__always) mutating func admitToBacklogs(_ draft: some EventDraft, _ bytes: RawSpan) throws(NodeError) {
        guard !history.backlogs.isEmpty else { return }
        do { try checkBacklogs(draft, bytes) } catch {
            history.refused += 1
            throw error
        }
    }
}

extension EventIndex {
    /// Frees an id whose earlier copies were purged or erased, so that it can be used again. This covers copies of
    /// which only the id is remembered, and which a purge therefore could not find by their topic.
    mutating func forgetCopies(of key: EventKey, through time: UInt64, log: borrowing ReplicatedLog) {
        for position in time == 0 ? [] : positions(of: key) where log.record(at: position).time <= time {
            delete(position, freesID: true)
        }
    }
}
