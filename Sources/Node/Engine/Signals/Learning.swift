import CRDT
import Gossip
import JSON

/// The state that every node derives from SEMP events: the signals and the rankings.
///
/// It chooses the patterns that a new event updates, applies events from the log, and corrects the signals for duplicates.
package struct Learning: Sendable {
    package private(set) var signals: SignalState

    private(set) var rankings: RankingTable

    init(_ signals: SignalState, _ rankings: RankingTable = RankingTable()) {
        (self.signals, self.rankings) = (signals, rankings)
    }

    var byteCount: Int { signals.map.byteCount + rankings.byteCount }

    /// How long a scope's ranking outlives its last change.
    private static let rankingLifetimeMs: UInt64 = 30 * 86_400_000

    /// The patterns of the signals that a new event updates. A dry run returns an upper bound.
    mutating func patterns(for draft: SEMPDraft, _ bytes: RawSpan, now: Instant, _ kernel: inout Kernel) -> [[UInt8]] {
        var found: [[UInt8]] = []
        if let pattern = draft.pattern {
            found = signals.list(of: pattern, bytes)
        } else if draft.type.adjustsSignals {
            found = inheritedPatterns(for: draft, bytes, now: now, kernel)
        }
        kernel.dryRun?.patterns.formUnion(found)
        return found
    }

    private func inheritedPatterns(for draft: SEMPDraft, _ bytes: RawSpan, now: Instant, _ kernel: borrowing Kernel)
        -> [[UInt8]]
    {
        if let parents = draft.parents {
            let inherited = patterns(ofAncestors: SEMPFields.ids(in: parents, bytes), kernel)
            return kernel.dryRun == nil ? inherited : SignalPatterns.upperBound(inherited: inherited)
        }
        let strongest = JSONText.withCanonical(draft.scope, bytes) { scope in
            SignalPatterns.strongest(
                in: scope, of: signals.map, for: kernel.currentRequest.caller, atMs: kernel.cluster.stampMs(now),
                kernel.meter)
        }
        guard let earlier = kernel.dryRun?.patterns else { return strongest }
        return SignalPatterns.upperBound(strongest: strongest, earlier: earlier)
    }

    private func patterns(ofAncestors parents: [UUID?], _ kernel: borrowing Kernel) -> [[UInt8]] {
        var search = SignalPatterns.AncestorSearch(parents: parents)
        while let id = search.next() {
            let readable = kernel.index.uses(of: id, log: kernel.cluster.log).filter {
                kernel.isReadable($0, for: kernel.currentRequest.caller)
            }
            guard let position = readable.first(where: { kernel.index.kind(at: $0) == .semp }) ?? readable.first
            else { return [] }
            kernel.readEvent(at: position) { search.visit($0, kernel.meter) }
        }
        return search.patterns
    }

    /// Applies a copy of an event that has become canonical.
    mutating func applyToSignals(_ position: Int, _ kernel: inout Kernel) {
        guard kernel.cluster.log.holds(position) else { return kernel.counters.unresolvedCopies += 1 }
        let stored = kernel.cluster.log.body(at: position, from: kernel.index.jsonOffset(at: position) ?? 0)
        let json = stored.span.bytes
        if let view = EventView(json) { applyToSignals(view, json, at: position, kernel) }
    }

    /// Applies the event at a position to its signals, and charges its writer for their growth.
    mutating func applyToSignals(_ view: EventView, _ json: RawSpan, at position: Int, _ kernel: borrowing Kernel) {
        let stamp = kernel.cluster.log.stamp(at: position)
        let addedBytes = signals.apply(view, json, at: stamp)
        guard addedBytes > 0 else { return }
        signals.growth.add(addedBytes, to: owner(ofEventAt: position, stamp, kernel), atMs: stamp.milliseconds)
    }

    /// The owner that is charged for the effects of an event that is being applied.
    @inline(__always) func owner(ofEventAt position: Int, _ stamp: HybridTimestamp, _ kernel: borrowing Kernel) -> Owner
    {
        // An entry has no role, and no name without a credential, so the current caller is the better source.
        let isOfCaller = stamp.replica == kernel.cluster.log.me && !kernel.currentRequest.caller.isNode
        guard isOfCaller else { return kernel.cluster.log.owner(at: position) }
        return kernel.currentRequest.caller.isOperator ? .operator : kernel.currentRequest.caller.owner
    }

    /// Undoes the effect of a non-canonical copy of an event on the signals.
    mutating func retractFromSignals(_ position: Int, mayBeAbsent: Bool, _ kernel: inout Kernel) {
        let stamp = kernel.cluster.log.stamp(at: position)
        guard kernel.cluster.log.holds(position) else {
            if !signals.retract(droppedEventAt: stamp), !mayBeAbsent { kernel.counters.unresolvedCopies += 1 }
            return
        }
        let offset = kernel.index.jsonOffset(at: position) ?? 0
        kernel.cluster.log.read(position) { entry in
            let json = entry.extracting(offset..<entry.byteCount)
            guard let view = EventView(json) else { return }
            signals.retract(view, json, at: stamp, mayBeAbsent: mayBeAbsent)
        }
    }

    /// Undoes the effects of all non-canonical copies, which a peer's snapshot may have reintroduced.
    mutating func retractCopies(_ kernel: inout Kernel) {
        let log = kernel.cluster.log
        signals.map.remove(at: Set(kernel.index.copies().map { log.stamp(at: $0) }))
    }

    /// Corrects the signals after a duplicate event has arrived. Only the copy with the lowest timestamp (the canonical
    /// one) counts, so the effect of a former canonical copy is undone and that of the new one is applied.
    mutating func settle(_ outcome: EventIndex.Outcome, with copy: Int, _ kernel: inout Kernel) {
        listCopies(of: copy, &kernel)
        for position in outcome.demoted { retractFromSignals(position, mayBeAbsent: position == copy, &kernel) }
        for position in outcome.promoted { applyToSignals(position, &kernel) }
        // Undo the duplicate's own effect too. It was not applied here, but a peer's snapshot may have included it.
        if !kernel.index.isCanonical(copy) { retractFromSignals(copy, mayBeAbsent: true, &kernel) }
    }

    /// Like `settle(_:with:)`, for a copy whose effect a peer's snapshot includes.
    mutating func settle(_ outcome: EventIndex.Outcome, withCopyInSnapshot position: Int, _ kernel: inout Kernel) {
        listCopies(of: position, &kernel)
        for copy in outcome.demoted { retractFromSignals(copy, mayBeAbsent: true, &kernel) }
        for copy in outcome.promoted where !kernel.isInSnapshot(copy) { applyToSignals(copy, &kernel) }
        if !kernel.index.isCanonical(position) { retractFromSignals(position, mayBeAbsent: true, &kernel) }
    }

    /// Reports the other copies of a private event to the services again, so that they learn which copy is canonical.
    private func listCopies(of position: Int, _ kernel: inout Kernel) {
        guard kernel.index.kind(at: position).isPrivate, let key = kernel.index.key(at: position) else { return }
        for copy in kernel.index.positions(of: key) where copy != position && kernel.cluster.log.holds(copy) {
            guard let view = kernel.readEvent(at: copy, { EventView($0) }) else { continue }
            kernel.note(.event(AppliedEvent(position: copy, view: view, isLive: false)))
        }
    }

    /// Counts the outcome in the event at a position, and charges its writer for the growth. Duplicates count too, because a
    /// sum cannot be undone.
    @inline(__always) mutating func applyToRankings(
        _ view: EventView, _ json: RawSpan, at position: Int, _ kernel: borrowing Kernel
    ) {
        guard view.rankingClock > 0 else { return }
        let stamp = kernel.cluster.log.stamp(at: position)
        let addedBytes = rankings.apply(view, json, at: stamp)
        guard addedBytes > 0 else { return }
        rankings.charge(addedBytes, in: json.extracting(view.address), to: owner(ofEventAt: position, stamp, kernel))
    }

    mutating func apply(ranking position: Int, _ body: Range<Int>, at stamp: HybridTimestamp, _ kernel: inout Kernel) {
        guard let entry = kernel.cluster.log.read(position, { try? RankingEntry($0.extracting(body)) }) else {
            return kernel.counters.malformedPuts += 1
        }
        rankings.apply(entry, at: stamp)
    }

    /// The entry that drops the scopes which no member has changed for 30 days; nil if this node has none to write. The age
    /// counts from the time up to which this node has all writes, so that a member that has just returned can first deliver
    /// its outcomes.
    func expiryOfRankings(_ handover: Handover, _ kernel: borrowing Kernel) -> RankingEntry? {
        let settledMs = kernel.cluster.settledMs
        guard settledMs > Self.rankingLifetimeMs, kernel.allows(.deleteByAge), kernel.awayMembers.isEmpty else {
            return nil
        }
        let time = (settledMs - Self.rankingLifetimeMs) << 16
        guard rankings.hasScope(unchangedAfter: time),
            handover.coordinator(of: Array("rankings".utf8), preferred: nil, kernel) == kernel.replica
        else { return nil }
        return .expire(through: time)
    }

    mutating func advance(toMs ms: UInt64) { signals.growth.advance(toMs: ms) }

    /// See `SignalState.compact`.
    mutating func compact(through time: UInt64, atMost count: Int) -> (folded: Int, hasMore: Bool) {
        let (folded, hasMore) = signals.compact(through: time, atMost: count)
        return (folded, hasMore)
    }

    // MARK: - Snapshots

    mutating func merge(signals chunk: RawSpan, _ join: inout SignalMap.Join) throws(DecodeError) {
        try signals.map.merge(chunk: chunk, &join)
    }

    mutating func merge(growth rows: RawSpan) throws(DecodeError) { try signals.growth.merge(rows: rows) }

    mutating func merge(rankings chunk: RawSpan) throws(DecodeError) { try rankings.merge(chunk: chunk) }

    mutating func finish(_ join: inout SignalMap.Join) { signals.map.finish(&join) }

    mutating func rankingDigest() -> UInt64 { rankings.digest() }

    // MARK: - Watchers

    mutating func watch(_ filters: [Filter], by session: SessionID) throws(NodeError) {
        try signals.feed.watch(filters, by: session)
    }

    mutating func endWatch(of session: SessionID) { signals.feed.endWatch(of: session) }

    /// Lets a watcher get more signals, because its earlier output has left this process.
    mutating func drained(_ session: SessionID) { signals.feed.drained(session) }

    /// Sends changed signals to the watchers that are ready for them, within the budget of this event loop iteration. Stops
    /// at a watcher that reads too slowly, and returns it.
    mutating func sendSignals(to sessions: Sessions, _ kernel: borrowing Kernel, _ reaction: inout Reaction)
        -> SessionID?
    {
        while let step = signals.feed.next(sessions, now: reaction.now, kernel.meter) {
            switch step {
            case .send(let keys, let session): send(signals: keys, to: session, sessions, kernel, &reaction)
            case .overran(let session): return session
            }
        }
        return nil
    }

    private func send(
        signals keys: [SignalFeed.Key], to session: SessionID, _ sessions: Sessions, _ kernel: borrowing Kernel,
        _ reaction: inout Reaction
    ) {
        let (atMs, start) = (kernel.cluster.stampMs(reaction.now), reaction.bytes.count)
        for key in keys {
            sessions.send("signal", to: session, ref: nil, &reaction) { out in
                out.append(key: "data")
                signals.entry(key, atMs: atMs).append(with: signals.defaults, kernel.documents.leads, into: &out)
            }
        }
        kernel.meter.charge(bytes: 2 * (reaction.bytes.count - start))
        reaction.effects.append(.notify(session))
    }
}
