import CRDT
import Gossip
import JSON

/// Turns a client's event into the body of a log entry: validates it, recognizes a repetition, and adds the fields that the
/// accepting node sets. The rendered JSON is left in `Kernel.scratch`.
struct EventIntake: Sendable {
    /// The optional schemas of bus events, by topic and type as canonical JSON text.
    private var payloadRules: [PayloadRule: PayloadSchema] = [:]

    /// The cached JSON of the fields that all local events of the same millisecond have in common.
    private var opening: Acceptance.Opening?

    mutating func enforce(_ rules: [PayloadRule: PayloadSchema]) { payloadRules = rules }
}

extension NodeError {
    static var eventTooLarge: NodeError {
        NodeError(.tooLarge, "the event is too large together with the signals that it changes; shorten its payload")
    }
}

extension EventIntake {
    /// Validates a client's bus event, including its topic and the schema of its data.
    @inline(__always) func busDraft(_ fields: borrowing BusFields, _ bytes: RawSpan, _ kernel: borrowing Kernel)
        throws(NodeError) -> BusDraft
    {
        let draft = try BusDraft(fields, bytes)
        guard !JSONText.withCanonical(draft.topic, bytes, { kernel.declarations.isReserved($0) }) else {
            throw .invalid(field: "topic", "only nodes may publish on system topics; choose another topic")
        }
        try checkIsNoForgedReview(draft, bytes, kernel)
        if !payloadRules.isEmpty { try draft.check(payloadRules, bytes, kernel.meter) }
        return draft
    }

    /// Stamps an event and renders it into `scratch`.
    @inline(__always) mutating func render(
        _ draft: some EventDraft, _ bytes: RawSpan, id: UUID, patterns: [[UInt8]], isLive: Bool = false,
        _ learning: Learning, _ quotas: inout QuotaState, _ kernel: inout Kernel, _ reaction: borrowing Reaction
    ) -> (view: EventView, stamp: HybridTimestamp) {
        var acceptance = nextAcceptance(signals: patterns, &kernel, reaction)
        if isLive { acceptance.sequence = 0 }
        if !patterns.isEmpty {
            acceptance.alpha = draft.ownAlpha(bytes, learning.signals.map, atMs: acceptance.stamp.milliseconds)
            acceptance.rankingClock = quotas.rankingClock(for: draft, bytes, patterns: patterns, learning, kernel)
        }
        if kernel.currentRequest.traceparent != nil, draft.acceptsTraceparent(bytes) {
            acceptance.traceparent = kernel.currentRequest.traceparent
        }
        let view = draft.render(bytes, id: id, accepted: acceptance, into: &kernel.scratch)
        return (view, acceptance.stamp)
    }

    /// Clears `scratch` and returns the metadata for the next local event.
    private mutating func nextAcceptance(
        signals patterns: [[UInt8]], _ kernel: inout Kernel, _ reaction: borrowing Reaction
    ) -> Acceptance {
        kernel.scratch.removeAll(keepingCapacity: true)
        let stamp = kernel.nextStamp(now: reaction.now)
        if opening?.milliseconds != stamp.milliseconds || opening?.replica != stamp.replica {
            opening = Acceptance.Opening(stamp, wallMs: kernel.wallMs(of: stamp), origin: kernel.origin)
        }
        return Acceptance(stamp: stamp, sequence: kernel.ownHead + 1, opening: opening!, signals: patterns)
    }

    /// Recognizes an event that the client has sent before; nil for a new one. Throws if the caller may not send the
    /// event, or if a different event has its id.
    @inline(__always) func repeated(
        _ draft: some EventDraft, _ bytes: RawSpan, _ retained: RetainedEvents, _ kernel: inout Kernel,
        _ reaction: borrowing Reaction
    ) throws(NodeError) -> AcceptedEvent? {
        try kernel.checkMayWrite(draft, bytes)
        // Most ids are new, and need no key.
        guard let id = draft.id, kernel.index.mayHave(id), let key = draft.key(bytes) else { return nil }
        return try repeated(draft, bytes, key, retained, &kernel, reaction)
    }

    private func repeated<Draft: EventDraft>(
        _ draft: Draft, _ bytes: RawSpan, _ key: EventKey, _ retained: RetainedEvents, _ kernel: inout Kernel,
        _ reaction: borrowing Reaction
    ) throws(NodeError) -> AcceptedEvent? {
        let id = key.id
        kernel.meter.charge(steps: kernel.index.positions(withID: id).count)
        if retained.rules.lastDeletion > 0 {
            let time = draft.withNames(bytes) { address, _ in retained.rules.deletionTime(id, Draft.kind, address) }
            kernel.index.forgetCopies(of: key, through: time, log: kernel.cluster.log)
        }
        guard let known = kernel.index.newest(key, log: kernel.cluster.log) else { return nil }
        let isHeld = kernel.holds(known)
        let stamp = kernel.cluster.log.stamp(at: known)
        guard kernel.isInWindow(known, reaction) else {
            if kernel.index.isDeleted(known) {
                kernel.index.forgetCopies(of: key, through: stamp.time, log: kernel.cluster.log)
            }
            return nil
        }
        guard !isHeld || !kernel.index.isImported(known) else {
            throw .conflict("event \(id.text) was imported as history, which is never delivered; send it with a new id")
        }
        let origin = kernel.cluster.membership.member(kernel.writer(of: stamp))?.name ?? stamp.replica.description
        // Render the client's event with the stored event's metadata. The result is compared with the stored event, or
        // returned in its place if retention has dropped it.
        kernel.scratch.removeAll(keepingCapacity: true)
        let view = draft.render(
            bytes, id: id,
            accepted: Acceptance(
                stamp: stamp, sequence: kernel.cluster.log.record(at: known).sequence,
                opening: Acceptance.Opening(
                    stamp, wallMs: kernel.wallMs(of: stamp), origin: JSONText.canonical(origin)),
                signals: []), into: &kernel.scratch)
        let stored = isHeld ? kernel.readEvent(at: known) { $0.array } : kernel.scratch
        kernel.meter.charge(bytes: 4 * stored.count)
        let isSame =
            isHeld
            ? EventView.haveSameContent(kernel.scratch.span.bytes, stored.span.bytes)
            : kernel.index.mayBeSame(known, as: view, kernel.scratch.span.bytes)
        guard isSame else {
            throw .conflict(
                "event \(id.text) already exists with different content; use a new id for a different event")
        }
        kernel.counters.repeated += 1
        kernel.currentRequest.noteRepeat(
            stamp.replica, kernel.cluster.log.record(at: known).sequence, in: kernel.cluster.log)
        // The stored event can have fields that the comparison ignores, such as its signals. A caller who may not read
        // it gets its own version instead.
        if isHeld, kernel.isReadable(known, for: kernel.currentRequest.caller) { kernel.scratch = stored }
        return AcceptedEvent(id: id, isNew: false, position: known)
    }

    /// The name that the entry of the event in `scratch` records instead of the caller's; nil if the event refers to no
    /// blob, or the caller's name identifies its keeper. Every node and the archive derive the keeper from this name.
    @inline(never) func keeperNameOfNewEvent(_ kernel: borrowing Kernel) -> String? {
        let caller = kernel.currentRequest.caller.owner
        guard let keeper = kernel.currentRequest.blobKeeper ?? (caller == .anonymous ? caller : nil),
            keeper.key.text.utf8.count <= LogEntry.maximumByBytes,
            !BlobDigest.references(in: kernel.scratch.span.bytes).isEmpty
        else { return nil }
        return keeper.key.text
    }
}
