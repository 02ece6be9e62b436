import CRDT
import Gossip
import JSON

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
extension Engine {
    /// This node's version vector and its encoded form, cached until the log changes.
    struct ReadPosition: Sendable {
        fileprivate var hash: UInt64?
        fileprivate(set) var vector = VersionVector()
        fileprivate var text: [UInt8] = []
    }

    /// The replication progress of the peers, used to decide whether an entry is lost.
    struct PeerKnowledge {
        /// The logs of present members.
        fileprivate let present: [ReplicaID]
        /// The merged version vector of the peers.
        fileprivate let read: VersionVector
        /// Whether `read` includes the entries of all present members.
        let haveAllReported: Bool
        /// Whether this node knows the roster, and all members on it are present.
        fileprivate let isRosterPresent: Bool
        /// Whether a member that has left the roster may still be handing entries to some node.
        fileprivate let isDraining: Bool

        /// Whether peers are ahead of this node. Their vectors may then omit logs that only they know to be retired.
        let isBehind: Bool

        /// Whether it is certain that no member has written or received any entry of this entry's log.
        func isUnknownEverywhere(of entry: CompactVector.Entry) -> Bool { haveLost(entry) && !entry.isNamed(in: read) }

        func haveLost(_ entry: CompactVector.Entry) -> Bool {
            let isSure = isRosterPresent && !isDraining && haveAllReported
            return isSure && !isBehind && !mayHave(entry)
        }

        /// Whether an entry that was found to be lost still is. `own` is this node's version vector. Unlike `haveLost`,
        /// this holds while peers are ahead in other logs, as they mostly are under load.
        fileprivate func stillLack(_ entry: CompactVector.Entry, own: VersionVector) -> Bool {
            haveAllReported && !mayHave(entry)
                && !read.entries.contains { entry.matches($0.replica) && $0.sequence > own[$0.replica] }
        }

        /// Whether a present member has the entry, or may still write it.
        fileprivate func mayHave(_ entry: CompactVector.Entry) -> Bool {
            present.contains(where: entry.matches) || entry.isReadSomewhere(in: read)
        }
    }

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

    /// Whether the version vector shows that this node has applied the writes that a token names. If not, `admit` decides.
    package func hasApplied(_ token: CompactVector) -> Bool { token.isCovered(by: cluster.log.vector) }

    /// Admits a request, makes it wait for the entries in its token, or refuses it.
    package mutating func admit(
        _ id: RequestID, _ traits: RequestTraits, after token: CompactVector?, _ ack: AckLevel, bodyBytes: Int,
        _ reaction: inout Reaction
    ) -> RequestAdmission {
        guard let token, !token.isEmpty, traits.kind == .read || traits.kind == .write else {
            return .respond(UnmetToken())
        }
        refreshReading()
        let (lost, missing) = splitKnownLost(unread(of: token), now: reaction.now)
        guard !missing.isEmpty else { return .respond(unmetToken(lost: lost)) }
        // A level that cannot be reached is refused at once.
        do throws(NodeError) { _ = try goal(of: ack) } catch {
            refuse(id, error, &reaction)
            return .refused
        }
        counters.clockWaits += 1
        guard settings.clockWaitMs > 0, !isLeaving else {
            let unmet = release(id, traits, missing, knownLost: lost, since: reaction.now, &reaction)
            return unmet.map { .respond($0) } ?? .refused
        }
        let waiter = TokenWaits.Waiter(
            id: id, owner: currentRequest.caller.owner, traits: traits, bodyBytes: bodyBytes, token: missing,
            lost: lost, since: reaction.now, deadline: reaction.now.advanced(milliseconds: settings.clockWaitMs))
        guard let refusal = waits.pool.refusal(bytes: waiter.heldBytes, to: waiter.owner) else {
            waits.add(waiter)
            // Called only for its side effect: if entries seem lost, it asks the peers for their version vectors now,
            // so that the responses arrive before the request times out.
            _ = splitLost(missing, since: reaction.now, &reaction)
            return .wait
        }
        counters.clockRefused += 1
        refuse(
            id, .poolIsFull("too many requests (\(waits.count)) are waiting for their Hypha-Clock", refusal), &reaction)
        return .refused
    }

    /// The approximate limit on response bytes per event loop iteration when many waits end at once. The rest follow in
    /// the next one.
    private static let maximumTurnBytes = 16 << 20

    /// The next request whose entries have arrived or whose wait has timed out; nil if there is none.
    package mutating func nextWaiter(_ reaction: inout Reaction) -> (id: RequestID, unmet: UnmetToken)? {
        guard !waits.isEmpty else { return nil }
        while reaction.bytes.count < Self.maximumTurnBytes {
            if waits.hasChanged(cluster.log.digest) {
                waits.look(at: cluster.log.everKnown, hash: cluster.log.digest)
            }
            waits.expire(isLeaving ? nil : reaction.now)
            guard let waiter = waits.next() else { return nil }
            counters.clockWait.observe(from: waiter.since, to: reaction.now)
            refreshReading()
            let missing = unread(of: waiter.token)
            if missing.isEmpty { return (waiter.id, unmetToken(lost: waiter.lost)) }
            let unmet = release(
                waiter.id, waiter.traits, missing, knownLost: waiter.lost, since: waiter.since, &reaction)
            if let unmet { return (waiter.id, unmet) }
        }
        return nil
    }

    /// Handles a timeout. Returns the unmet parts of the token, or nil if the request was refused because of them.
    private mutating func release(
        _ id: RequestID, _ traits: RequestTraits, _ missing: CompactVector, knownLost: CompactVector, since: Instant,
        _ reaction: inout Reaction
    ) -> UnmetToken? {
        counters.clockTimeouts += 1
        // Entries count as lost only after the peers were polled for their version vectors, and one request's wait may
        // be too short for that. Accept a poll from the last second, so that a retry can use the poll that the previous
        // attempt started.
        let recently = Instant(microseconds: reaction.now.microseconds - min(reaction.now.microseconds, 1_000_000))
        var (lost, behind) = splitLost(missing, since: min(since, recently), &reaction)
        waits.lostLogs.insert(lost)
        lost.merge(knownLost)
        let refusal = traits.kind == .read && !behind.isEmpty ? tooEarly(behind) : nil
        counters.clockShortened += behind.shorten { _ in true }
        var unmet = unmetToken(lost: lost)
        if !behind.isEmpty { behind.encode(into: &unmet.behind) }
        guard let refusal else { return unmet }
        refuse(id, refusal, &reaction)
        Self.update(id, &reaction) { unmet.finish(&$0, from: $1.count, &$1) }
        return nil
    }

    private mutating func unmetToken(lost: consuming CompactVector) -> UnmetToken {
        var unmet = UnmetToken()
        guard !lost.isEmpty else { return unmet }
        counters.clockLost += 1
        counters.clockShortened += lost.shorten { _ in true }
        lost.encode(into: &unmet.lost)
        return unmet
    }

    /// Separates the entries that were reported as lost before, unless they have turned up since.
    private func splitKnownLost(_ missing: CompactVector, now: Instant) -> (lost: CompactVector, others: CompactVector)
    {
        guard !waits.lostLogs.isEmpty, missing.entries.contains(where: waits.lostLogs.contains) else {
            return (CompactVector(), missing)
        }
        let peers = peerKnowledge(now: now)
        let (lost, others) = missing.split { waits.lostLogs.contains($0) && peers.stillLack($0, own: reading.vector) }
        return (lost, others)
    }

    /// Separates the entries that no member has from those that may still arrive. A peer's last report may be
    /// older than the token, so nothing is lost until all linked peers have answered a poll from `since` or later.
    private mutating func splitLost(
        _ missing: CompactVector, since: Instant, _ reaction: inout Reaction
    ) -> (lost: CompactVector, behind: CompactVector) {
        let (lost, behind) = missing.split(peerKnowledge(now: reaction.now).haveLost)
        guard lost.isEmpty || confirmLoss(since: since, &reaction) else { return (CompactVector(), missing) }
        return (lost, behind)
    }

    /// Polls the linked peers for entries that seem lost, and returns whether all have answered a poll from `since` or
    /// later. An answer does not count if a leaving member may have handed entries over after it.
    mutating func confirmLoss(since: Instant, _ reaction: inout Reaction) -> Bool {
        let since = max(since, cluster.drainingUntil ?? since)
        return cluster.poll(since: since, now: reaction.now, into: &clusterEffects, &reaction.bytes)
    }

    private func tooEarly(_ behind: CompactVector) -> NodeError {
        let shown = behind.entries.prefix(3).map(\.description).joined(separator: ", ")
        let more = behind.entries.count > 3 ? " and \(behind.entries.count - 3) more" : ""
        return NodeError(
            .clockNotReached,
            "this node has not caught up with Hypha-Clock within \(settings.clockWaitMs) ms (log \(shown)\(more)); "
                + "retry, use the node that accepted the write, or omit the header to read possibly stale data"
                + (awayAdvice.map { "; the writes may be at \($0)" } ?? "")
        )
    }

    /// Names the members that are away, and the way to stop waiting for them. Nil if there is none.
    private var awayAdvice: String? {
        let away = awayMembers.map(\.name).sorted()
        guard !away.isEmpty else { return nil }
        let more = away.count > 3 ? " and \(away.count - 3) more" : ""
        return "\(away.prefix(3).joined(separator: ", "))\(more), which this node cannot reach; if a member will not "
            + "return, replace it or run `hypha member remove`"
    }

    /// Summarizes the latest reports of the present peers.
    func peerKnowledge(now: Instant) -> PeerKnowledge {
        var read = VersionVector()
        let present = cluster.membership.members.filter(\.isPresent)
        var (others, linked) = (0, 0)
        for member in present where member.replica != settings.replica {
            // A removed node that still runs is impaired for good, so it would never count as having reported.
            if cluster.removed.contains(member.replica) {
                if let vector = cluster.replication.vector(of: member.replica) { read.merge(vector) }
                continue
            }
            others += 1
            // Merge the version vectors of all members, even unhealthy (impaired) ones: an entry that such a member has
            // is not lost. But it may be behind, so it does not count as having reported.
            let vector = cluster.replication.vector(of: member.replica)
            if let vector { read.merge(vector) }
            if !member.isImpaired, vector != nil { linked += 1 }
        }
        // A member that has left stays linked while it hands over its last entries, so those may still arrive.
        for member in cluster.membership.members where member.state == .left {
            if let vector = cluster.replication.vector(of: member.replica) { read.merge(vector) }
        }
        return PeerKnowledge(
            present: cluster.replication.logs(of: present), read: read,
            haveAllReported: others == linked,
            isRosterPresent: !isAwaitingJoin && awayMembers.isEmpty,
            isDraining: cluster.drainingUntil.map { now < $0 } ?? false,
            isBehind: !cluster.log.hasRead(read))
    }

    // MARK: - Completing replies

    /// The last sequence number of this node's own log.
    package var ownHead: UInt64 { cluster.log.head(of: cluster.log.mine) }

    /// Adds the common headers to the most recent reply, and holds it back until enough nodes have the write. If there
    /// is no reply yet, the response is deferred. `before` is the value of `ownHead` before the request, and `firstEffect`
    /// the number of effects then. Earlier replies with this id belong to earlier requests of the same connection.
    package mutating func complete(
        _ id: RequestID, _ traits: RequestTraits, _ goal: AckWaits.Goal?, _ unmet: UnmetToken, after before: UInt64,
        firstEffect: Int, _ reaction: inout Reaction
    ) {
        let last = reaction.effects.count - 1
        // The reply is taken out and appended again, which avoids a copy.
        guard last >= firstEffect, reaction.effects[last].answers(id),
            case .reply(_, var reply, let body) = reaction.effects.removeLast()
        else {
            if traits.kind == .read || traits.kind == .write { deferReply(id, goal, unmet, after: before) }
            return
        }
        if traits.isList, reply.status == 200 { reply.reach = reach }
        guard traits.kind == .read || traits.kind == .write else {
            return reaction.effects.append(.reply(id, reply, body: body))
        }
        let head = ownHead
        // The log entry that the response's causal token names: the one that this request wrote or, if the client has
        // repeated an event, the entry of the original.
        var written = head > before ? (log: cluster.log.me, sequence: head) : nil
        if written == nil, traits.kind == .write, reply.status == 200 {
            written = EventKey(of: reaction.bytes.span.bytes.extracting(body)).flatMap { entry(of: $0) }
        }
        if written == nil { refreshReading() }
        let start = reaction.bytes.count
        // Add a causal token (`Hypha-Clock`) only if the client has observed state: after a success, or after a read
        // that returns 404, which shows that something does not exist.
        if reply.status < 300 || (traits.kind == .read && reply.status == 404) {
            if let written {
                CompactVector.encode(written.log, sequence: written.sequence, into: &reaction.bytes)
            } else {
                reaction.bytes.append(contentsOf: reading.text)
            }
        }
        unmet.finish(&reply, from: start, &reaction.bytes)
        reaction.effects.append(.reply(id, reply, body: body))
        guard let goal else { return }
        // A request whose events are all live has nothing to wait for.
        if written == nil, exchange(&currentRequest.hasLiveEvent, with: false), acks.repeats.isEmpty { return }
        var entries = reading.vector
        if let written {
            entries = VersionVector()
            entries.advance(written.log, to: written.sequence)
            if head <= before { noteRepeat(written.log, written.sequence) }
        }
        holdReply(
            goal, entries, RequiredEvents(isNew: head > before, repeats: acks.repeats),
            for: currentRequest.caller.owner, &reaction)
    }

    /// The numbers of live and known members, for the `Hypha-Reachable` header.
    private var reach: Reply.Reach {
        Reply.Reach(
            alive: UInt16(clamping: cluster.membership.aliveCount),
            known: UInt16(clamping: cluster.roster.members.count))
    }

    /// Modifies the most recent reply.
    static func update(
        _ id: RequestID, _ reaction: inout Reaction, _ change: (inout Reply, inout [UInt8]) -> Void
    ) {
        let last = reaction.effects.count - 1
        guard case .reply(id, var reply, let body)? = reaction.effects.last else {
            return assertionFailure("an effect follows the reply to its request")
        }
        change(&reply, &reaction.bytes)
        reaction.effects[last] = .reply(id, reply, body: body)
    }

    /// This node's version vector, encoded as a causal token.
    mutating func readingText() -> [UInt8] {
        refreshReading()
        return reading.text
    }

    /// The part of a token that this node has not applied. The token may name logs that were retired since.
    private func unread(of token: CompactVector) -> CompactVector {
        let missing = token.missing(from: reading.vector)
        return missing.isEmpty ? missing : missing.missing(from: cluster.log.everKnown)
    }

    /// Updates the cached version vector in `reading` if the log has changed.
    private mutating func refreshReading() {
        let hash = cluster.log.digest
        guard reading.hash != hash else { return }
        reading.hash = hash
        reading.vector = cluster.log.vector
        var compact = CompactVector(reading.vector)
        if compact.isTooLong {
            // The token is too long, so some logs must be omitted. Keep those of live members first, because they can
            // still grow.
            let present = reading.vector.entries.map(\.replica).filter { isPresent(cluster.log.node(of: $0)) }
            counters.clockShortened += compact.shorten { entry in present.contains { entry.matches($0) } }
        }
        reading.text.removeAll(keepingCapacity: true)
        compact.encode(into: &reading.text)
    }
}
