import CRDT
import Gossip
import JSON

/// Acknowledgement levels (`?ack=` and `Hypha-Ack`): the response to a write waits until enough nodes have the write.
/// See `docs/reference/storage.md`.
///
/// A level that the known members could never reach is refused before anything is written. Otherwise the write is
/// appended to the local log as usual, and the response is held until enough peers confirm it (`Replication+Confirm`).
/// Entries are applied in causal order, so a peer that has an entry also has its dependencies.
///
/// Peers must confirm the new entry or, for a repeated event id, the stored copy, whichever node wrote it. Any other
/// write that changes nothing relies on earlier entries. It waits for this node's whole version vector, which a new
/// entry would have depended on.
///
/// A node that has skipped the write by merging a snapshot does not count (`RequiredEvents`). The log does not evict a
/// write that is waiting, so that this node's own snapshots include it.
///
/// If the write refers to blobs, a node counts only once it has those too (`CopyRequests`).
package struct Acknowledgements: Sendable {
    /// Writes that wait until enough nodes have them.
    private var waits = AckWaits()

    private var pipelined = PipelinedReplies()

    var isEmpty: Bool { waits.isEmpty }
    var wake: Instant? { waits.wake }

    func hasWaiter(in block: Range<Int>) -> Bool { waits.hasWaiter(in: block) }

    /// Forgets a request whose client is gone.
    mutating func remove(_ id: RequestID) {
        waits.remove(id)
        pipelined.remove(id, &waits.pool)
    }

    mutating func remove(_ session: SessionID) { waits.remove(session) }

    /// Call it when the roster of a tenant's hosts has changed.
    mutating func forgetRoster() { waits.tally = nil }

    func checkInvariants(_ kernel: borrowing Kernel) {
        waits.tally?.checkInvariants(kernel.cluster, kernel.settings.hosts)
    }

    /// How far waiting writes may make the log exceed its size limit.
    private static let maximumLogExcessBytes = 16 << 20

    /// A write waits longer by the time that its blobs take at this rate, 5 MB/s.
    private static let blobBytesPerMs = 5_000

    /// The number of writes that wait for their level.
    package var count: Int { waits.count }

    /// The number of replies to a connection that wait for their level, or for an earlier reply.
    package func heldReplies(to id: RequestID) -> Int { pipelined.count(of: id) }

    /// Holds back those replies from the effect `start` on that would overtake one that waits for its level, and adds
    /// those whose turn has come. Call it at the end of each input.
    package mutating func orderReplies(from start: Int, _ reaction: inout Reaction) {
        if !pipelined.isEmpty { pipelined.order(from: start, &waits.pool, &reaction) }
    }

    /// The size of the responses that wait for their own level or for an earlier response.
    var heldReplyBytes: Int { waits.pool.bytes }

    /// Resolves a level against the current roster; nil if it needs no copy. Throws if the level is unreachable or too many
    /// writes are waiting. Call it directly before the write.
    ///
    /// The mode's refusal takes precedence over both. It is not checked otherwise, because a few requests, such as a
    /// revocation, work in a mode that refuses other writes.
    package mutating func goal(of level: AckLevel, _ kernel: inout Kernel) throws(NodeError) -> AckWaits.Goal? {
        guard level != .local else { return nil }
        if !kernel.currentRequest.repeats.isEmpty { kernel.currentRequest.repeats = [] }
        guard let goal = try reachableGoal(of: level, &kernel) else { return nil }
        if let refusal = waits.pool.refusal(bytes: 1, to: kernel.currentRequest.caller.owner) {
            try kernel.checkWritable()
            kernel.counters.ackRefused += 1
            throw NodeError(
                .unavailable,
                "too many writes (\(waits.count)) are waiting for other nodes, so nothing was written: \(refusal); "
                    + "retry later, at another node, or with ack=local")
        }
        return goal
    }

    private mutating func reachableGoal(of level: AckLevel, _ kernel: inout Kernel) throws(NodeError) -> AckWaits.Goal?
    {
        let sizes = currentTally(kernel).sizes
        let size = max(kernel.leastClusterSize, sizes.electorate)
        let goal: AckWaits.Goal
        switch level {
        case .local: return nil
        case .standard: return sizes.nodes > 1 ? goalOfPeer(kernel) : nil
        case .peer: goal = goalOfPeer(kernel)
        case .disks(let count): goal = AckWaits.Goal(level: level, countsDisks: true, needed: count)
        case .majority: goal = AckWaits.Goal(level: level, countsDisks: true, needed: size / 2 + 1)
        case .memory(let count): goal = AckWaits.Goal(level: level, countsDisks: false, needed: count)
        }
        let known = goal.countsDisks ? sizes.durableNodes : sizes.nodes
        guard goal.needed <= known else {
            try kernel.checkWritable()
            kernel.counters.ackRefused += 1
            // Clients take a 409 as final, and a new node that is cut off from the members may not know all of them.
            guard kernel.admission == .voter || kernel.cluster.hasTableOfMember else {
                throw .unavailable(
                    "this node is not a voter yet, reaches no member, and knows too few nodes for ack=\(level); "
                        + "nothing was written: retry later or at another node")
            }
            throw .conflict(AckResponses.unreachable(goal, known: known, of: sizes.nodes, size: size))
        }
        return goal
    }

    private mutating func goalOfPeer(_ kernel: borrowing Kernel) -> AckWaits.Goal {
        let possible = kernel.conditions.arePeersStalled ? 1 : kernel.cluster.membership.aliveCount
        let needed = min(2, possible, currentTally(kernel).sizes.members)
        return AckWaits.Goal(level: .peer, countsDisks: false, needed: max(1, needed))
    }

    /// Holds back the most recent reply until enough nodes have `entries`.
    mutating func holdReply(
        _ goal: AckWaits.Goal, _ entries: VersionVector, _ events: RequiredEvents, for owner: Owner,
        _ blobs: inout BlobStore, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        let last = reaction.effects.count - 1
        guard last >= 0, case .reply(let id, var reply, let body) = reaction.effects[last], reply.status < 300 else {
            return
        }
        reaction.effects.removeLast()
        let nodes = countCopies(of: entries, events, goal, blobs, kernel)
        guard nodes < goal.needed else {
            reply.ack = goal.reached(nodes)
            return reaction.effects.append(.reply(id, reply, body: body))
        }
        var saved: [UInt8] = []
        saved.reserveCapacity(reply.tokens.range.count + body.count)
        saved.append(copying: reaction.bytes.span.bytes.extracting(reply.tokens.range))
        saved.append(copying: reaction.bytes.span.bytes.extracting(body))
        reply.place = pipelined.reserve(id, for: owner)
        hold(.request(id, reply, bytes: saved), goal, entries, events, for: owner, &blobs, &kernel, &reaction)
    }

    /// Confirms a publish to its session, immediately or once enough nodes have the event.
    mutating func confirmPublished(
        _ session: SessionID, ref: [UInt8]?, _ event: AcceptedEvent, _ goal: AckWaits.Goal?, _ sessions: inout Sessions,
        _ blobs: inout BlobStore, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        guard let goal else { return AckResponses.sendPublished(session, ref: ref, event.id, nil, &reaction) }
        var entries = VersionVector()
        if let found = event.position.map({ kernel.entryName(at: $0) }) {
            entries.advance(found.log, to: found.sequence)
        }
        let events = RequiredEvents(
            isNew: kernel.currentRequest.repeats.isEmpty, repeats: kernel.currentRequest.repeats)
        let nodes = countCopies(of: entries, events, goal, blobs, kernel)
        guard nodes < goal.needed else {
            return AckResponses.sendPublished(session, ref: ref, event.id, goal.reached(nodes), &reaction)
        }
        hold(
            .session(session, ref: ref, event: event.id), goal, entries, events,
            for: sessions.currentCaller(of: session).owner, &blobs, &kernel, &reaction)
    }

    /// Holds back the most recent message to a session until a peer has the writes that it confirms: this node's up to
    /// `entry`, or without one all that it has applied. The writes are done, so no limit refuses it.
    package mutating func holdConfirmation(
        to session: SessionID, of entry: EntryName?, else failure: AckWaits.Confirmation.Failure,
        _ blobs: inout BlobStore, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        guard case .send(session, let range)? = reaction.effects.last else { return }
        let goal = goalOfPeer(kernel)
        guard goal.needed > 1 else { return }
        var entries = entry == nil ? kernel.cluster.log.vector : VersionVector()
        if let entry { entries.advance(entry.log, to: entry.sequence) }
        let events = RequiredEvents(isNew: false, repeats: [])
        guard countCopies(of: entries, events, goal, blobs, kernel) < goal.needed else { return }
        reaction.effects.removeLast()
        let confirmation = AckWaits.Confirmation(message: Array(reaction.bytes[range]), failure: failure)
        hold(
            .confirmation(session, confirmation), goal, entries, events, for: kernel.currentRequest.caller.owner,
            &blobs, &kernel, &reaction)
    }

    private mutating func countCopies(
        of entries: VersionVector, _ events: RequiredEvents, _ goal: AckWaits.Goal, _ blobs: BlobStore,
        _ kernel: borrowing Kernel
    ) -> Int {
        var eligible: Set<ReplicaID>?
        if !kernel.currentRequest.blobs.isEmpty {
            eligible = kernel.currentRequest.blobs.allSatisfy(blobs.holds) ? [kernel.replica] : []
        }
        return currentTally(kernel).count(entries, events, goal, among: eligible, in: kernel.cluster.replication).nodes
    }

    private mutating func currentTally(_ kernel: borrowing Kernel) -> CopyTally {
        if let tally = waits.tally, tally.memberChanges == kernel.cluster.memberChanges { return tally }
        let tally = CopyTally(kernel.cluster, kernel.settings.hosts)
        waits.tally = tally
        return tally
    }

    private mutating func hold(
        _ client: AckWaits.Client, _ goal: AckWaits.Goal, _ entries: VersionVector, _ events: RequiredEvents,
        for owner: Owner, _ blobs: inout BlobStore, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        kernel.counters.ackWaits += 1
        // The entries of one request share a block, so the position of the last one is enough.
        var position: Int?
        if entries.entries.count == 1, let entry = entries.entries.first {
            position = kernel.cluster.log.heldPosition(of: entry.replica, entry.sequence)
        }
        var (deadline, ticket) = (reaction.now.advanced(milliseconds: kernel.settings.ackTimeoutMs), BlobTicket?.none)
        if !kernel.currentRequest.blobs.isEmpty {
            (deadline, ticket) = requestBlobCopies(for: goal, now: reaction.now, &blobs, kernel)
        }
        waits.add(
            AckWaits.Waiter(
                client: client, owner: owner, entries: entries, events: events, goal: goal, since: reaction.now,
                deadline: deadline, position: position, commit: kernel.barrier.nextCommit, blobs: ticket))
        kernel.cluster.requestConfirmation(
            for: entries, durableOnly: goal.countsDisks, now: reaction.now, into: &kernel.clusterEffects,
            &reaction.bytes)
        kernel.forward(&reaction)
    }

    private func requestBlobCopies(
        for goal: AckWaits.Goal, now: Instant, _ blobs: inout BlobStore, _ kernel: borrowing Kernel
    ) -> (Instant, BlobTicket?) {
        let digests = Set(kernel.currentRequest.blobs).sorted()
        let isReachable = kernel.cluster.membership.aliveCount >= goal.needed
        let transferMs = isReachable ? digests.reduce(0) { $0 + blobs.table[$1].size } / Self.blobBytesPerMs : 0
        let deadline = now.advanced(milliseconds: kernel.settings.ackTimeoutMs + UInt64(transferMs))
        // The request outlasts the write, whose 504 lists the copies.
        let end = deadline.advanced(milliseconds: 1_000)
        return (deadline, blobs.requestCopies(of: digests, until: end, now: now, kernel))
    }

    /// Responds to the writes that have reached their level or timed out.
    mutating func advance(
        _ sessions: Sessions, _ blobs: inout BlobStore, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        // Count the copies again after a peer's report, and also after a membership change: the copy on a new member
        // may start to count once that member becomes a voter.
        let memberChanges = kernel.cluster.memberChanges + (kernel.settings.hosts?.version ?? 0)
        let changes = kernel.cluster.replication.reportCount + UInt64(memberChanges) + blobs.copies.version
        if waits.hasChanged(changes) || kernel.conditions.arePeersStalled {
            let tally = currentTally(kernel)
            var reached = waits.takeReached(by: tally, in: kernel.cluster.replication) {
                blobs.holders($0, me: kernel.settings.replica) ?? []
            }
            // A write that has begun with a peer in sight waits on while that peer is only suspected.
            let isAlone =
                kernel.conditions.arePeersStalled
                || min(kernel.cluster.membership.presentCount, tally.sizes.members) < 2
            if !waits.isEmpty, !kernel.isLeaving, isAlone {
                let alone = waits.takeWaitersForPeer {
                    blobs.holders($0, me: kernel.settings.replica)?.contains(kernel.settings.replica) == true
                }
                reached += alone.map { ($0, 1) }
            }
            for (waiter, nodes) in reached {
                if let ticket = waiter.blobs { blobs.endCopies(ticket) }
                kernel.counters.ackWait.observe(from: waiter.since, to: reaction.now)
                AckResponses.confirm(waiter, waiter.goal.reached(nodes), kernel, &reaction)
            }
        }
        timeOut(waits.takeLate(reaction.now), .timeout, sessions, blobs, &kernel, &reaction)
        if let block = kernel.cluster.log.overdueBlock,
            kernel.cluster.log.heldBytes - kernel.cluster.log.retention.bytes > Self.maximumLogExcessBytes
        {
            timeOut(waits.takeWaiters(in: block), .logFull, sessions, blobs, &kernel, &reaction)
        }
    }

    private mutating func timeOut(
        _ waiters: [AckWaits.Waiter], _ why: AckRelease, _ sessions: Sessions, _ blobs: BlobStore,
        _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        for waiter in waiters {
            kernel.counters.ackTimeouts += 1
            kernel.counters.ackWait.observe(from: waiter.since, to: reaction.now)
            release(waiter, why, sessions, blobs, kernel, &reaction)
        }
    }

    /// Responds to all waiting writes with the level reached so far.
    mutating func releaseAll(
        _ why: AckRelease, _ sessions: Sessions, _ blobs: BlobStore, _ kernel: borrowing Kernel,
        _ reaction: inout Reaction
    ) {
        for waiter in waits.takeAll() { release(waiter, why, sessions, blobs, kernel, &reaction) }
    }

    /// Responds to the waiting sessions before this node leaves and disconnects them.
    mutating func releaseSessions(
        _ sessions: Sessions, _ blobs: BlobStore, _ kernel: borrowing Kernel, _ reaction: inout Reaction
    ) {
        for waiter in waits.takeSessions() { release(waiter, .leaving, sessions, blobs, kernel, &reaction) }
    }

    /// Responds to a write that has not reached its level.
    private mutating func release(
        _ waiter: AckWaits.Waiter, _ why: AckRelease, _ sessions: Sessions, _ blobs: BlobStore,
        _ kernel: borrowing Kernel, _ reaction: inout Reaction
    ) {
        let holders = waiter.blobs.map { blobs.holders($0, me: kernel.replica) ?? [] }
        let have = currentTally(kernel).nodes(
            waiter.entries, waiter.events, waiter.goal, among: holders, in: kernel.cluster.replication)
        AckResponses.reportShortfall(waiter, have, why, sessions, kernel, &reaction)
    }

    func writeMetrics(into out: inout MetricsWriter, _ kernel: borrowing Kernel) {
        out.gauge("ack_waiting", "Writes waiting for acknowledgements from other nodes.", count)
        out.gauge(
            "ack_waiting_bytes", "Bytes of responses waiting for acknowledgements from other nodes.", heldReplyBytes)
        out.counter(
            "ack_waits_total", "Writes that waited for acknowledgements from other nodes.", kernel.counters.ackWaits)
        out.counter(
            "ack_timeouts_total", "Writes that timed out waiting for acknowledgements.", kernel.counters.ackTimeouts)
        out.counter("ack_refused_total", "Writes refused because of their ack level.", kernel.counters.ackRefused)
        out.histogram("ack_wait_seconds", "Time that writes waited for acknowledgements.", kernel.counters.ackWait)
    }
}
