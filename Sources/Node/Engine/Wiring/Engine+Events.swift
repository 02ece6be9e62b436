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
        try kernel.checkWritable()
        var fields = EventFields()
        try fields.read(bytes)
        return try accept(fields, bytes, &reaction)
    }

    /// Validates and accepts an event that was scanned in the bytes.
    mutating func accept(
        _ fields: borrowing EventFields, _ bytes: RawSpan, _ reaction: inout Reaction
    ) throws(NodeError) -> AcceptedEvent {
        if fields.isBus { return try accept(bus: try intake.busDraft(fields.bus, bytes, kernel), bytes, &reaction) }
        let draft = try SEMPDraft(fields.semp, bytes)
        if let known = try intake.repeated(draft, bytes, retained, &kernel, reaction) { return known }
        try quotas.checkCapacity(learning, kernel)
        return try add(draft, bytes, learning.patterns(for: draft, bytes, now: reaction.now, &kernel), &reaction)
    }

    /// Accepts a client's bus event, and stores it unless its topic is live.
    @inline(__always) mutating func accept(
        bus draft: BusDraft, _ bytes: RawSpan, _ reaction: inout Reaction
    ) throws(NodeError) -> AcceptedEvent {
        guard retained.rules.hasLiveTopics, JSONText.withCanonical(draft.topic, bytes, { retained.rules.isLive($0) })
        else {
            return try accept(draft: draft, bytes, &reaction)
        }
        return try accept(live: draft, bytes, &reaction)
    }

    @inline(never) private mutating func accept(
        live draft: BusDraft, _ bytes: RawSpan, _ reaction: inout Reaction
    ) throws(NodeError) -> AcceptedEvent {
        try kernel.checkMayWrite(draft, bytes)
        try kernel.currentRequest.liveEvents.check(JSONText.text(draft.topic, bytes))
        guard bytes.byteCount + 4_096 <= LogEntry.maximumBodyBytes else { throw .eventTooLarge }
        let accepted = AcceptedEvent(id: draft.id ?? kernel.newID(), isNew: true, position: nil, isLive: true)
        guard kernel.dryRun == nil else { return accepted }
        let view = intake.render(
            draft, bytes, id: accepted.id, patterns: [], isLive: true, learning, &quotas, &kernel, reaction
        ).view
        let json = kernel.scratch
        kernel.currentRequest.hasLiveEvent = true
        delivery.pass(live: view, json.span.bytes, mayRepeat: draft.id != nil, &sessions, &live, &kernel, &reaction)
        return accepted
    }

    /// Accepts a SEMP event of a list, whose request has checked the memory limit.
    mutating func accept(
        listed draft: SEMPDraft, _ bytes: RawSpan, _ reaction: inout Reaction
    ) throws(NodeError) -> AcceptedEvent {
        if let known = try intake.repeated(draft, bytes, retained, &kernel, reaction) { return known }
        return try add(draft, bytes, learning.patterns(for: draft, bytes, now: reaction.now, &kernel), &reaction)
    }

    /// Accepts an event of any kind for which the node chooses no signals.
    mutating func accept(
        draft: some EventDraft, _ bytes: RawSpan, _ reaction: inout Reaction
    ) throws(NodeError) -> AcceptedEvent {
        if let known = try intake.repeated(draft, bytes, retained, &kernel, reaction) { return known }
        return try add(draft, bytes, [], &reaction)
    }

    /// Writes and counts a client's event.
    @inline(__always) private mutating func add(
        _ draft: some EventDraft, _ bytes: RawSpan, _ patterns: [[UInt8]], _ reaction: inout Reaction
    ) throws(NodeError) -> AcceptedEvent {
        if kernel.currentRequest.isHandlingClient { try kernel.checkDiskSpace() }
        try retained.admitToBacklogs(draft, bytes, kernel)
        let id = draft.id ?? kernel.newID()
        let position = try writeEvent(draft, bytes, id: id, patterns: patterns, &reaction)
        kernel.counters.accepted += 1
        return AcceptedEvent(id: id, isNew: true, position: position)
    }

    /// Appends an event to the local log and applies it. Returns its position; nil in a dry run.
    @discardableResult
    mutating func writeEvent(
        _ draft: some EventDraft, _ bytes: RawSpan, id: UUID, patterns: [[UInt8]] = [], _ reaction: inout Reaction
    ) throws(NodeError) -> Int? {
        let contentBytes = bytes.byteCount + patterns.reduce(0) { $0 + $1.count + 3 }
        guard contentBytes + 4_096 <= LogEntry.maximumBodyBytes else { throw .eventTooLarge }
        guard kernel.dryRun == nil else {
            try kernel.countInDryRun(draft.key(bytes), bytes: contentBytes)
            kernel.dryRun?.staged?.append(.event(draft, bytes.array, id))
            return nil
        }
        let (view, stamp) = intake.render(
            draft, bytes, id: id, patterns: patterns, learning, &quotas, &kernel, reaction)
        // The rendered event can be larger than the request body: a chat message also includes names from the path and
        // headers.
        guard kernel.scratch.count <= LogEntry.maximumBodyBytes else { throw .eventTooLarge }
        return write(view, isNew: draft.id == nil, at: stamp, &reaction)
    }

    /// Writes a SEMP or bus event that a transaction has staged. The signals that it updates are chosen only now,
    /// because they can depend on the transaction's earlier writes.
    mutating func commit(event draft: some EventDraft, _ bytes: RawSpan, id: UUID, _ reaction: inout Reaction) {
        var touched: [[UInt8]] = []
        if let semp = draft as? SEMPDraft { touched = learning.patterns(for: semp, bytes, now: reaction.now, &kernel) }
        let (view, stamp) = intake.render(draft, bytes, id: id, patterns: touched, learning, &quotas, &kernel, reaction)
        _ = write(view, isNew: draft.id == nil, at: stamp, &reaction)
    }

    /// Appends the event that was rendered into `scratch` to the log, indexes and applies it, and returns its position.
    /// Pass `isNew` if the id was just generated, which skips the search for duplicates.
    private mutating func write(
        _ view: EventView, isNew: Bool, at stamp: HybridTimestamp, _ reaction: inout Reaction
    ) -> Int {
        let text = kernel.scratch
        let json = text.span.bytes
        let mayRefer = view.mayReferToBlobs(json)
        let writer = mayRefer ? intake.keeperNameOfNewEvent(kernel) : nil
        let position = kernel.write(view.kind.entryKind, time: stamp.time, body: json, by: writer, &reaction)
        // The JSON is the last part of the entry, which gives its offset.
        let record = kernel.cluster.log.record(at: position)
        let offset = Int(record.length) - json.byteCount
        var outcome: EventIndex.Outcome?
        if isNew {
            kernel.index.append(view, json, jsonOffset: offset, record)
        } else {
            outcome = kernel.index.insert(view, json, jsonOffset: offset, stamp: stamp, log: kernel.cluster.log)
        }
        if mayRefer { retained.countReferences(ofEventAt: position, &blobs, &kernel) }
        apply(view, json, at: position, outcome, &reaction)
        return position
    }

    // MARK: - Applying

    /// Indexes and applies an event of a peer.
    mutating func apply(event position: Int, _ body: Range<Int>, at stamp: HybridTimestamp, _ reaction: inout Reaction)
    {
        let stored = kernel.cluster.log.body(at: position, from: 0)
        let entry = stored.span.bytes
        let json = entry.extracting(body)
        guard let view = EventView(json) else { return kernel.skipMalformedEvent() }
        apply(view, json, at: position, retained.index(view, entry, body, at: stamp, &blobs, &kernel), &reaction)
    }

    /// Applies an indexed event to the signals and rankings, delivers it to subscribers, and reports it to the services.
    private mutating func apply(
        _ view: EventView, _ json: RawSpan, at position: Int, _ outcome: EventIndex.Outcome?, _ reaction: inout Reaction
    ) {
        if let outcome {
            learning.settle(outcome, with: position, &kernel)
            if let sibling = outcome.sibling {
                EventView.reportIfDifferent(position, sibling, view.id, &kernel, &reaction)
            }
        } else if view.updatesSignals {
            learning.applyToSignals(view, json, at: position, kernel)
        }
        learning.applyToRankings(view, json, at: position, kernel)
        let isLive = outcome?.sibling == nil && !view.isImported
        if isLive, !view.kind.isForMembers, !sessions.isSilent {
            delivery.deliver(view, json, at: position, sessions, &kernel, &reaction)
        }
        if !isLive || kernel.notifications.followed.contains(EventKinds(view.kind)) {
            kernel.note(.event(AppliedEvent(position: position, view: view, isLive: isLive)))
        }
        if partitions.isWatching, view.kind == .bus { partitions.noteHealed(position, view, kernel) }
    }
}
