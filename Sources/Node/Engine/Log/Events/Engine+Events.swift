import CRDT
import Gossip
import JSON

/// Accepting, replicating and reading events.
extension Engine {
    // MARK: - Accepting

    /// Accepts one SEMP or bus event, which must be all of the bytes.
    ///
    /// Like all methods that return an `AcceptedEvent`, it leaves the JSON for the client in `scratch`, unless the
    /// request is a dry run.
    mutating func accept(_ bytes: RawSpan, _ reaction: inout Reaction) throws(NodeError) -> AcceptedEvent {
        try checkWritable()
        var fields = EventFields()
        try fields.read(bytes)
        return try accept(fields, bytes, &reaction)
    }

    /// Validates and accepts an event that was scanned in the bytes.
    mutating func accept(
        _ fields: borrowing EventFields, _ bytes: RawSpan, _ reaction: inout Reaction
    ) throws(NodeError) -> AcceptedEvent {
        if fields.isBus { return try accept(bus: try busDraft(fields.bus, bytes), bytes, &reaction) }
        let draft = try SEMPDraft(fields.semp, bytes)
        if let known = try repeated(draft, bytes, reaction) { return known }
        try checkCapacity()
        return try add(draft, bytes, patterns(for: draft, bytes, now: reaction.now), &reaction)
    }

    /// Validates a client's bus event, including its topic and the schema of its data.
    @inline(__always) func busDraft(_ fields: borrowing BusFields, _ bytes: RawSpan) throws(NodeError) -> BusDraft {
        let draft = try BusDraft(fields, bytes)
        guard !JSONText.withCanonical(draft.topic, bytes, { declarations.isReserved($0) }) else {
            throw .invalid(field: "topic", "only nodes may publish on system topics; choose another topic")
        }
        try checkIsNoForgedReview(draft, bytes)
        if !payloadRules.isEmpty { try draft.check(payloadRules, bytes, meter) }
        return draft
    }

    /// Accepts a client's bus event, and stores it unless its topic is live.
    @inline(__always) mutating func accept(
        bus draft: BusDraft, _ bytes: RawSpan, _ reaction: inout Reaction
    ) throws(NodeError) -> AcceptedEvent {
        guard history.rules.hasLiveTopics, JSONText.withCanonical(draft.topic, bytes, { history.rules.isLive($0) })
        else {
            return try accept(draft: draft, bytes, &reaction)
        }
        return try accept(live: draft, bytes, &reaction)
    }

    @inline(never) private mutating func accept(
        live draft: BusDraft, _ bytes: RawSpan, _ reaction: inout Reaction
    ) throws(NodeError) -> AcceptedEvent {
        try checkMayWrite(draft, bytes)
        try currentRequest.liveEvents.check(JSONText.text(draft.topic, bytes))
        guard bytes.byteCount + 4_096 <= LogEntry.maximumBodyBytes else { throw Self.eventTooLarge }
        let accepted = AcceptedEvent(id: draft.id ?? newID(), isNew: true, position: nil, isLive: true)
        guard dryRun == nil else { return accepted }
        let view = render(draft, bytes, id: accepted.id, patterns: [], isLive: true, reaction).view
        let json = scratch
        currentRequest.hasLiveEvent = true
        pass(live: view, json.span.bytes, mayRepeat: draft.id != nil, &reaction)
        return accepted
    }

    /// Accepts a SEMP event of a list, whose request has checked the memory limit.
    mutating func accept(
        listed draft: SEMPDraft, _ bytes: RawSpan, _ reaction: inout Reaction
    ) throws(NodeError) -> AcceptedEvent {
        if let known = try repeated(draft, bytes, reaction) { return known }
        return try add(draft, bytes, patterns(for: draft, bytes, now: reaction.now), &reaction)
    }

    /// Accepts an event of any kind for which the node chooses no signals.
    mutating func accept(
        draft: some EventDraft, _ bytes: RawSpan, _ reaction: inout Reaction
    ) throws(NodeError) -> AcceptedEvent {
        if let known = try repeated(draft, bytes, reaction) { return known }
        return try add(draft, bytes, [], &reaction)
    }

    /// Writes and counts a client's event.
    @inline(__always) private mutating func add(
        _ draft: some EventDraft, _ bytes: RawSpan, _ patterns: [[UInt8]], _ reaction: inout Reaction
    ) throws(NodeError) -> AcceptedEvent {
        if currentRequest.isHandlingClient { try checkDiskSpace() }
        try admitToBacklogs(draft, bytes)
        let id = draft.id ?? newID()
        let position = try writeEvent(draft, bytes, id: id, patterns: patterns, &reaction)
        counters.accepted += 1
        return AcceptedEvent(id: id, isNew: true, position: position)
    }

    /// Appends an event to the local log and applies it. Returns its position; nil in a dry run.
    @discardableResult
    mutating func writeEvent(
        _ draft: some EventDraft, _ bytes: RawSpan, id: UUID, patterns: [[UInt8]] = [], _ reaction: inout Reaction
    ) throws(NodeError) -> Int? {
        let contentBytes = bytes.byteCount + patterns.reduce(0) { $0 + $1.count + 3 }
        guard contentBytes + 4_096 <= LogEntry.maximumBodyBytes else { throw Self.eventTooLarge }
        guard dryRun == nil else {
            try countInDryRun(draft.key(bytes), bytes: contentBytes)
            dryRun?.staged?.append(.event(draft, bytes.array, id))
            return nil
        }
        let (view, stamp) = render(draft, bytes, id: id, patterns: patterns, reaction)
        // The rendered event can be larger than the request body: a chat message also includes names from the path and
        // headers.
        guard scratch.count <= LogEntry.maximumBodyBytes else { throw Self.eventTooLarge }
        return write(view, isNew: draft.id == nil, at: stamp, &reaction)
    }

    private static var eventTooLarge: NodeError {
        NodeError(.tooLarge, "the event is too large together with the signals that it changes; shorten its payload")
    }

    /// Writes a SEMP or bus event that a transaction has staged. The signals that it updates are chosen only now,
    /// because they can depend on the transaction's earlier writes.
    mutating func commit(event draft: some EventDraft, _ bytes: RawSpan, id: UUID, _ reaction: inout Reaction) {
        var touched: [[UInt8]] = []
        if let semp = draft as? SEMPDraft { touched = patterns(for: semp, bytes, now: reaction.now) }
        let (view, stamp) = render(draft, bytes, id: id, patterns: touched, reaction)
        _ = write(view, isNew: draft.id == nil, at: stamp, &reaction)
    }

    /// Stamps an event and renders it into `scratch`.
    @inline(__always) private mutating func render(
        _ draft: some EventDraft, _ bytes: RawSpan, id: UUID, patterns: [[UInt8]], isLive: Bool = false,
        _ reaction: borrowing Reaction
    ) -> (view: EventView, stamp: HybridTimestamp) {
        var acceptance = nextAcceptance(signals: patterns, reaction)
        if isLive { acceptance.sequence = 0 }
        if !patterns.isEmpty {
            acceptance.alpha = draft.ownAlpha(bytes, signals.map, atMs: acceptance.stamp.milliseconds)
            acceptance.rankingClock = rankingClock(for: draft, bytes, patterns: patterns)
        }
        if currentRequest.traceparent != nil, draft.acceptsTraceparent(bytes) {
            acceptance.traceparent = currentRequest.traceparent
        }
        let view = draft.render(bytes, id: id, accepted: acceptance, into: &scratch)
        return (view, acceptance.stamp)
    }

    /// Clears `scratch` and returns the metadata for the next local event.
    private mutating func nextAcceptance(signals patterns: [[UInt8]], _ reaction: borrowing Reaction) -> Acceptance {
        scratch.removeAll(keepingCapacity: true)
        let stamp = nextStamp(now: reaction.now)
        if opening?.milliseconds != stamp.milliseconds || opening?.replica != stamp.replica {
            opening = Acceptance.Opening(stamp, wallMs: wallMs(of: stamp), origin: origin)
        }
        return Acceptance(stamp: stamp, sequence: ownHead + 1, opening: opening!, signals: patterns)
    }

    /// Appends the event that was rendered into `scratch` to the log, indexes and applies it, and returns its position.
    /// Pass `isNew` if the id was just generated, which skips the search for duplicates.
    private mutating func write(
        _ view: EventView, isNew: Bool, at stamp: HybridTimestamp, _ reaction: inout Reaction
    ) -> Int {
        let text = scratch
        let json = text.span.bytes
        let mayRefer = view.mayReferToBlobs(json)
        let writer = mayRefer ? keeperNameOfNewEvent() : nil
        let position = write(view.kind.entryKind, time: stamp.time, body: json, by: writer, &reaction)
        // The JSON is the last part of the entry, which gives its offset.
        let record = cluster.log.record(at: position)
        let offset = Int(record.length) - json.byteCount
        var outcome: EventIndex.Outcome?
        if isNew {
            index.append(view, json, jsonOffset: offset, record)
        } else {
            outcome = index.insert(view, json, jsonOffset: offset, stamp: stamp, log: cluster.log)
        }
        if mayRefer { countReferences(ofEventAt: position) }
        apply(view, json, at: position, outcome, &reaction)
        return position
    }

    /// Recognizes an event that the client has sent before; nil for a new one. Throws if the caller may not send the
    /// event, or if a different event has its id.
    @inline(__always) private mutating func repeated(
        _ draft: some EventDraft, _ bytes: RawSpan, _ reaction: borrowing Reaction
    ) throws(NodeError) -> AcceptedEvent? {
        try checkMayWrite(draft, bytes)
        // Most ids are new, and need no key.
        guard let id = draft.id, index.mayHave(id), let key = draft.key(bytes) else { return nil }
        return try repeated(draft, bytes, key, reaction)
    }

    private mutating func repeated<Draft: EventDraft>(
        _ draft: Draft, _ bytes: RawSpan, _ key: EventKey, _ reaction: borrowing Reaction
    ) throws(NodeError) -> AcceptedEvent? {
        let id = key.id
        meter.charge(steps: index.positions(withID: id).count)
        if history.rules.lastDeletion > 0 {
            let time = draft.withNames(bytes) { address, _ in history.rules.deletionTime(id, Draft.kind, address) }
            index.forgetCopies(of: key, through: time, log: cluster.log)
        }
        guard let known = index.newest(key, log: cluster.log) else { return nil }
        let isHeld = holds(known)
        let stamp = cluster.log.stamp(at: known)
        guard isInWindow(known, reaction) else {
            if index.isDeleted(known) { index.forgetCopies(of: key, through: stamp.time, log: cluster.log) }
            return nil
        }
        guard !isHeld || !index.isImported(known) else {
            throw .conflict("event \(id.text) was imported as history, which is never delivered; send it with a new id")
        }
        let origin = cluster.membership.member(writer(of: stamp))?.name ?? stamp.replica.description
        // Render the client's event with the stored event's metadata. The result is compared with the stored event, or
        // returned in its place if retention has dropped it.
        scratch.removeAll(keepingCapacity: true)
        let view = draft.render(
            bytes, id: id,
            accepted: Acceptance(
                stamp: stamp, sequence: cluster.log.record(at: known).sequence,
                opening: Acceptance.Opening(stamp, wallMs: wallMs(of: stamp), origin: JSONText.canonical(origin)),
                signals: []), into: &scratch)
        let stored = isHeld ? readEvent(at: known) { $0.array } : scratch
        meter.charge(bytes: 4 * stored.count)
        let isSame =
            isHeld
            ? Self.isSameEvent(scratch.span.bytes, stored.span.bytes)
            : index.mayBeSame(known, as: view, scratch.span.bytes)
        guard isSame else {
            throw .conflict(
                "event \(id.text) already exists with different content; use a new id for a different event")
        }
        counters.repeated += 1
        noteRepeat(stamp.replica, cluster.log.record(at: known).sequence)
        // The stored event can have fields that the comparison ignores, such as its signals. A caller who may not read
        // it gets its own version instead.
        if isHeld, isReadable(known, for: currentRequest.caller) { scratch = stored }
        return AcceptedEvent(id: id, isNew: false, position: known)
    }

    /// Whether a new event with the id of the one at a position is its duplicate: while that is held, and for ten minutes in any
    /// case. The index may remember an id for much longer, for example while a member is away.
    func isInWindow(_ position: Int, _ reaction: borrowing Reaction) -> Bool {
        holds(position) || nowMs(reaction) <= cluster.log.stamp(at: position).milliseconds + EventIndex.sameEventMs
    }

    /// Whether two copies have the same content, ignoring the fields that the accepting nodes added.
    private static func isSameEvent(_ a: RawSpan, _ b: RawSpan) -> Bool {
        guard let left = EventView(a), let right = EventView(b) else { return false }
        let same = a.extracting(left.content).withUnsafeBytes { mine in
            b.extracting(right.content).withUnsafeBytes { mine.elementsEqual($0) }
        }
        if same { return true }
        // Skip parsing if the sizes differ too much for the events to be equal: JSON escapes make a text at most six
        // times as long. This keeps a small request from making the node parse a large event.
        let sizes = (left.content.count, right.content.count)
        guard max(sizes.0, sizes.1) <= 8 * min(sizes.0, sizes.1) else { return false }
        // The bytes differ, but the client may only have reordered fields or formatted a number differently.
        func said(_ bytes: RawSpan) -> JSONValue? {
            guard case .object(let members)? = try? JSONValue(bytes) else { return nil }
            let ours = [
                "timestamp", "origin", "replica", "seq", "stamp", "signals", "alpha", "ranking_clock", "traceparent",
            ]
            return .object(members.filter { !ours.contains($0.key) })
        }
        guard let mine = said(a), let theirs = said(b) else { return false }
        return mine.means(theirs)
    }

    // MARK: - Applying

    /// Indexes and applies an event of a peer.
    mutating func apply(event position: Int, _ body: Range<Int>, at stamp: HybridTimestamp, _ reaction: inout Reaction)
    {
        let stored = cluster.log.body(at: position, from: 0)
        let entry = stored.span.bytes
        let json = entry.extracting(body)
        guard let view = EventView(json) else { return skipMalformedEvent() }
        apply(view, json, at: position, insert(view, entry, body, at: stamp), &reaction)
    }

    /// Applies an indexed event to the signals and rankings, delivers it to subscribers, and reports it to the services.
    private mutating func apply(
        _ view: EventView, _ json: RawSpan, at position: Int, _ outcome: EventIndex.Outcome?, _ reaction: inout Reaction
    ) {
        if let outcome {
            settle(outcome, with: position)
            if let sibling = outcome.sibling { compare(position, sibling, view.id, &reaction) }
        } else if view.updatesSignals {
            applyToSignals(view, json, at: position)
        }
        applyToRankings(view, json, at: position)
        let isLive = outcome?.sibling == nil && !view.isImported
        if isLive, !view.kind.isForMembers, !sessions.isSilent { deliver(view, json, at: position, &reaction) }
        if !isLive || notifications.followed.contains(EventKinds(view.kind)) {
            note(.event(AppliedEvent(position: position, view: view, isLive: isLive)))
        }
        if partitions.isWatching, view.kind == .bus { noteHealed(position, view) }
    }

    /// Indexes an event whose effect on the signals a peer's snapshot already includes. If this node knows duplicates
    /// of the event, it corrects the signals so that only the canonical copy (the earliest) counts.
    mutating func indexOnly(_ position: Int, _ body: Range<Int>, at stamp: HybridTimestamp) {
        let stored = cluster.log.body(at: position, from: 0)
        let entry = stored.span.bytes
        guard let view = EventView(entry.extracting(body)) else { return skipMalformedEvent() }
        let outcome = insert(view, entry, body, at: stamp)
        note(.event(AppliedEvent(position: position, view: view, isLive: false)))
        guard let outcome else { return }
        listCopies(of: position)
        for copy in outcome.demoted { retractFromSignals(copy, mayBeAbsent: true) }
        for copy in outcome.promoted where !isInSnapshot(copy) { applyToSignals(copy) }
        if !index.isCanonical(position) { retractFromSignals(position, mayBeAbsent: true) }
    }

    /// Indexes an event and applies it to the signals and rankings, without delivering it to clients.
    mutating func indexAndFold(_ position: Int, _ body: Range<Int>, at stamp: HybridTimestamp) {
        let stored = cluster.log.body(at: position, from: 0)
        let entry = stored.span.bytes
        let json = entry.extracting(body)
        guard let view = EventView(json) else { return skipMalformedEvent() }
        let outcome = insert(view, entry, body, at: stamp)
        note(.event(AppliedEvent(position: position, view: view, isLive: false)))
        if let outcome { settle(outcome, with: position) } else { applyToSignals(view, json, at: position) }
        applyToRankings(view, json, at: position)
    }

    private mutating func skipMalformedEvent() {
        index.skip()
        counters.malformedEvents += 1
    }

    /// Adds the next entry of the log, whose `body` is this event, to the index.
    private mutating func insert(
        _ view: EventView, _ entry: RawSpan, _ body: Range<Int>, at stamp: HybridTimestamp
    ) -> EventIndex.Outcome? {
        let (position, json) = (index.end, entry.extracting(body))
        let hasDeletions = history.rules.lastDeletion > 0
        let deleted = hasDeletions ? history.rules.deletionTime(view.id, view.kind, json.extracting(view.address)) : 0
        if deleted > 0, stamp.time > deleted {
            index.forgetCopies(of: EventKey(view, json), through: deleted, log: cluster.log)
        }
        let outcome = index.insert(view, json, jsonOffset: body.lowerBound, stamp: stamp, log: cluster.log)
        if stamp.time <= deleted || hasDeletions && history.rules.enclosesErased(view, json) {
            index.delete(position, freesID: true)
        } else if LogEntry.isRedacted(entry) {
            index.delete(position, freesID: false)
        }
        if view.mayReferToBlobs(json) { countReferences(ofEventAt: position) }
        return outcome
    }

    /// Corrects the signals after a duplicate event has arrived. Only the copy with the lowest timestamp (the canonical
    /// one) counts, so the effect of a former canonical copy is undone and that of the new one is applied.
    private mutating func settle(_ outcome: EventIndex.Outcome, with copy: Int) {
        listCopies(of: copy)
        for position in outcome.demoted { retractFromSignals(position, mayBeAbsent: position == copy) }
        for position in outcome.promoted { applyToSignals(position) }
        // Undo the duplicate's own effect too. It was not applied here, but a peer's snapshot may have included it.
        if !index.isCanonical(copy) { retractFromSignals(copy, mayBeAbsent: true) }
    }

    /// Reports the other copies of a private event to the services again, so that they learn which copy is canonical.
    private mutating func listCopies(of position: Int) {
        guard index.kind(at: position).isPrivate, let key = index.key(at: position) else { return }
        for copy in index.positions(of: key) where copy != position && cluster.log.holds(copy) {
            guard let view = readEvent(at: copy, { EventView($0) }) else { continue }
            note(.event(AppliedEvent(position: copy, view: view, isLive: false)))
        }
    }

    /// Counts and logs a conflict if two copies of one id differ.
    private mutating func compare(_ position: Int, _ sibling: Int, _ id: UUID, _ reaction: inout Reaction) {
        guard cluster.log.holds(sibling) else { return }
        let same = readEvent(at: position) { a in readEvent(at: sibling) { b in Self.isSameEvent(a, b) } }
        guard !same else { return }
        counters.conflicts += 1
        reaction.effects.append(
            .log(
                .warning,
                "event \(id.text) was accepted twice with different contents; the copy with the lower stamp wins"))
    }

    // MARK: - Reading

    /// Calls `body` with the JSON of an event that is still in the log, without checking any grant. Services use
    /// `LogReader.read`, which checks grants.
    func readEvent<R>(at position: Int, _ body: (RawSpan) -> R) -> R {
        let offset = index.jsonOffset(at: position) ?? 0
        return cluster.log.read(position) { body($0.extracting(offset..<$0.byteCount)) }
    }

    func entryName(at position: Int) -> EntryName {
        let record = cluster.log.record(at: position)
        return EntryName(log: cluster.log.replica(in: Int(record.slot)), sequence: record.sequence)
    }

    /// The other copies of an event, which nodes have accepted under the same id within ten minutes.
    func copies(of position: Int) -> [Int] {
        guard let key = index.key(at: position) else { return [] }
        let copies = index.positions(of: key)
        guard copies.count > 1 else { return [] }
        let time = cluster.log.stamp(at: position).milliseconds
        return copies.filter { copy in
            guard copy != position, copy >= cluster.log.remembered || cluster.log.isKept(copy) else { return false }
            let other = cluster.log.stamp(at: copy).milliseconds
            return max(time, other) - min(time, other) <= EventIndex.sameEventMs
        }
    }

    /// The log and sequence number of an event.
    package func entry(of event: EventKey) -> (log: ReplicaID, sequence: UInt64)? {
        guard let position = index.newest(event, log: cluster.log) else { return nil }
        let record = cluster.log.record(at: position)
        return (cluster.log.replica(in: Int(record.slot)), record.sequence)
    }

}

extension HybridTimestamp {
    /// Parses a stamp or an ISO 8601 time. A time yields the first stamp of that millisecond.
    package init?(stampOrTime text: String, _ leads: Leads) {
        if let stamp = HybridTimestamp(text: text) {
            self = stamp
        } else if let milliseconds = ISOTime.milliseconds(text) {
            self.init(milliseconds: leads.stampMs(atWallMs: milliseconds), replica: ReplicaID(0))
        } else {
            return nil
        }
    }
}
