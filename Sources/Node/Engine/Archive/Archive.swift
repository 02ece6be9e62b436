import CRDT
import Gossip
import JSON

/// The events that a durable node's log has evicted, in indexed, immutable files (docs/internals/archive.md).
///
/// The archive runs outside the core, on a thread of its own, so that no read or write stalls the event loop. It is a
/// set of events keyed by log and sequence number. Segments may overlap in time, because history is also copied from
/// peers; reads merge them in stamp order. Every change writes a new file before it removes an old one.
package struct Archive: Sendable {
    /// The reason why a job has failed.
    enum Failure: Error {
        case files(StoreError)
        /// A checksum is wrong. The segment is marked for repair.
        case damaged(UInt64)
        case malformed(DecodeError)
        /// The node has not loaded its queue groups, so any event may be pending.
        case holdsAreUnknown

        var message: String {
            switch self {
            case .files(let error): error.message
            case .damaged(let number): "history/\(Archive.fileName(number)) is damaged"
            case .malformed(let error): "malformed events (\(error))"
            case .holdsAreUnknown: "the node is starting or stopping"
            }
        }
    }

    /// By the time of their first event.
    var segments: [ArchiveSegment] = []
    var context = ArchiveContext(limitBytes: .max)
    /// By rule: events up to this hybrid time exceed its `max_bytes`.
    var sizeCutoffs: [Int: UInt64] = [:]
    /// By rule: the last cutoff that was computed by reading a segment, and its inputs.
    var lastCutoffs: [Int: (segment: UInt64, excess: Int, time: UInt64)] = [:]
    /// The number of the segment that was last verified.
    var scrubbed: UInt64 = 0
    var droppedEvents = 0
    var log: [(level: LogLevel, text: String)] = []
    /// An export skips damaged blocks, which a node would repair first. It also ignores policies, because it cannot tell which
    /// events are pending.
    var isExporting = false
    /// The holds under which the segments were tallied.
    var talliedHolds: [String: BacklogHold] = [:]
    /// By the numbers of a segment and of a block: the last entry of each log in that block.
    var blockEnds = Cache<UInt64, [Int: VersionVector]>(maximumCount: 32)
    var drops: [BacklogDrop] = []
    private var erasedBlobs: [BlobDigest] = []
    /// Whether a segment may be rewritten just to release blobs. Each scrub allows one such rewrite.
    var mayReleaseBlobs = false
    /// Replaced policies, until the events that they had deleted have left the files.
    var replacedPolicies: [ReplacedPolicies] = []
    private var isOpen = false
    var hasChanged = false
    private var lastNumber: UInt64 = 0
    private var damagedSegments = 0
    private var seal: RecordSeal?
    /// For an address: its rule, and the hybrid time up to which it is purged.
    private var verdicts = AddressCache<(rule: Int, purged: UInt64)>()

    package init() {}

    /// The name of a segment's file in the folder `history`.
    package static func fileName(_ number: UInt64) -> String {
        var digits: [UInt8] = []
        digits.append(hex: number, digits: 16)
        return "segment-" + String(decoding: digits, as: UTF8.self)
    }

    /// The inverse of `fileName`.
    package static func number(ofFile name: String) -> UInt64? {
        name.dropping(prefix: "segment-").flatMap { UInt64($0, radix: 16) }.flatMap { fileName($0) == name ? $0 : nil }
    }

    /// The only entry point. The first job also reads the summaries of all segments.
    package mutating func perform(_ job: ArchiveJob, _ files: inout some ArchiveFiles) -> ArchiveResult {
        var outcome: ArchiveResult.Outcome
        do throws(Failure) {
            if !isOpen { try open(&files) }
            use(job.context)
            outcome = try run(job.work, &files)
        } catch {
            outcome = .failed(error.message)
        }
        let contents = exchange(&hasChanged, with: false) ? contents : nil
        return ArchiveResult(
            ticket: job.ticket, outcome: outcome, contents: contents, drops: exchange(&drops, with: []),
            erasedBlobs: exchange(&erasedBlobs, with: []), log: exchange(&log, with: []))
    }

    /// Rewrites all segments that have purged, erased or dropped events, for a backup. No policy deletes anything.
    static func removeErased(
        _ rules: RetentionRules, dropped: EntrySet, _ secrets: Cluster.Secrets?, from files: inout some ArchiveFiles
    ) throws(StoreError) {
        var (archive, context) = (Archive(), ArchiveContext(limitBytes: .max))
        (context.rules, context.dropped, context.secrets, context.holds) = (rules, dropped, secrets, nil)
        do throws(Failure) {
            try archive.open(&files)
            archive.use(context)
            try archive.removeDropped(&files)
            while try archive.removeDeleted(&files) {}
        } catch {
            throw StoreError(.unreadable, error.message)
        }
    }

    private mutating func run(_ work: ArchiveJob.Work, _ files: inout some ArchiveFiles) throws(Failure)
        -> ArchiveResult.Outcome
    {
        switch work {
        case .store(let entries, let dropped, let events):
            try removeDropped(&files)
            try repair(covering: entries, &files)
            try store(entries, dropped: dropped, events, &files)
            return .stored
        case .search(let query): return .page(try search(query, &files))
        case .replay(let entries, let filters, let start):
            return .page(try replay(entries, filters, after: start, &files))
        case .copy(let entries): return try copy(entries, &files)
        case .backlog(let entries, let filter):
            guard context.holds != nil else { throw .holdsAreUnknown }
            return .backlog(try backlog(entries, filter, &files))
        case .confirm(let entries): return .confirmed(try confirm(entries, &files))
        case .maintain(let scrubs): return .maintained(hasMore: try maintain(scrubs: scrubs, &files))
        }
    }

    var contents: ArchiveContents {
        var found = ArchiveContents(
            segments: segments.count, damagedSegments: damagedSegments, droppedEvents: droppedEvents)
        var dropped = EntrySet()
        for segment in segments {
            found.covered.formUnion(segment.covered)
            if segment.isVerified, !segment.isDamaged { found.verified.formUnion(segment.covered) }
            dropped.formUnion(segment.dropped)
            if segment.eventCount > 0 { found.newestTime = max(found.newestTime ?? 0, segment.times.upperBound) }
            found.bytes += segment.size
            found.events += segment.eventCount
            found.shares.append(segment.shares)
            if !segment.blobs.isEmpty { found.blobs[segment.number] = segment.blobs }
            if segment.isDamaged { found.needsRepair = true }
            if segment.tallies == nil, segment.held.isEmpty { found.untalliedBytes += segment.size }
            for (name, held) in segment.held {
                found.heldBytes[name, default: [:]].merge(held.bytes, uniquingKeysWith: +)
            }
        }
        found.intact = found.covered.subtracting(dropped)
        return found
    }

    // MARK: - Opening

    private mutating func open(_ files: inout some ArchiveFiles) throws(Failure) {
        var (found, unreadable) = ([ArchiveSegment](), [UInt64]())
        do throws(StoreError) {
            for (number, size) in try files.list().sorted(by: { $0.number < $1.number }) {
                lastNumber = max(lastNumber, number)
                if let segment = try ArchiveSegment.load(number, size: size, &files) {
                    found.append(segment)
                } else {
                    unreadable.append(number)
                }
            }
        } catch {
            throw .files(error)
        }
        for number in unreadable {
            report(damageIn: number)
            files.quarantine(number)
        }
        let replaced = Set(found.flatMap(\.replaces))
        for segment in found where replaced.contains(segment.number) { files.remove(segment.number) }
        segments = found.filter { !replaced.contains($0.number) }.sorted(by: Self.isOrdered)
        for segment in segments where segment.isDamaged { report(damageIn: segment.number) }
        (isOpen, hasChanged) = (true, true)
    }

    private static func isOrdered(_ a: ArchiveSegment, _ b: ArchiveSegment) -> Bool {
        (a.times.lowerBound, a.number) < (b.times.lowerBound, b.number)
    }

    private mutating func report(damageIn number: UInt64) {
        damagedSegments += 1
        hasChanged = true
        log.append(
            (
                .error,
                "history/\(Self.fileName(number)) is damaged; this node keeps its intact events, and copies the others from its peers"
            ))
    }

    /// Adopts the core's current rules and keys.
    private mutating func use(_ new: ArchiveContext) {
        if new.rules.policyVersion != context.rules.policyVersion, let newest = contents.newestTime {
            let cutoffs = context.rules.all.indices.map { cutoff(ofRule: $0) }
            replacedPolicies.append(ReplacedPolicies(rules: context.rules, cutoffs: cutoffs, newestTime: newest))
            for at in segments.indices { segments[at].mayHavePurged = true }
        }
        if new.duplicates != context.duplicates {
            let added = new.duplicates.filter { context.duplicates[$0.key] == nil }
            for at in segments.indices {
                let held = added.filter { segments[at].covered.contains($0.key.log, $0.key.sequence) }
                segments[at].mayHaveErased += held.map(\.value.id).sorted()
            }
        }
        if let holds = new.holds { follow(holds) }
        let old = exchange(&context, with: new).rules
        if let secrets = new.secrets {
            if seal == nil { seal = RecordSeal(secrets) } else { seal?.use(secrets) }
        }
        guard new.rules.version != old.version else { return }
        verdicts = AddressCache()
        if new.rules.policyVersion != old.policyVersion { (sizeCutoffs, lastCutoffs) = ([:], [:]) }
        let erased = new.rules.erased.filter { old.erased[$0.key] != $0.value }.keys.sorted()
        for at in segments.indices {
            if new.rules.policyVersion != old.policyVersion { segments[at].tallies = nil }
            if new.rules.purged != old.purged || !erased.isEmpty && segments[at].mayContain(ArchiveSegment.deadLetters)
            {
                segments[at].mayHavePurged = true
            }
            segments[at].mayHaveErased += erased.filter { segments[at].mayContain(ArchiveSegment.hash($0)) }
        }
    }

    // MARK: - Deleted events

    /// The hybrid time up to which, and the wall time before which, the events of a rule are deleted.
    func cutoff(ofRule rule: Int) -> (time: UInt64, wallMs: UInt64) {
        let policy = context.rules.all[rule].policy
        guard !policy.untilAcknowledged else { return (.max, .max) }
        var wallMs: UInt64 = 0
        if let now = context.nowMs, let age = policy.maxAgeMs, now > age { wallMs = now - age }
        return (
            max(sizeCutoffs[rule] ?? 0, rule < context.usage.count ? context.usage[rule].deletedThrough : 0), wallMs
        )
    }

    /// An event's rule, and the hybrid time up to which its address is purged.
    mutating func verdict(for event: ArchivedEvent) -> (rule: Int, purged: UInt64) {
        event.withAddress { [rules = context.rules] kind, address in
            verdicts.value(kind, address) { (rules.index(kind, address), rules.purgeTime(kind, address)) }
        }
    }

    /// Whether a policy, a purge or an erasure has deleted an event. Reads skip it, and the next rewrite removes it.
    mutating func isDeleted(_ event: ArchivedEvent) -> Bool {
        let (rule, purged) = verdict(for: event)
        if event.time <= context.rules.lastDeletion, event.time <= max(purged, context.rules.erased[event.view.id] ?? 0)
        {
            return true
        }
        let json = event.json
        if context.rules.enclosesErased(event.view, json.span.bytes) { return true }
        if context.dropped.contains(event.name.log, event.name.sequence) { return true }
        guard !isExporting else { return false }
        let cutoff = cutoff(ofRule: rule)
        if event.time <= cutoff.time || event.wallMs < cutoff.wallMs, !isHeld(event) { return true }
        return replacedPolicies.contains { old in
            event.withAddress { kind, address in
                old.deletes(kind, address, time: event.time, wallMs: event.wallMs)
                    && !isHeld(event, old.rules.all[old.rules.index(kind, address)].policy.whenFull)
            }
        }
    }

    /// The rules before a change of policies, with their last cutoffs. Events that they had deleted must not reappear under a
    /// longer limit.
    struct ReplacedPolicies: Sendable {
        let rules: RetentionRules
        let cutoffs: [(time: UInt64, wallMs: UInt64)]
        /// The hybrid time of the newest archived event at the change.
        let newestTime: UInt64

        func deletes(_ kind: EventKind, _ address: RawSpan, time: UInt64, wallMs: UInt64) -> Bool {
            let cutoff = cutoffs[rules.index(kind, address)]
            return time <= newestTime && (time <= cutoff.time || wallMs < cutoff.wallMs)
        }
    }

    // MARK: - Reading and writing segments

    /// Reads and decodes a chunk of the segment at an index. Damage marks the segment for repair.
    mutating func read<Value>(
        _ chunk: Range<Int>, of at: Int, _ files: inout some ArchiveFiles,
        _ decode: ([UInt8]) throws(DecodeError) -> Value
    ) throws(Failure) -> Value {
        let (number, bytes): (UInt64, [UInt8])
        number = segments[at].number
        do {
            bytes = try files.read(number, from: segments[at].bodyOffset + chunk.lowerBound, count: chunk.count)
        } catch { throw .files(error) }
        guard let content = segments[at].content(of: bytes, at: chunk.lowerBound) else { throw noteDamage(at) }
        let stored = content.bytes
        guard let plain = content.isSealed ? seal?.open(stored.span.bytes) : stored else {
            throw .files(
                StoreError(
                    .unreadable,
                    "history/\(Self.fileName(number)) is encrypted with a key that this node does not have; "
                        + "pass a saved copy of the file `keys` with --key-file"
                ))
        }
        do { return try decode(plain) } catch { throw noteDamage(at) }
    }

    mutating func noteDamage(_ at: Int) -> Failure {
        if !exchange(&segments[at].isDamaged, with: true) { report(damageIn: segments[at].number) }
        return .damaged(segments[at].number)
    }

    mutating func events(inBlock block: Int, of at: Int, _ files: inout some ArchiveFiles) throws(Failure)
        -> [ArchivedEvent]
    {
        let events = try read(segments[at].blocks[block].chunk, of: at, &files) { (bytes) throws(DecodeError) in
            try ArchivedEvent.decodeAll(bytes, hasView: true)
        }
        return demotingDuplicates(events)
    }

    private func demotingDuplicates(_ events: consuming [ArchivedEvent]) -> [ArchivedEvent] {
        guard !context.duplicates.isEmpty else { return events }
        for at in events.indices {
            if let duplicate = context.duplicates[events[at].name] { events[at].demote(below: duplicate.original) }
        }
        return events
    }

    mutating func topics(of at: Int, _ files: inout some ArchiveFiles) throws(Failure) -> [ArchiveSegment.Topic] {
        try read(segments[at].topics, of: at, &files, ArchiveSegment.topics(in:))
    }

    /// The blocks of a segment that may have events with this hash in the index.
    mutating func blocks(for hash: UInt64, of at: Int, _ files: inout some ArchiveFiles) throws(Failure) -> [Int] {
        guard segments[at].mayContain(hash) else { return [] }
        return try read(segments[at].bucket(of: hash), of: at, &files) {
            [segment = segments[at]] (bytes) throws(DecodeError) in
            try segment.blocks(in: bytes, for: hash)
        }
    }

    private mutating func store(
        _ entries: EntrySet, dropped: EntrySet, _ encoded: [UInt8], _ files: inout some ArchiveFiles
    )
        throws(Failure)
    {
        var new = entries
        for segment in segments where segment.covered.intersects(new) { new = new.subtracting(segment.covered) }
        guard !new.isEmpty else { return }
        let events: [ArchivedEvent]
        do { events = demotingDuplicates(try ArchivedEvent.decodeAll(encoded, hasView: false)) } catch {
            throw .malformed(error)
        }
        try write(
            events.filter { new.contains($0.name.log, $0.name.sequence) }, covering: new,
            dropped: dropped.intersection(new), &files)
    }

    /// Writes a segment with those of the events that are not deleted, and then removes the segments that it replaces.
    mutating func write(
        _ events: [ArchivedEvent], covering covered: EntrySet, dropped: EntrySet,
        replacing old: [UInt64] = [],
        _ files: inout some ArchiveFiles
    ) throws(Failure) {
        // Numbers follow the clock, so that the name of a lost newest file stays free for its copy from a backup.
        lastNumber = max(lastNumber + 1, context.nowMs ?? 0)
        var segment = ArchiveSegment(number: lastNumber)
        (segment.covered, segment.dropped, segment.replaces) = (covered, dropped, old)
        var kept: [ArchivedEvent] = []
        kept.reserveCapacity(events.count)
        for event in events.sorted(by: ArchivedEvent.isOrdered) where event.name != kept.last?.name {
            let isGone =
                context.holds != nil
                ? isDeleted(event)
                : context.rules.isErased(event) || context.dropped.contains(event.name.log, event.name.sequence)
            if !isGone { kept.append(event) }
        }
        let bytes = segment.build(kept, &seal)
        do { try files.write(segment.number, bytes) } catch { throw .files(error) }
        segment.isVerified = true
        segment.omitted = context.dropped.intersection(covered)
        if kept.count < events.count { erasedBlobs += events.filter(context.rules.isErased).flatMap(\.blobs) }
        for number in old { files.remove(number) }
        segments.removeAll { old.contains($0.number) }
        segments.insert(segment, at: segments.partitionPoint { Self.isOrdered(segment, $0) })
        hasChanged = true
    }
}
