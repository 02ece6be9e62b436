import CRDT
import Gossip
import JSON

/// The parts of a request's token that were still missing when its wait ended.
package struct UnmetToken: Sendable {
    var behind: [UInt8] = []
    var lost: [UInt8] = []

    package init() {}

    /// Appends these parts and sets the reply's token ranges. The client's new clock, if any, begins at `start`.
    func finish(_ reply: inout Reply, from start: Int, _ bytes: inout [UInt8]) {
        reply.tokens = Reply.Tokens(
            from: start, clock: bytes.count - start, behind: behind.count, lost: lost.count)
        if !behind.isEmpty || !lost.isEmpty { bytes += behind + lost }
    }
}

/// The decision about an incoming request.
package enum RequestAdmission {
    /// Handle the request now.
    case respond(UnmetToken)
    /// Hold the request until `nextWaiter` returns it.
    case wait
    /// The request was refused, and the error response is already among the effects.
    case refused
}

/// Causal tokens (`Hypha-Clock`), which let a client read its own writes when it switches between nodes
/// (docs/reference/events.md#clocks).
///
/// The response to a write carries the write's log position; the response to a read carries this node's version vector.
/// A request with a token waits until this node has caught up with the token. After a timeout, a read is refused and a
/// write is accepted anyway. A lost entry is reported and dropped from the token, and later requests do not wait for
/// it (`LostLogs`).
///
/// An entry is **lost** only if no member of the roster can have it: all of them are present, its log belongs to none
/// of them, and their latest reports lack it. While a member is away, every missing entry is merely **late**. That
/// member may have written it, in a log that this node has never heard of, or may hold the only copy of another node's
/// write. This includes members without a disk, because a partition looks like a crash. A node that is behind a peer
/// reports nothing as lost either, because the peer may have read more of any log and then retired it.
extension TokenWaits {
    /// The approximate limit on response bytes per event loop iteration when many waits end at once. The rest follow in
    /// the next one.
    private static let maximumTurnBytes = 16 << 20

    /// Admits a request, makes it wait for the entries in its token, or refuses it.
    package mutating func admit(
        _ id: RequestID, _ traits: RequestTraits, after token: CompactVector?, _ ack: AckLevel, bodyBytes: Int,
        _ acks: inout Acknowledgements, _ reading: inout ReadPosition, _ kernel: inout Kernel,
        _ reaction: inout Reaction
    ) -> RequestAdmission {
        guard let token, !token.isEmpty, traits.kind == .read || traits.kind == .write else {
            return .respond(UnmetToken())
        }
        reading.refresh(&kernel)
        let (lost, missing) = splitKnownLost(reading.unread(of: token, kernel), now: reaction.now, reading, kernel)
        guard !missing.isEmpty else { return .respond(unmetToken(lost: lost, &kernel)) }
        // A level that cannot be reached is refused at once.
        do throws(NodeError) { _ = try acks.goal(of: ack, &kernel) } catch {
            kernel.refuse(id, error, &reaction)
            return .refused
        }
        kernel.counters.clockWaits += 1
        guard kernel.settings.clockWaitMs > 0, !kernel.isLeaving else {
            let unmet = release(id, traits, missing, knownLost: lost, since: reaction.now, &kernel, &reaction)
            return unmet.map { .respond($0) } ?? .refused
        }
        let waiter = TokenWaits.Waiter(
            id: id, owner: kernel.currentRequest.caller.owner, traits: traits, bodyBytes: bodyBytes, token: missing,
            lost: lost, since: reaction.now, deadline: reaction.now.advanced(milliseconds: kernel.settings.clockWaitMs))
        guard let refusal = pool.refusal(bytes: waiter.heldBytes, to: waiter.owner) else {
            add(waiter)
            // Called only for its side effect: if entries seem lost, it asks the peers for their version vectors now,
            // so that the responses arrive before the request times out.
            _ = splitLost(missing, since: reaction.now, &kernel, &reaction)
            return .wait
        }
        kernel.counters.clockRefused += 1
        kernel.refuse(
            id, .poolIsFull("too many requests (\(count)) are waiting for their Hypha-Clock", refusal), &reaction)
        return .refused
    }

    /// The next request whose entries have arrived or whose wait has timed out; nil if there is none.
    package mutating func nextWaiter(_ reading: inout ReadPosition, _ kernel: inout Kernel, _ reaction: inout Reaction)
        -> (id: RequestID, unmet: UnmetToken)?
    {
        guard !isEmpty else { return nil }
        while reaction.bytes.count < Self.maximumTurnBytes {
            if hasChanged(kernel.cluster.log.digest) {
                look(at: kernel.cluster.log.everKnown, hash: kernel.cluster.log.digest)
            }
            expire(kernel.isLeaving ? nil : reaction.now)
            guard let waiter = next() else { return nil }
            kernel.counters.clockWait.observe(from: waiter.since, to: reaction.now)
            reading.refresh(&kernel)
            let missing = reading.unread(of: waiter.token, kernel)
            if missing.isEmpty { return (waiter.id, unmetToken(lost: waiter.lost, &kernel)) }
            let unmet = release(
                waiter.id, waiter.traits, missing, knownLost: waiter.lost, since: waiter.since, &kernel, &reaction)
            if let unmet { return (waiter.id, unmet) }
        }
        return nil
    }

    /// Handles a timeout. Returns the unmet parts of the token, or nil if the request was refused because of them.
    private mutating func release(
        _ id: RequestID, _ traits: RequestTraits, _ missing: CompactVector, knownLost: CompactVector, since: Instant,
        _ kernel: inout Kernel, _ reaction: inout Reaction
    ) -> UnmetToken? {
        kernel.counters.clockTimeouts += 1
        // Entries count as lost only after the peers were polled for their version vectors, and one request's wait may
        // be too short for that. Accept a poll from the last second, so that a retry can use the poll that the previous
        // attempt started.
        let recently = Instant(microseconds: reaction.now.microseconds - min(reaction.now.microseconds, 1_000_000))
        var (lost, behind) = splitLost(missing, since: min(since, recently), &kernel, &reaction)
        lostLogs.insert(lost)
        lost.merge(knownLost)
        let refusal = traits.kind == .read && !behind.isEmpty ? tooEarly(behind, kernel) : nil
        kernel.counters.clockShortened += behind.shorten { _ in true }
        var unmet = unmetToken(lost: lost, &kernel)
        if !behind.isEmpty { behind.encode(into: &unmet.behind) }
        guard let refusal else { return unmet }
        kernel.refuse(id, refusal, &reaction)
        reaction.updateReply(to: id) { unmet.finish(&$0, from: $1.count, &$1) }
        return nil
    }

    private func unmetToken(lost: consuming CompactVector, _ kernel: inout Kernel) -> UnmetToken {
        var unmet = UnmetToken()
        guard !lost.isEmpty else { return unmet }
        kernel.counters.clockLost += 1
        kernel.counters.clockShortened += lost.shorten { _ in true }
        lost.encode(into: &unmet.lost)
        return unmet
    }

    /// Separates the entries that were reported as lost before, unless they have turned up since.
    private func splitKnownLost(
        _ missing: CompactVector, now: Instant, _ reading: ReadPosition, _ kernel: borrowing Kernel
    ) -> (lost: CompactVector, others: CompactVector) {
        guard !lostLogs.isEmpty, missing.entries.contains(where: lostLogs.contains) else {
            return (CompactVector(), missing)
        }
        let peers = PeerKnowledge.current(now: now, kernel)
        let (lost, others) = missing.split { lostLogs.contains($0) && peers.stillLack($0, own: reading.vector) }
        return (lost, others)
    }

    /// Separates the entries that no member has from those that may still arrive. A peer's last report may be
    /// older than the token, so nothing is lost until all linked peers have answered a poll from `since` or later.
    private func splitLost(
        _ missing: CompactVector, since: Instant, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) -> (lost: CompactVector, behind: CompactVector) {
        let (lost, behind) = missing.split(PeerKnowledge.current(now: reaction.now, kernel).haveLost)
        guard lost.isEmpty || PeerKnowledge.confirmLoss(since: since, &kernel, &reaction) else {
            return (CompactVector(), missing)
        }
        return (lost, behind)
    }

    private func tooEarly(_ behind: CompactVector, _ kernel: borrowing Kernel) -> NodeError {
        let shown = behind.entries.prefix(3).map(\.description).joined(separator: ", ")
        let more = behind.entries.count > 3 ? " and \(behind.entries.count - 3) more" : ""
        return NodeError(
            .clockNotReached,
            "this node has not caught up with Hypha-Clock within \(kernel.settings.clockWaitMs) ms (log \(shown)\(more)); "
                + "retry, use the node that accepted the write, or omit the header to read possibly stale data"
                + (awayAdvice(kernel).map { "; the writes may be at \($0)" } ?? "")
        )
    }

    /// Names the members that are away, and the way to stop waiting for them. Nil if there is none.
    private func awayAdvice(_ kernel: borrowing Kernel) -> String? {
        let away = kernel.awayMembers.map(\.name).sorted()
        guard !away.isEmpty else { return nil }
        let more = away.count > 3 ? " and \(away.count - 3) more" : ""
        return "\(away.prefix(3).joined(separator: ", "))\(more), which this node cannot reach; if a member will not "
            + "return, replace it or run `hypha member remove`"
    }

    func writeMetrics(into out: inout MetricsWriter, _ kernel: borrowing Kernel) {
        out.gauge("clock_waiting", "Requests waiting for their Hypha-Clock.", count)
        out.counter("clock_waits_total", "Requests that had to wait for their Hypha-Clock.", kernel.counters.clockWaits)
        out.counter(
            "clock_timeouts_total", "Requests that timed out waiting for their Hypha-Clock.",
            kernel.counters.clockTimeouts)
        out.counter(
            "clock_refused_total", "Requests refused because too many were waiting for their Hypha-Clock.",
            kernel.counters.clockRefused)
        out.counter("clock_lost_total", "Requests whose Hypha-Clock named lost entries.", kernel.counters.clockLost)
        out.counter(
            "clock_shortened_total", "Logs omitted from a Hypha-Clock to keep it within 8 KiB.",
            kernel.counters.clockShortened
        )
        out.histogram(
            "clock_wait_seconds", "Time that requests waited for their Hypha-Clock.", kernel.counters.clockWait)
    }
}
