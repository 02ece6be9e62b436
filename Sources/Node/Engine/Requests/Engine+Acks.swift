import CRDT
import JSON
import Gossip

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
extension Engine {
    /// The reason for responding before a write has reached its level.
    enum AckRelease {
        case timeout
        case leaving
        case renamed
        case logFull
    }

    /// How far waiting writes may make the log exceed its size limit.
    private static let maximumLogExcessBytes = 16 << 20

    /// A write waits longer by the time that its blobs take at this rate, 5 MB/s.
    private static let blobBytesPerMs = 5_000

    // MARK: - Pipelining

    /// The number of writes that wait for their level.
    package var waitingWrites: Int { acks.count }

    /// The number of replies to a connection that wait for their level, or for an earlier reply.
    package func heldReplies(to id: RequestID) -> Int { pipelinedReplies.count(of: id) }

    /// Holds back those replies from the effect `start` on that would overtake one that waits for its level, and adds
    /// those whose turn has come. Call it at the end of each input.
    package mutating func orderReplies(from start: Int, _ reaction: inout Reaction) {
        if !pipelinedReplies.isEmpty { pipelinedReplies.order(from: start, &acks.pool, &reaction) }
    }

    // MARK: - Before the write

    /// The size of the responses that wait for their own level or for an earlier response.
    var heldReplyBytes: Int { acks.pool.bytes }

    /// Resolves a level against the current roster; nil if it needs no copy. Throws if the level is unreachable or too many
    /// writes are waiting. Call it directly before the write.
    ///
    /// The mode's refusal takes precedence over both. It is not checked otherwise, because a few requests, such as a
    /// revocation, work in a mode that refuses other writes.
    package mutating func goal(of level: AckLevel) throws(NodeError) -> AckWaits.Goal? {
        guard level != .local else { return nil }
        if !acks.repeats.isEmpty { acks.repeats = [] }
        guard let goal = try reachableGoal(of: level) else { return nil }
        if let refusal = acks.pool.refusal(bytes: 1, to: currentRequest.caller.owner) {
            try checkWritable()
            counters.ackRefused += 1
            throw NodeError(
                .unavailable,
                "too many writes (\(acks.count)) are waiting for other nodes, so nothing was written: \(refusal); "
                    + "retry later, at another node, or with ack=local")
        }
        return goal
    }

    private mutating func reachableGoal(of level: AckLevel) throws(NodeError) -> AckWaits.Goal? {
        let sizes = currentTally().sizes
        let size = max(leastClusterSize, sizes.electorate)
        let goal: AckWaits.Goal
        switch level {
        case .local: return nil
        case .standard: return sizes.nodes > 1 ? goalOfPeer : nil
        case .peer: goal = goalOfPeer
        case .disks(let count): goal = AckWaits.Goal(level: level, countsDisks: true, needed: count)
        case .majority: goal = AckWaits.Goal(level: level, countsDisks: true, needed: size / 2 + 1)
        case .memory(let count): goal = AckWaits.Goal(level: level, countsDisks: false, needed: count)
        }
        let known = goal.countsDisks ? sizes.durableNodes : sizes.nodes
        guard goal.needed <= known else {
            try checkWritable()
            counters.ackRefused += 1
            // Clients take a 409 as final, and a new node that is cut off from the members may not know all of them.
            guard admission == .voter || cluster.hasTableOfMember else {
                throw .unavailable(
                    "this node is not a voter yet, reaches no member, and knows too few nodes for ack=\(level); "
                        + "nothing was written: retry later or at another node")
            }
            throw .conflict(unreachable(goal, known: known, of: sizes.nodes, size: size))
        }
        return goal
    }

    private var goalOfPeer: AckWaits.Goal {
        mutating get {
            let needed = min(acks.arePeersStalled ? 1 : 2, cluster.membership.aliveCount, currentTally().sizes.members)
            return AckWaits.Goal(level: .peer, countsDisks: false, needed: max(1, needed))
        }
    }

    private func unreachable(_ goal: AckWaits.Goal, known: Int, of members: Int, size: Int) -> String {
        let kind = goal.countsDisks ? " with a data directory" : ""
        let share = goal.level == .majority ? " (more than half of \(size))" : ""
        let remedy =
            goal.countsDisks
            ? "start nodes with a data directory, or use ack=mem:\(min(goal.needed, members)) to count copies in memory"
            : "use at most ack=mem:\(members), or wait until more nodes have joined"
        return
            "ack=\(goal.level) requires \(goal.needed) \(Self.nodes(goal.needed))\(kind)\(share), and this node knows "
            + "\(known) among \(members) \(members == 1 ? "member" : "members"), itself included; nothing was "
            + "written: "
            + remedy
    }

    private static func nodes(_ count: Int) -> String { count == 1 ? "node" : "nodes" }

    // MARK: - After the write

    /// Holds back the most recent reply until enough nodes have `entries`.
    mutating func holdReply(
        _ goal: AckWaits.Goal, _ entries: VersionVector, _ events: RequiredEvents, for owner: Owner,
        _ reaction: inout Reaction
    ) {
        let last = reaction.effects.count - 1
        guard last >= 0, case .reply(let id, var reply, let body) = reaction.effects[last], reply.status < 300 else {
            return
        }
        reaction.effects.removeLast()
        let nodes = countCopies(of: entries, events, goal)
        guard nodes < goal.needed else {
            reply.ack = goal.reached(nodes)
            return reaction.effects.append(.reply(id, reply, body: body))
        }
        var saved: [UInt8] = []
        saved.reserveCapacity(reply.tokens.range.count + body.count)
        saved.append(copying: reaction.bytes.span.bytes.extracting(reply.tokens.range))
        saved.append(copying: reaction.bytes.span.bytes.extracting(body))
        reply.place = pipelinedReplies.reserve(id, for: owner)
        hold(.request(id, reply, bytes: saved), goal, entries, events, for: owner, &reaction)
    }

    /// Confirms a publish to its session, immediately or once enough nodes have the event.
    mutating func confirmPublished(
        _ session: SessionID, ref: [UInt8]?, _ event: AcceptedEvent, _ goal: AckWaits.Goal?, _ reaction: inout Reaction
    ) {
        guard let goal else { return sendPublished(session, ref: ref, event.id, nil, &reaction) }
        var entries = VersionVector()
        if let found = event.position.map({ entryName(at: $0) }) { entries.advance(found.log, to: found.sequence) }
        let events = RequiredEvents(isNew: acks.repeats.isEmpty, repeats: acks.repeats)
        let nodes = countCopies(of: entries, events, goal)
        guard nodes < goal.needed else {
            return sendPublished(session, ref: ref, event.id, goal.reached(nodes), &reaction)
        }
        hold(
            .session(session, ref: ref, event: event.id), goal, entries, events,
            for: caller(of: session).owner, &reaction)
    }

    /// Holds back the most recent message to a session until a peer has the writes that it confirms: this node's up to
    /// `entry`, or without one all that it has applied. The writes are done, so no limit refuses it.
    package mutating func holdConfirmation(
        to session: SessionID, of entry: EntryName?, else failure: AckWaits.Confirmation.Failure,
        _ reaction: inout Reaction
    ) {
        guard case .send(session, let range)? = reaction.effects.last else { return }
        let goal = goalOfPeer
        guard goal.needed > 1 else { return }
        var entries = entry == nil ? cluster.log.vector : VersionVector()
        if let entry { entries.advance(entry.log, to: entry.sequence) }
        let events = RequiredEvents(isNew: false, repeats: [])
        guard countCopies(of: entries, events, goal) < goal.needed else { return }
        reaction.effects.removeLast()
        let confirmation = AckWaits.Confirmation(message: Array(reaction.bytes[range]), failure: failure)
        hold(.confirmation(session, confirmation), goal, entries, events, for: currentRequest.caller.owner, &reaction)
    }

    private mutating func countCopies(
        of entries: VersionVector, _ events: RequiredEvents, _ goal: AckWaits.Goal
    ) -> Int {
        var eligible: Set<ReplicaID>?
        if !currentRequest.blobs.isEmpty { eligible = currentRequest.blobs.allSatisfy(blobs.holds) ? [replica] : [] }
        return currentTally().count(entries, events, goal, among: eligible, in: cluster.replication).nodes
    }

    private mutating func currentTally() -> CopyTally {
        if let tally = acks.tally, tally.memberChanges == cluster.memberChanges { return tally }
        let tally = CopyTally(cluster, settings.hosts)
        acks.tally = tally
        return tally
    }

    private mutating func hold(
        _ client: AckWaits.Client, _ goal: AckWaits.Goal, _ entries: VersionVector, _ events: RequiredEvents,
        for owner: Owner, _ reaction: inout Reaction
    ) {
        counters.ackWaits += 1
        // The entries of one request share a block, so the position of the last one is enough.
        var position: Int?
        if entries.entries.count == 1, let entry = entries.entries.first {
            position = cluster.log.heldPosition(of: entry.replica, entry.sequence)
        }
        var (deadline, ticket) = (reaction.now.advanced(milliseconds: settings.ackTimeoutMs), BlobTicket?.none)
        if !currentRequest.blobs.isEmpty { (deadline, ticket) = requestBlobCopies(for: goal, now: reaction.now) }
        acks.add(
            AckWaits.Waiter(
                client: client, owner: owner, entries: entries, events: events, goal: goal, since: reaction.now,
                deadline: deadline, position: position, commit: store.barrier.nextCommit, blobs: ticket))
        cluster.requestConfirmation(
            for: entries, durableOnly: goal.countsDisks, now: reaction.now, into: &clusterEffects, &reaction.bytes)
        forward(&reaction)
    }

    private mutating func requestBlobCopies(for goal: AckWaits.Goal, now: Instant) -> (Instant, BlobTicket?) {
        let digests = Set(currentRequest.blobs).sorted()
        let isReachable = cluster.membership.aliveCount >= goal.needed
        let transferMs = isReachable ? digests.reduce(0) { $0 + blobs.table[$1].size } / Self.blobBytesPerMs : 0
        let deadline = now.advanced(milliseconds: settings.ackTimeoutMs + UInt64(transferMs))
        // The request outlasts the write, whose 504 lists the copies.
        let end = deadline.advanced(milliseconds: 1_000)
        return (deadline, requestCopies(of: digests, until: end, now: now))
    }

    /// Responds to the writes that have reached their level or timed out.
    mutating func advanceAcks(_ reaction: inout Reaction) {
        // Count the copies again after a peer's report, and also after a membership change: the copy on a new member
        // may start to count once that member becomes a voter.
        let memberChanges = cluster.memberChanges + (settings.hosts?.version ?? 0)
        let changes = cluster.replication.reportCount + UInt64(memberChanges) + blobs.copies.version
        if acks.hasChanged(changes) || acks.arePeersStalled {
            let tally = currentTally()
            var reached = acks.takeReached(by: tally, in: cluster.replication) {
                blobs.holders($0, me: settings.replica) ?? []
            }
            // A write that has begun with a peer in sight waits on while that peer is only suspected.
            let isAlone = acks.arePeersStalled || min(cluster.membership.presentCount, tally.sizes.members) < 2
            if !acks.isEmpty, !isLeaving, isAlone {
                let alone = acks.takeWaitersForPeer {
                    blobs.holders($0, me: settings.replica)?.contains(settings.replica) == true
                }
                reached += alone.map { ($0, 1) }
            }
            for (waiter, nodes) in reached {
                if let ticket = waiter.blobs { blobs.copies.outgoing[ticket] = nil }
                counters.ackWait.observe(from: waiter.since, to: reaction.now)
                confirm(waiter, waiter.goal.reached(nodes), &reaction)
            }
        }
        timeOut(acks.takeLate(reaction.now), .timeout, &reaction)
        if let block = cluster.log.overdueBlock,
            cluster.log.heldBytes - cluster.log.retention.bytes > Self.maximumLogExcessBytes
        {
            timeOut(acks.takeWaiters(in: block), .logFull, &reaction)
        }
        stopRequestingIfIdle()
    }

    private mutating func timeOut(_ waiters: [AckWaits.Waiter], _ why: AckRelease, _ reaction: inout Reaction) {
        for waiter in waiters {
            counters.ackTimeouts += 1
            counters.ackWait.observe(from: waiter.since, to: reaction.now)
            release(waiter, why, &reaction)
        }
    }

    /// Responds to all waiting writes with the level reached so far.
    mutating func releaseAcks(_ why: AckRelease, _ reaction: inout Reaction) {
        for waiter in acks.takeAll() { release(waiter, why, &reaction) }
        stopRequestingIfIdle()
    }

    /// Responds to the waiting sessions before this node leaves and disconnects them.
    mutating func releaseSessionAcks(_ reaction: inout Reaction) {
        for waiter in acks.takeSessions() { release(waiter, .leaving, &reaction) }
    }

    // MARK: - Responses

    private mutating func confirm(_ waiter: AckWaits.Waiter, _ reached: AckLevel, _ reaction: inout Reaction) {
        switch waiter.client {
        case .request(let id, var reply, let saved):
            reply.ack = reached
            reply.isSynced = store.barrier.hasCompleted(waiter.commit)
            let start = reaction.bytes.count
            reaction.bytes.append(copying: saved.span.bytes)
            reply.tokens.move(to: start)
            reaction.effects.append(.reply(id, reply, body: reply.tokens.range.upperBound..<reaction.bytes.count))
        case .session(let session, let ref, let event):
            sendPublished(session, ref: ref, event, reached, &reaction)
        case .confirmation(let session, let confirmation):
            let start = reaction.bytes.count
            reaction.bytes += confirmation.message
            reaction.effects.append(.send(session, start..<reaction.bytes.count))
        }
    }

    private func sendPublished(
        _ session: SessionID, ref: [UInt8]?, _ event: UUID, _ reached: AckLevel?, _ reaction: inout Reaction
    ) {
        // Every publish is confirmed, so this writes the message in one piece. Only sessions on `/ws` can publish.
        let start = reaction.bytes.count
        reaction.bytes.append(atMost: 128 + (ref?.count ?? 0)) { out in
            out.append(constant: "{\"type\":\"published\"")
            if let ref {
                out.append(constant: ",\"ref\":")
                out.append(copying: ref.span.bytes)
            }
            out.append(constant: ",\"id\":\"")
            event.write(into: &out)
            if let reached {
                out.append(constant: "\",\"ack\":\"")
                for byte in reached.description.utf8 { out.append(byte) }
            }
            out.append(constant: "\"}")
        }
        reaction.effects.append(.send(session, start..<reaction.bytes.count))
    }

    /// Responds to a write that has not reached its level. The status is 504, because the write is not rolled back.
    private mutating func release(_ waiter: AckWaits.Waiter, _ why: AckRelease, _ reaction: inout Reaction) {
        let goal = waiter.goal
        let holders = waiter.blobs.map { blobs.holders($0, me: replica) ?? [] }
        let have = currentTally().nodes(waiter.entries, waiter.events, goal, among: holders, in: cluster.replication)
        let message = explanation(waiter, have, why)
        switch waiter.client {
        case .request(let id, var reply, let saved):
            let (tokens, written) = (saved.prefix(reply.tokens.range.count), saved.dropFirst(reply.tokens.range.count))
            reply.status = 504
            reply.ack = goal.reached(have.count)
            Self.give(id, reply, tokens: Array(tokens), &reaction) { bytes in
                var out = JSONObjectWriter(&bytes)
                out.add("code", ErrorCode.ackTimeout.rawValue, into: &bytes)
                out.add("message", message, into: &bytes)
                out.add("reached", have.count, into: &bytes)
                out.add("needed", goal.needed, into: &bytes)
                out.key("nodes", into: &bytes)
                bytes.append(UInt8(ascii: "["))
                for (i, replica) in have.enumerated() {
                    if i > 0 { bytes.append(UInt8(ascii: ",")) }
                    var node = JSONObjectWriter(&bytes)
                    node.add("name", name(of: replica), into: &bytes)
                    node.add("replica", replica.description, into: &bytes)
                    node.close(into: &bytes)
                }
                bytes.append(UInt8(ascii: "]"))
                if !written.isEmpty {
                    out.key("written", into: &bytes)
                    bytes += written
                }
                out.close(into: &bytes)
            }
        case .session(let session, let ref, let event):
            send("error", to: session, ref: ref, &reaction) { out in
                out.append(constant: ",\"id\":\"")
                event.write(into: &out)
                out.append(UInt8(ascii: "\""))
                NodeError(.ackTimeout, message).appendFields(to: &out)
            }
        case .confirmation(let session, let confirmation):
            switch confirmation.failure {
            case .error(let ref):
                send(error: NodeError(.ackTimeout, message).json.encoded(), to: session, ref: ref, &reaction)
            case .disconnection(let line): reaction.effects.append(.close(session, code: 1_011, reason: line))
            }
        }
    }

    private func explanation(_ waiter: AckWaits.Waiter, _ have: [ReplicaID], _ why: AckRelease) -> String {
        let (goal, timeoutMs) = (waiter.goal, waiter.deadline.milliseconds(since: waiter.since))
        let write = waiter.blobs == nil ? "the write" : "the write and its blobs"
        let shown = have.prefix(8).map { $0 == settings.replica ? "\(name(of: $0)), this node" : name(of: $0) }
        let more = have.count > shown.count ? ", and \(have.count - shown.count) more" : ""
        let names = have.isEmpty ? "" : " (\(shown.joined(separator: ", "))\(more))"
        let what = goal.countsDisks ? "\(Self.nodes(goal.needed)) had \(write) on disk" : "nodes held \(write)"
        let reached = "only \(have.count) of \(goal.needed) \(what)\(names)"
        // Clock skew is the most likely reason for a reachable node to reject a write.
        let skews = cluster.skews.map { "; \($0)" }.joined()
        switch why {
        case .timeout:
            let advice: String = goal.level == .majority && hasLostMajority ? "; \(Majority.lostAdvice)" : ""
            return
                "written, but not acknowledged by ack=\(goal.level): \(reached) within \(timeoutMs) ms. "
                + "The write is kept and will be replicated: do not send it again under another id. To keep "
                + "waiting, send it again under the same id\(skews)\(advice)"
        case .leaving:
            return
                "written, but not acknowledged by ack=\(goal.level): this node is leaving the cluster, and \(reached) "
                + "so far. Do not send it again under another id; retry at another node with the same id"
        case .renamed:
            return "written, but not acknowledged by ack=\(goal.level): this node has taken a new id, and \(reached) "
                + "until then. The write will still be replicated: do not send it again under another id"
        case .logFull:
            return "written, but not acknowledged by ack=\(goal.level): \(reached) when the log had to evict it. Do "
                + "not send it again under another id. Raise --log-bytes, so that writes can wait longer"
        }
    }

    private func name(of replica: ReplicaID) -> String {
        cluster.membership.member(replica)?.name ?? replica.description
    }

    /// Appends a reply whose causal tokens were copied out of an earlier reaction.
    static func give(
        _ id: RequestID, _ reply: Reply, tokens: [UInt8], _ reaction: inout Reaction, _ body: (inout [UInt8]) -> Void
    ) {
        var reply = reply
        let start = reaction.bytes.count
        reaction.bytes += tokens
        reply.tokens.move(to: start)
        body(&reaction.bytes)
        reaction.effects.append(.reply(id, reply, body: start + tokens.count..<reaction.bytes.count))
    }
}
