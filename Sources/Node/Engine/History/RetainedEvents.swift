import CRDT
import Gossip
import JSON

/// The mechanisms of retention in memory. The service `Retention` makes the decisions.
///
/// An event lives in up to three places. The *log* has the newest entries in memory. When it evicts a block, the service
/// chooses events to *keep* in memory, because a consumer still waits for them or their policy protects them. A durable
/// node first writes the block to its *archive* (`History`).
struct RetainedEvents: Sendable {
    private(set) var rules = RetentionRules()
    /// Set when a put has changed a document of `rules`.
    private(set) var hasNewRules = false
    /// The backlogs at their limits.
    private(set) var backlogs: [FullBacklog] = []
    /// By rule: how its `max_bytes` is used in memory. Empty if unknown.
    private(set) var usage: [RuleUsage] = []
    /// By `EventKind`: increases whenever events stop being readable in memory.
    private(set) var removals = [Int](repeating: 0, count: EventKind.allCases.count)
    private(set) var refused = 0
    /// By queue group. Without an archive, only those with spilled events.
    private(set) var holds: [String: BacklogHold] = [:]
    /// By queue group: the logs that may have unfinished events outside the memory.
    private(set) var pagedLogs: [String: Set<ReplicaID>] = [:]
    /// False from a change of the whole state until the queue groups have renewed `holds` and `pagedLogs`.
    private(set) var hasHolds = false
    /// The holds when the latest purge or erasure arrived. Groups may pass its events before the archive has counted them.
    private(set) var holdsAtErasure: [String: BacklogHold]?
    private(set) var blobs = EventBlobs()

    /// Reloads the rules, and applies new purges and erasures to the events in memory.
    mutating func readRules(_ history: History, _ blobs: inout BlobStore, _ kernel: inout Kernel) {
        let old = rules
        hasNewRules = false
        rules.read(kernel.documents)
        guard rules.version != old.version else { return }
        if rules.policyVersion != old.policyVersion { (usage, backlogs) = ([], []) }
        var deleted: [Int] = []
        for purge in rules.purged where !old.purged.contains(purge) {
            deleted += positions(matching: purge.pattern, kernel).filter {
                kernel.cluster.log.record(at: $0).time <= purge.time
            }
        }
        for (id, time) in rules.erased where old.erased[id] != time {
            deleted += kernel.index.positions(withID: id).filter { kernel.cluster.log.record(at: $0).time <= time }
            deleted += kernel.index.candidates(trace: Array(id.text.utf8).span.bytes).flatMap {
                [$0] + kernel.copies(of: $0)
            }.filter { enclosesErased($0, kernel) }
        }
        if rules.purged != old.purged {
            deleted += kernel.index.positions(of: .bus).filter { enclosesErased($0, kernel) }
        }
        guard rules.purged != old.purged || rules.erased != old.erased else { return }
        history.noteUnarchivedDrops(among: Set(deleted), self, &kernel)
        holdsAtErasure = hasHolds ? holds : nil
        blobs.eraseBlobs(deleted.flatMap { self.blobs[$0] }.sorted(), &kernel)
        delete(Set(deleted).sorted(), freesIDs: true, &blobs, &kernel)
        if deleted.isEmpty { kernel.note(.eventsDeleted) }
    }

    mutating func noteNewRules() { hasNewRules = true }

    // MARK: - Backlogs and holds

    mutating func refuse(_ backlogs: [FullBacklog]) { self.backlogs = backlogs }

    mutating func countRefusal() { refused += 1 }

    mutating func report(_ usage: [RuleUsage]) { self.usage = usage }

    mutating func setHold(_ hold: BacklogHold?, of group: String) { holds[group] = hold }

    mutating func setPagedLogs(_ logs: Set<ReplicaID>, of group: String) {
        pagedLogs[group] = logs.isEmpty ? nil : logs
    }

    mutating func confirmHolds() { hasHolds = true }

    mutating func doubtHolds() { hasHolds = false }

    // MARK: - Blobs

    /// Releases the blobs of the events that the log has dropped by itself.
    mutating func releaseBlobs(droppedFrom log: borrowing ReplicatedLog, in store: inout BlobStore) {
        blobs.follow(log, in: &store)
    }

    /// Counts the references of an event that has just been indexed. It may have been erased before it arrived.
    @inline(never) mutating func countReferences(
        ofEventAt position: Int, _ blobs: inout BlobStore, _ kernel: inout Kernel
    ) {
        let digests = kernel.readEvent(at: position) { BlobDigest.references(in: $0) }
        guard !kernel.index.isDeleted(position) else { return blobs.eraseBlobs(digests, &kernel) }
        // The store has to see the reference of an upload before that of the event which follows it.
        blobs.countDocumentReferences(&kernel)
        let keeper = kernel.cluster.log.owner(at: position)
        let kept = digests.map { KeptBlob(digest: $0, keeper: keeper) }
        self.blobs.add(kept, at: position, kernel.cluster.log.stamp(at: position), to: &blobs)
    }

    /// Counts the references of the archive's segments.
    mutating func followBlobs(inArchive contents: ArchiveContents, in store: inout BlobStore) {
        blobs.follow(segments: contents.blobs, in: &store)
    }
}

extension RetainedEvents {
    /// The maximum number of events in one entry of the kind `deletion`.
    static let eventsPerDeletion = 8_192

    /// The retention rules that this node's mode lets it enforce.
    func enforcedRules(_ kernel: borrowing Kernel) -> RetentionRules {
        kernel.allows(.delete) ? rules : rules.withoutLimits
    }

    /// The positions of the held events that match a pattern. Scans all events.
    func positions(matching pattern: TopicPattern, _ kernel: borrowing Kernel) -> [Int] {
        var cache = AddressCache<Bool>()
        return EventKind.allCases.filter(pattern.applies).flatMap(kernel.index.positions(of:)).filter { position in
            kernel.withAddress(at: position) { kind, address in
                cache.value(kind, address) { pattern.matches(kind, address) }
            }
                == true
        }
    }

    /// Evicts `evictableBlock`, except the events at these ascending positions.
    mutating func evictBlock(keeping positions: [Int], _ blobs: inout BlobStore, _ kernel: inout Kernel) {
        kernel.index.keep(positions)
        kernel.cluster.evictOldestBlock(keeping: positions)
        kernel.index.drop(held: kernel.cluster.log.start, remembered: kernel.cluster.log.remembered)
        self.blobs.follow(kernel.cluster.log, in: &blobs)
        for kind in removals.indices { removals[kind] += 1 }
    }

    /// Drops kept events from memory. They stay in the archive.
    mutating func release(_ positions: [Int], _ blobs: inout BlobStore, _ kernel: inout Kernel) {
        for position in positions { removals[Int(kernel.index.kind(at: position).rawValue)] += 1 }
        kernel.index.release(positions)
        kernel.cluster.release(positions)
        for position in positions where !kernel.holds(position) { self.blobs.release(position, from: &blobs) }
    }

    /// Hides events from all readers. Those in the log's blocks keep their bytes, because peers that are behind need
    /// every entry.
    mutating func delete(_ positions: [Int], freesIDs: Bool, _ blobs: inout BlobStore, _ kernel: inout Kernel) {
        guard !positions.isEmpty else { return }
        for position in positions { kernel.index.delete(position, freesID: freesIDs) }
        release(positions, &blobs, &kernel)
        kernel.note(.eventsDeleted)
    }

    func deletion(at position: Int, _ body: Range<Int>, _ kernel: borrowing Kernel)
        -> (entries: EntrySet?, dropped: EntrySet?, freesIDs: Bool)
    {
        kernel.cluster.log.read(position) { entry in
            var cursor = ByteCursor(entry.extracting(body))
            let entries = try? EntrySet(&cursor, entry.extracting(body))
            let dropped = try? EntrySet(&cursor, entry.extracting(body))
            return (entries, dropped, cursor.remaining > 0)
        }
    }

    /// The events that the records in the log drop. The archive's files may still have them. Scans all entries.
    func droppedEntries(_ kernel: borrowing Kernel) -> EntrySet {
        var all = EntrySet()
        for position in kernel.cluster.log.start..<kernel.cluster.log.end where kernel.cluster.log.holds(position) {
            guard case let (kind, body) = kernel.head(of: position), kind == .deletion else { continue }
            all.formUnion(deletion(at: position, body, kernel).dropped ?? EntrySet())
        }
        return all
    }

    /// Frees the ids of deleted events that have left the memory within the deduplication window. Scans all such entries.
    func freeEvictedIDs(of entries: EntrySet, _ kernel: inout Kernel) {
        guard entries.list.contains(where: { kernel.cluster.log.heldPosition(of: $0.0, $0.1) == nil }) else { return }
        let evicted =
            kernel.cluster.log
            .remembered..<max(kernel.cluster.log.remembered, min(kernel.cluster.log.start, kernel.index.end))
        for position in evicted where kernel.index.key(at: position) != nil {
            let name = kernel.entryName(at: position)
            guard entries.contains(name.log, name.sequence), !kernel.cluster.log.isKept(position) else { continue }
            kernel.index.delete(position, freesID: true)
        }
    }

    /// Refuses an event that would add to a full backlog.
    func checkBacklogs(_ draft: some EventDraft, _ bytes: RawSpan, _ kernel: borrowing Kernel) throws(NodeError) {
        let stamp = HybridTimestamp(time: 0, replica: kernel.replica)
        let accepted = Acceptance(
            stamp: stamp, sequence: 1, opening: Acceptance.Opening(stamp, wallMs: 0, origin: []), signals: [])
        var text: [UInt8] = []
        let view = draft.render(bytes, id: UUID(high: 0, low: 0), accepted: accepted, into: &text)
        let json = text.span.bytes
        let rule = rules.index(view.kind, json.extracting(view.address))
        guard rules.all[rule].policy.whenFull == .refuse else { return }
        kernel.meter.charge(steps: backlogs.count)
        for backlog in backlogs where backlog.rule ?? rule == rule && backlog.filter.matches(view, json) {
            if let sender = backlog.sender, sender != kernel.currentRequest.caller.rights.sender { continue }
            throw NodeError(.backlogFull, backlog.message)
        }
    }

    /// Like `checkBacklogs`, and counts a refusal.
    @inline(__always) mutating func admitToBacklogs(
        _ draft: some EventDraft, _ bytes: RawSpan, _ kernel: borrowing Kernel
    ) throws(NodeError) {
        guard !backlogs.isEmpty else { return }
        do { try checkBacklogs(draft, bytes, kernel) } catch {
            refused += 1
            throw error
        }
    }

    /// The bodies of the entries that delete events at every node, and for good. Without this record, a restarted or new node
    /// would judge them by the policies and consumers of that later time. The record follows its events in the log, so it is
    /// never evicted before them.
    ///
    /// Archives apply the limits of policies themselves. But they cannot tell which pending events were dropped, so the record
    /// lists those a second time. With `freesIDs`, it ends with one more byte.
    static func deletionRecords(of events: [(name: EntryName, isDropped: Bool)], freesIDs: Bool) -> [[UInt8]] {
        stride(from: 0, to: events.count, by: Self.eventsPerDeletion).map { start in
            var (entries, dropped) = (EntrySet(), EntrySet())
            for (name, isDropped) in events[start...].prefix(Self.eventsPerDeletion) {
                entries.insert(name.log, name.sequence...name.sequence)
                if isDropped { dropped.insert(name.log, name.sequence...name.sequence) }
            }
            var body: [UInt8] = []
            entries.encode(into: &body)
            dropped.encode(into: &body)
            if freesIDs { body.append(1) }
            return body
        }
    }

    /// The spilled entries that some queue group has not finished.
    var spilledEntries: EntrySet {
        holds.values.reduce(into: EntrySet()) { $0.formUnion($1.spilledEntries) }
    }

    /// Adds the next entry of the log, whose `body` is this event, to the index.
    mutating func index(
        _ view: EventView, _ entry: RawSpan, _ body: Range<Int>, at stamp: HybridTimestamp, _ blobs: inout BlobStore,
        _ kernel: inout Kernel
    ) -> EventIndex.Outcome? {
        let (position, json) = (kernel.index.end, entry.extracting(body))
        let hasDeletions = rules.lastDeletion > 0
        let deleted = hasDeletions ? rules.deletionTime(view.id, view.kind, json.extracting(view.address)) : 0
        if deleted > 0, stamp.time > deleted {
            kernel.index.forgetCopies(of: EventKey(view, json), through: deleted, log: kernel.cluster.log)
        }
        let outcome = kernel.index.insert(
            view, json, jsonOffset: body.lowerBound, stamp: stamp, log: kernel.cluster.log)
        if stamp.time <= deleted || hasDeletions && rules.enclosesErased(view, json) {
            kernel.index.delete(position, freesID: true)
        } else if LogEntry.isRedacted(entry) {
            kernel.index.delete(position, freesID: false)
        }
        if view.mayReferToBlobs(json) { countReferences(ofEventAt: position, &blobs, &kernel) }
        return outcome
    }
}
