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

    // MARK: - Bursts

    /// The state that the posts of one burst share. Neither the roster nor the peers' reports change during a burst, so
    /// the level is resolved once, and the peers get one confirmation request for all entries.
    struct AckBurst: Sendable {
        var tally: Tally
        /// The resolved level, once a post has been admitted.
        var goal: AckWaits.Goal?
        /// The entries that the held replies wait for.
        var wanted = VersionVector()
    }

    /// Like `beginBurst`, for posts that all have the same level above `.local`. Call `keepInOrder` after each post.
    package mutating func beginAckBurst() {
        beginBurst()
        ackBurst = AckBurst(tally: Tally(cluster, settings.hosts))
    }

    /// Holds back a post's immediate reply, such as a refusal, if earlier posts of its connection are still waiting.
    /// `start` is the number of effects before the post.
    package mutating func keepInOrder(_ id: RequestID, from start: Int, _ reaction: inout Reaction) {
        guard let at = reaction.effects[start...].lastIndex(where: { $0.answers(id) }), pipelinedReplies.isWaiting(id)
        else { return }
        let reply = reaction.effects.remove(at: at)
        reaction.effects.append(reply)
        // The queue exists, and keeps its owner.
        let place = pipelinedReplies.reserve(id, for: .anonymous)
        pipelinedReplies.complete(place, &acks.pool, &reaction)
    }

    /// Sends the burst's confirmation request and its entries to the peers.
    package mutating func endAckBurst(_ reaction: inout Reaction) {
        if let burst = ackBurst, let goal = burst.goal, !burst.wanted.entries.isEmpty {
            requestConfirmation(for: burst.wanted, goal, &reaction)
        }
        ackBurst = nil
        endBurst(&reaction)
    }

    // MARK: - Before the write

    /// The size of the responses that wait for their own level or for an earlier response.
    var heldReplyBytes: Int { acks.pool.bytes }

    /// Resolves a level against the current roster; nil for `.local`. Throws if the level is unreachable or too many
    /// writes are waiting. Call it directly before the write.
    ///
    /// The mode's refusal takes precedence over both. It is not checked otherwise, because a few requests, such as a
    /// revocation, work in a mode that refuses other writes.
    package mutating func goal(of level: AckLevel) throws(NodeError) -> AckWaits.Goal? {
        guard level != .local else { return nil }
        if !acks.repeats.isEmpty { acks.repeats = [] }
        var goal: AckWaits.Goal? = ackBurst?.goal
        if goal?.level != level {
            goal = try reachableGoal(of: level)
            ackBurst?.goal = goal
        }
        if let refusal = acks.pool.refusal(bytes: 1, to: currentRequest.caller.owner) {
            try checkWritable()
            counters.ackRefused += 1
            throw NodeError(
                .unavailable,
                "too many writes (\(acks.count)) are waiting for other nodes, so nothing was written: \(refusal); "
                    + "retry later, at another node, or without an ack level")
        }
        return goal
    }

    private mutating func reachableGoal(of level: AckLevel) throws(NodeError) -> AckWaits.Goal? {
        let roster = cluster.roster
        let members = roster.members
        let size = max(leastClusterSize, roster.electorate.count)
        let goal: AckWaits.Goal
        switch level {
        case .local: return nil
        case .peer:
            let needed = min(2, cluster.membership.aliveCount, members.count)
            goal = AckWaits.Goal(level: level, countsDisks: false, needed: max(1, needed))
        case .disks(let count): goal = AckWaits.Goal(level: level, countsDisks: true, needed: count)
        case .majority: goal = AckWaits.Goal(level: level, countsDisks: true, needed: size / 2 + 1)
        case .memory(let count): goal = AckWaits.Goal(level: level, countsDisks: false, needed: count)
        }
        // Every host runs a core of the tenant, so the write can wait for the cores that this one has not met yet.
        let hosts: [Member] = settings.hosts?.roster.members ?? []
        let all = max(members.count, hosts.count)
        let durable = max(members.count(where: \.isDurable), hosts.count(where: \.isDurable))
        let known = goal.countsDisks ? durable : all
        guard goal.needed <= known else {
            try checkWritable()
            counters.ackRefused += 1
            // Clients take a 409 as final, and a new node that is cut off from the members may not know all of them.
            guard admission == .voter || cluster.hasTableOfMember else {
                throw .unavailable(
                    "this node is not a voter yet, reaches no member, and knows too few nodes for ack=\(level); "
                        + "nothing was written: retry later or at another node")
            }
            throw .conflict(unreachable(goal, known: known, of: all, size: size))
        }
        return goal
    }

    private func unreachable(_ goal: AckWaits.Goal, known: Int, of members: Int, size: Int) -> String {
        let kind = goal.countsDisks ? " with --data" : ""
        let share = goal.level == .majority ? " (more than half of \(size))" : ""
        let remedy =
            goal.countsDisks
            ? "start nodes with --data, or use ack=mem:\(min(goal.needed, members)) to count copies in memory"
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
        guard case .reply(let id, var reply, let body)? = reaction.effects.last, reply.status < 300 else { return }
        reaction.effects.removeLast()
        let nodes = countCopies(of: entries, events, goal)
        guard nodes < goal.needed else {
            reply.ack = goal.reached(nodes)
            return reaction.effects.append(.reply(id, reply, body: body))
        }
        let (text, tokens) = (Array(reaction.bytes[body]), Array(reaction.bytes[reply.tokens.range]))
        hold(.request(id, reply), text, tokens: tokens, goal, entries, events, for: owner, &reaction)
    }

    /// Confirms a publish to its session, immediately or once enough nodes have the event.
    mutating func confirmPublished(
        _ session: SessionID, ref: [UInt8]?, _ event: EventKey, _ goal: AckWaits.Goal?, _ reaction: inout Reaction
    ) {
        guard let goal else { return sendPublished(session, ref: ref, event.id, nil, &reaction) }
        var entries = VersionVector()
        if let found = entry(of: event) { entries.advance(found.log, to: found.sequence) }
        let events = RequiredEvents(isNew: acks.repeats.isEmpty, repeats: acks.repeats)
        let nodes = countCopies(of: entries, events, goal)
        guard nodes < goal.needed else {
            return sendPublished(session, ref: ref, event.id, goal.reached(nodes), &reaction)
        }
        hold(
            .session(session, ref: ref, event: event.id), [], tokens: [], goal, entries, events,
            for: caller(of: session).owner, &reaction)
    }

    private mutating func countCopies(
        of entries: VersionVector, _ events: RequiredEvents, _ goal: AckWaits.Goal
    ) -> Int {
        var tally = ackBurst?.tally ?? Tally(cluster, settings.hosts)
        guard currentRequest.blobs.isEmpty else {
            let holders: Set = currentRequest.blobs.allSatisfy(blobs.holds) ? [replica] : []
            return tally.nodes(entries, events, goal, among: holders, in: cluster).count
        }
        let nodes = tally.count(entries, events, goal, in: cluster).count
        ackBurst?.tally = tally
        return nodes
    }

    private mutating func hold(
        _ client: AckWaits.Client, _ body: [UInt8], tokens: [UInt8], _ goal: AckWaits.Goal, _ entries: VersionVector,
        _ events: RequiredEvents, for owner: Owner, _ reaction: inout Reaction
    ) {
        counters.ackWaits += 1
        var place: Int?
        if ackBurst != nil, case .request(let id, _) = client { place = pipelinedReplies.reserve(id, for: owner) }
        // The entries of one request share a block, so the position of the last one is enough.
        var position: Int?
        if entries.entries.count == 1, let entry = entries.entries.first {
            position = cluster.log.heldPosition(of: entry.replica, entry.sequence)
        }
        var (deadline, ticket) = (reaction.now.advanced(milliseconds: settings.ackTimeoutMs), BlobTicket?.none)
        if !currentRequest.blobs.isEmpty { (deadline, ticket) = requestBlobCopies(for: goal, now: reaction.now) }
        acks.add(
            AckWaits.Waiter(
                client: client, owner: owner, body: body, tokens: tokens, entries: entries, events: events, goal: goal,
                since: reaction.now, deadline: deadline, place: place,
                position: position, blobs: ticket))
        guard ackBurst != nil else { return requestConfirmation(for: entries, goal, &reaction) }
        for entry in entries.entries { ackBurst?.wanted.advance(entry.replica, to: entry.sequence) }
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

    private mutating func requestConfirmation(
        for entries: VersionVector, _ goal: AckWaits.Goal, _ reaction: inout Reaction
    ) {
        cluster.requestConfirmation(
            for: entries, durableOnly: goal.countsDisks, now: reaction.now, into: &clusterEffects, &reaction.bytes)
        flushCluster(RawSpan(), &reaction)
    }

    /// Responds to the writes that have reached their level or timed out.
    mutating func advanceAcks(_ reaction: inout Reaction) {
        // Count the copies again after a peer's report, and also after a membership change: the copy on a new member
        // may start to count once that member becomes a voter.
        let memberChanges = cluster.memberChanges + (settings.hosts?.version ?? 0)
        if acks.hasChanged(cluster.replication.reportCount + UInt64(memberChanges) + blobs.copies.version) {
            let cluster = cluster
            var tally = Tally(cluster, settings.hosts)
            let reached = acks.takeReached { waiter in
                guard let ticket = waiter.blobs else {
                    return tally.count(waiter.entries, waiter.events, waiter.goal, in: cluster)
                }
                let holders = blobs.holders(ticket, me: settings.replica) ?? []
                return (
                    tally.nodes(waiter.entries, waiter.events, waiter.goal, among: holders, in: cluster).count, true
                )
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

    /// Counts how many nodes have received a write. Only members on the roster count. The sequence numbers that they
    /// have confirmed are cached per log.
    struct Tally: Sendable {
        private let expected: Set<ReplicaID>
        /// The roster, if a durable member is still waiting to be admitted; otherwise nil.
        private let growing: Roster?
        /// In a tenant, both rosters if the host of some core is no voter; otherwise nil.
        private let differingRosters: (cores: Roster, hosts: HostRoster)?
        private var heads: [ReplicaID: LogHeads] = [:]

        /// The last sequence number that each peer has confirmed for a log, in descending order: for durable peers
        /// only, and for all peers. `skipped` is the last one that a peer or this node has skipped.
        private struct LogHeads: Sendable {
            let disks: [UInt64]
            let all: [UInt64]
            let skipped: UInt64
        }

        init(_ cluster: Cluster, _ hosts: HostRoster?) {
            let roster = cluster.roster
            expected = Set(roster.members.map(\.replica))
            growing = roster.members.contains { $0.isPending && $0.isDurable } ? roster : nil
            differingRosters = hosts.flatMap { hosts in
                roster.electorate.allSatisfy { hosts.host(of: $0)?.isPending == false } ? nil : (roster, hosts)
            }
        }

        /// The nodes that have the entries: this node first if it counts, then the peers by ascending id. `eligible`
        /// are the nodes that have the write's blobs; nil if it has none.
        func nodes(
            _ entries: VersionVector, _ events: RequiredEvents, _ goal: AckWaits.Goal,
            among eligible: Set<ReplicaID>? = nil, in cluster: Cluster
        ) -> [ReplicaID] {
            let me = cluster.membership.me
            var holders: [ReplicaID] = []
            if !goal.countsDisks || me.isDurable, !events.isAffected(by: cluster.log.skipped, entries) {
                holders.append(me.replica)
            }
            for reader in cluster.replication.readers(of: entries) where expected.contains(reader.peer) {
                if !goal.countsDisks || reader.isDurable, !events.isAffected(by: reader.skipped, entries) {
                    holders.append(reader.peer)
                }
            }
            if let eligible { holders = holders.filter(eligible.contains) }
            guard goal.level == .majority else { return holders }
            let counted = growing?.countedCopies(at: holders) ?? holders
            guard let (cores, hosts) = differingRosters else { return counted }
            return counted.filter(
                hosts.countedCopies(at: cores.members.filter { counted.contains($0.replica) }).contains)
        }

        /// The number of nodes that have the entries, and whether a node may have skipped one of the events.
        mutating func count(
            _ entries: VersionVector, _ events: RequiredEvents, _ goal: AckWaits.Goal, in cluster: Cluster
        ) -> (count: Int, maySkip: Bool) {
            guard let entry = entries.entries.first, entries.entries.count == 1, events.repeats.isEmpty else {
                return (nodes(entries, events, goal, in: cluster).count, true)
            }
            let cached = heads[entry.replica]
            let known = cached ?? readers(of: entry.replica, in: cluster)
            if cached == nil { heads[entry.replica] = known }
            let maySkip = entry.sequence <= known.skipped
            guard !maySkip, goal.level != .majority || growing == nil && differingRosters == nil else {
                return (nodes(entries, events, goal, in: cluster).count, maySkip)
            }
            let mine = !goal.countsDisks || cluster.membership.me.isDurable ? 1 : 0
            let peers: Int = (goal.countsDisks ? known.disks : known.all).prefix { $0 >= entry.sequence }.count
            return (mine + peers, false)
        }

        private func readers(of replica: ReplicaID, in cluster: Cluster) -> LogHeads {
            let heads = cluster.replication.heads(of: replica).filter { expected.contains($0.reader.peer) }
                .sorted { $0.head > $1.head }
            var skipped = cluster.log.skipped.entries.end(of: replica)
            for (reader, _) in heads { skipped = max(skipped, reader.skipped.entries.end(of: replica)) }
            return LogHeads(
                disks: heads.filter(\.reader.isDurable).map(\.head), all: heads.map(\.head), skipped: skipped)
        }
    }

    // MARK: - Responses

    private mutating func confirm(_ waiter: AckWaits.Waiter, _ reached: AckLevel, _ reaction: inout Reaction) {
        switch waiter.client {
        case .request(let id, var reply):
            reply.ack = reached
            Self.give(id, reply, tokens: waiter.tokens, &reaction) { $0 += waiter.body }
            if let place = waiter.place { pipelinedReplies.complete(place, &acks.pool, &reaction) }
        case .session(let session, let ref, let event):
            sendPublished(session, ref: ref, event, reached, &reaction)
        }
    }

    private func sendPublished(
        _ session: SessionID, ref: [UInt8]?, _ event: UUID, _ reached: AckLevel?, _ reaction: inout Reaction
    ) {
        send("published", to: session, ref: ref, &reaction) { out in
            out.append(constant: ",\"id\":\"")
            event.write(into: &out)
            out.append(UInt8(ascii: "\""))
            guard let reached else { return }
            out.append(constant: ",\"ack\":")
            out.append(json: reached.description)
        }
    }

    /// Responds to a write that has not reached its level. The status is 504, because the write is not rolled back.
    private mutating func release(_ waiter: AckWaits.Waiter, _ why: AckRelease, _ reaction: inout Reaction) {
        let goal = waiter.goal
        let holders = waiter.blobs.map { blobs.holders($0, me: replica) ?? [] }
        let have = Tally(cluster, settings.hosts).nodes(
            waiter.entries, waiter.events, goal, among: holders, in: cluster)
        let message = explanation(waiter, have, why)
        switch waiter.client {
        case .request(let id, var reply):
            reply.status = 504
            reply.ack = goal.reached(have.count)
            Self.give(id, reply, tokens: waiter.tokens, &reaction) { bytes in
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
                if !waiter.body.isEmpty {
                    out.key("written", into: &bytes)
                    bytes += waiter.body
                }
                out.close(into: &bytes)
            }
            if let place = waiter.place { pipelinedReplies.complete(place, &acks.pool, &reaction) }
        case .session(let session, let ref, let event):
            send("error", to: session, ref: ref, &reaction) { out in
                out.append(constant: ",\"id\":\"")
                event.write(into: &out)
                out.append(UInt8(ascii: "\""))
                NodeError(.ackTimeout, message).appendFields(to: &out)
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
