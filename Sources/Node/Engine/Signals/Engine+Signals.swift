import CRDT
import Gossip
import JSON

/// Connects `SignalState` to the log and the sessions.
extension Engine {
    // MARK: - Accepting events

    /// The patterns of the signals that a new event updates. A dry run returns an upper bound.
    mutating func patterns(for draft: SEMPDraft, _ bytes: RawSpan, now: Instant) -> [[UInt8]] {
        var found: [[UInt8]] = []
        if let pattern = draft.pattern {
            found = signals.list(of: pattern, bytes)
        } else if draft.type.adjustsSignals {
            found = inheritedPatterns(for: draft, bytes, now: now)
        }
        dryRun?.patterns.formUnion(found)
        return found
    }

    private func inheritedPatterns(for draft: SEMPDraft, _ bytes: RawSpan, now: Instant) -> [[UInt8]] {
        if let parents = draft.parents {
            let inherited = patterns(ofAncestors: SEMPFields.ids(in: parents, bytes))
            return dryRun == nil ? inherited : SignalPatterns.upperBound(inherited: inherited)
        }
        let strongest = JSONText.withCanonical(draft.scope, bytes) { scope in
            SignalPatterns.strongest(
                in: scope, of: signals.map, for: currentRequest.caller, atMs: cluster.stampMs(now), meter)
        }
        guard let earlier = dryRun?.patterns else { return strongest }
        return SignalPatterns.upperBound(strongest: strongest, earlier: earlier)
    }

    private func patterns(ofAncestors parents: [UUID?]) -> [[UInt8]] {
        var search = SignalPatterns.AncestorSearch(parents: parents)
        while let id = search.next() {
            let readable = index.uses(of: id, log: cluster.log).filter { isReadable($0, for: currentRequest.caller) }
            guard let position = readable.first(where: { index.kind(at: $0) == .semp }) ?? readable.first
            else { return [] }
            readEvent(at: position) { search.visit($0, meter) }
        }
        return search.patterns
    }

    // MARK: - Applying events

    /// Applies a copy of an event that has become canonical.
    mutating func applyToSignals(_ position: Int) {
        guard cluster.log.holds(position) else { return counters.unresolvedCopies += 1 }
        let stored = cluster.log.body(at: position, from: index.jsonOffset(at: position) ?? 0)
        let json = stored.span.bytes
        if let view = EventView(json) { applyToSignals(view, json, at: position) }
    }

    /// Applies the event at a position to its signals, and charges its writer for their growth.
    mutating func applyToSignals(_ view: EventView, _ json: RawSpan, at position: Int) {
        let stamp = cluster.log.stamp(at: position)
        let addedBytes = signals.apply(view, json, at: stamp)
        guard addedBytes > 0 else { return }
        signals.growth.add(addedBytes, to: owner(ofEventAt: position, stamp), atMs: stamp.milliseconds)
    }

    /// The owner that is charged for the effects of an event that is being applied.
    @inline(__always) func owner(ofEventAt position: Int, _ stamp: HybridTimestamp) -> Owner {
        // An entry has no role, and no name without a credential, so the current caller is the better source.
        let isOfCaller = stamp.replica == cluster.log.me && !currentRequest.caller.isNode
        guard isOfCaller else { return cluster.log.owner(at: position) }
        return currentRequest.caller.isOperator ? .operator : currentRequest.caller.owner
    }

    /// Undoes the effect of a non-canonical copy of an event on the signals.
    mutating func retractFromSignals(_ position: Int, mayBeAbsent: Bool) {
        let stamp = cluster.log.stamp(at: position)
        guard cluster.log.holds(position) else {
            if !signals.retract(droppedEventAt: stamp), !mayBeAbsent { counters.unresolvedCopies += 1 }
            return
        }
        let offset = index.jsonOffset(at: position) ?? 0
        cluster.log.read(position) { entry in
            let json = entry.extracting(offset..<entry.byteCount)
            guard let view = EventView(json) else { return }
            signals.retract(view, json, at: stamp, mayBeAbsent: mayBeAbsent)
        }
    }

    /// Undoes the effects of all non-canonical copies, which a peer's snapshot may have reintroduced.
    mutating func retractCopies() {
        let log = cluster.log
        signals.map.remove(at: Set(index.copies().map { log.stamp(at: $0) }))
    }

    // MARK: - Watchers

    /// Sends changed signals to the watchers that are ready for them, within the budget of this event loop iteration.
    mutating func sendSignals(_ reaction: inout Reaction) {
        while let step = signals.feed.next(sessions, now: reaction.now, meter) {
            switch step {
            case .send(let keys, let session): send(signals: keys, to: session, &reaction)
            case .overran(let session): overran(session, mark: nil, &reaction)
            }
        }
        if signals.feed.hasWork { fanOut.wake = reaction.now.advanced(milliseconds: 1) }
    }

    private func send(signals keys: [SignalFeed.Key], to session: SessionID, _ reaction: inout Reaction) {
        let (atMs, start) = (cluster.stampMs(reaction.now), reaction.bytes.count)
        for key in keys {
            send("signal", to: session, ref: nil, &reaction) { out in
                out.append(key: "data")
                signals.entry(key, atMs: atMs).append(with: signals.defaults, documents.leads, into: &out)
            }
        }
        meter.charge(bytes: 2 * (reaction.bytes.count - start))
        reaction.effects.append(.notify(session))
    }
}
