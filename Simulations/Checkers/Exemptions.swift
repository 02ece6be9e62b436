import CRDT
import Engine
import Gossip
import NodeCore

/// A disk that has lost bytes from the middle of its history.
struct Damage {
    let node: Int
    /// The version vector of the entries that were on the disk before the damage.
    let read: VersionVector
    /// The other machines that had all of those entries, and so can repair the disk.
    let holders: [Acknowledgement]
}

/// A start from an outdated disk whose node cannot tell that it is outdated. It may spend or give away its shares again.
struct Rewind {
    /// The time of the fault or, for a clone, the last time at which two machines had its id.
    var at: UInt64
    /// The entries that had been written by then.
    var written: VersionVector
    /// A clone and its original, for as long as they have the same id.
    var twins: [Int]

    /// Whether a node with the entries `known` may lack the earlier use of a share that has existed since a time.
    func hides(from known: VersionVector, since: UInt64) -> Bool {
        !twins.isEmpty || at >= since && !known.covers(written)
    }
}

/// A copy of a disk.
struct DiskImage {
    let disk: Disk
    /// The version vector of the entries that were on the original disk when it was copied.
    var read = VersionVector()
    /// Whether the original had damage that was not repaired yet.
    var isDamaged = false
    var clusterID: ClusterID?
    /// The time of the copy, in microseconds; nil if it was not recorded.
    var takenAt: UInt64?
    /// The contacts that the original had on its disk (`Node.syncedContacts`).
    var contacts: Set<Address> = []
}

/// The conditions under which checkers relax an invariant. Each must follow from the injected faults and the options,
/// so that a bug in a node cannot excuse itself. docs/internals/simulator.md lists them with their reasons.
extension Cluster {
    /// Whether some log has a hole: a disk has lost writes from the middle of the log, and no other machine has kept
    /// them or an operator has accepted the loss. Later writes that depend on the lost ones may remain.
    var hadHoles: Bool { statistics[.refusedStarts] > 0 || damages.contains(where: isBeyondRepair) }

    private func isBeyondRepair(_ damage: Damage) -> Bool { !damage.holders.contains { survives($0) } }

    /// Records which machines can repair a disk that is damaged now.
    func noteDamage(_ node: Node) {
        let read = written(to: node)
        let others = nodes.filter { $0 !== node && $0.read.covers(read) }
        let holders = others.map { Acknowledgement(node: $0.index, history: $0.history, at: now) }
        damages.append(Damage(node: node.index, read: read, holders: holders))
    }

    /// The entries on a machine's disk, even if the disk is an image from which no node has started yet.
    func written(to node: Node) -> VersionVector {
        var read = node.read
        read.merge(node.diskDamage.copied)
        return read
    }

    /// Copies a machine's disk, including any damage.
    func takeImage(of node: Node) -> DiskImage {
        var image = DiskImage(disk: node.disk!.image(), read: written(to: node), clusterID: node.clusterID)
        image.takenAt = now
        image.contacts = node.syncedContacts.intersection(node.contacts)
        for damage in damages where damage.node == node.index && !node.read.covers(damage.read) {
            image.read.merge(damage.read)
            image.isDamaged = true
        }
        return image
    }

    /// Removes the records of damaged disks whose node has got the lost entries back from a peer. Call it before a
    /// machine loses state, after which the repair could no longer be recognized.
    func forgetRepairedDamage() {
        damages = damages.filter { isBeyondRepair($0) || !nodes[$0.node].read.covers($0.read) }
    }

    /// Whether a node was started from a copy of a disk without being told so. It may then spend credits that the
    /// original has already spent.
    var startedImages: Bool { statistics[.clones] + statistics[.staleDisks] > 0 }

    /// Whether a node has joined after a disk was copied, and some node was started from that copy without being told
    /// so. The roster in the copy may lack it. A node that starts from a copy counts as joining at that time.
    func joinedAfterImage(_ node: Node) -> Bool { oldestStartedImageAt.map { node.joinedAt >= $0 } ?? false }

    /// The number of starts from an outdated disk whose node cannot tell that it is outdated: a copy of a disk, or a
    /// disk that has lost a file. After each such start, the node may spend its share of a budget a second time.
    var setBackDisks: Int { statistics[.clones] + statistics[.staleDisks] + statistics[.lostFiles] }

    func noteRewind(twins: [Int] = []) { rewinds.append(Rewind(at: now, written: allWritten, twins: twins)) }

    private var allWritten: VersionVector { nodes.reduce(into: everWritten) { $0.merge(written(to: $1)) } }

    /// Updates the `Rewind` of a clone.
    func followClones() {
        for (index, rewind) in rewinds.enumerated() where !rewind.twins.isEmpty {
            let areApart = Set(rewind.twins.map { nodes[$0].replica }).count > 1
            rewinds[index] = Rewind(at: now, written: allWritten, twins: areApart ? [] : rewind.twins)
        }
    }

    /// The days since the Unix epoch that a node may take for today. It uses the clock that it has read at its start, unless
    /// two or more peers outvote it.
    func possibleDays(at node: Node) -> Set<UInt64> {
        let wrong = nodes.filter { abs($0.skewAtStartMs) > Plan.maxClockErrorMs }
        let errors = [0] + wrong.filter { $0 === node || wrong.count > 1 }.map(\.skewAtStartMs)
        return Set(errors.flatMap { [$0 - 60_000, $0 + 60_000] }.map { UInt64(Int64(wallMs) + $0) / 86_400_000 })
    }

    /// Whether a payment that was made twice under one id may stay unreversed. The credits of a node whose disk was
    /// damaged or replaced wait for an operator. And ids are kept beyond 30 days only for known members.
    var mayKeepDuplicatePayments: Bool {
        nodes.contains { $0.diskDamage.wasEverDamaged } || jumped.ms >= 30 * 86_400_000 && hadLateWrites
    }

    /// Whether an event that a node has published may be gone: a log has a hole, or the logs are short and the archives
    /// need not have it.
    var mayHaveLostReports: Bool {
        let isArchived = losses.isEmpty && archiveFullAt == nil && nodes.allSatisfy { hasArchive($0) }
        return hadHoles || options.keptEntries > 0 && !isArchived
    }

    /// Whether two coordinators' reports of one conflict may be further apart than the deduplication window.
    var mayRepeatReports: Bool { statistics[.jumps] + statistics[.farClocks] > 0 }

    /// Whether an acknowledged write must still exist, if any machine may have made it on behalf of the responding one.
    func survivesForwarding(_ given: Acknowledgement) -> Bool {
        survives(given) && !losses.contains { $0.at >= given.at }
    }

    /// Whether a node may be unable to tell that an event was published after a queue group was created, and so may not
    /// deliver it. That is the case if some clock was wrong by days, unless every node that accepted the event had
    /// itself confirmed one of the group's subscriptions (`foundings`) before.
    func cannotOrder(_ posting: PostedEvent, after foundings: [Acknowledgement]) -> Bool {
        guard statistics[.farClocks] > 0, let asked = posting.requestedAt, asked < faultFreeSince else { return false }
        return !posting.acknowledgements.allSatisfy { accepted in
            foundings.contains { $0.node == accepted.node && $0.history == accepted.history && $0.at < asked }
        }
    }

    /// Whether an acknowledgement binds the cluster to keep an event although the logs are short: the faults have spared
    /// a copy at a node with an archive, and no archive has reached its size limit since.
    func isArchived(_ posting: PostedEvent, by given: Acknowledgement) -> Bool {
        guard !mayExceedArchive(posting) else { return false }
        // A 200 refers to an earlier copy, of which the node may have only the id.
        if posting.repeats.contains(given) { return losses.isEmpty && nodes.allSatisfy { hasArchive($0) } }
        let node = nodes[given.node]
        if hasArchive(node), node.history == given.history { return true }
        if nodes.allSatisfy({ hasArchive($0) }) { return outlivesLosses(given) }
        // Assume the worst case: the other copies are on the machines without an archive, or that have lost state.
        let unsafe = nodes.count { other in
            !hasArchive(other) || losses.contains { $0.node == other.index && $0.at >= given.at }
        }
        return unsafe < given.copies
    }

    /// Whether the size limit of an archive may have dropped an event.
    func mayExceedArchive(_ posting: PostedEvent) -> Bool {
        archiveFullAt.map { posting.requestedAt ?? 0 <= $0 } ?? false
    }

    /// Whether an event may have been evicted for good before any node knew both it and a queue group. Retention is
    /// short, no archive has to have the event, and the nodes that stored it had not received the group yet.
    /// `foundings` has the entries that each node had applied when it confirmed a subscription to the group, before the
    /// event was posted. A later one may have created the group again, without that event.
    func cannotPin(_ posting: PostedEvent, for foundings: [VersionVector]) -> Bool {
        guard options.keptEntries > 0, posting.requestedAt ?? 0 < faultFreeSince,
            !posting.acknowledgements.contains(where: { isArchived(posting, by: $0) })
        else { return false }
        let unaware = posting.stored.filter { _, read in
            !foundings.contains { $0.entries.allSatisfy { read[$0.replica] >= $0.sequence } }
        }
        // A 200 may refer to any copy, also to one whose node has died before it responded.
        return posting.acknowledgements.allSatisfy { given in
            posting.repeats.contains(given)
                ? posting.stored.isEmpty || !unaware.isEmpty : unaware.contains { $0.node == given.node }
        }
    }

    /// Whether the faults have destroyed every copy of an entry. Each machine that has written or delivered it must have
    /// lost state since, whatever its node says.
    func wasDestroyed(_ name: EntryName) -> Bool {
        guard let writer = deliveries.origins[name.replica] else { return false }
        let holders = [writer] + sessions.filter { $0.lastSequence[name.replica] ?? 0 >= name.sequence }
        return holders.allSatisfy { holder in losses.contains { $0.node == holder.node && $0.life >= holder.life } }
            && !nodes.contains { $0.read[ReplicaID(name.replica)] >= name.sequence }
    }

    /// Whether the operator has removed a member with entries that no remaining machine has. That releases its shares,
    /// including any part whose spending only those entries recorded.
    func wasWrittenOff(_ read: VersionVector, of member: ReplicaID) -> Bool {
        operatorState.removed.contains(member) && !nodes.contains { $0.read.covers(read) }
    }

    /// Whether a node may have died with entries that no other node had.
    var hasLostMemory: Bool {
        statistics[.crashes] > 0 || statistics[.powerLosses] > 0 && nodes.contains { $0.disk == nil }
    }

    /// Records whether a majority of the disks has lost data by now. A machine that has not joined yet holds no copy,
    /// and cannot undo the loss by joining later.
    func noteLostMajority() {
        let durable = nodes.filter { $0.hasEverJoined && options.hasDisk($0.index) }
        if 2 * durable.count(where: \.diskDamage.wasEverDamaged) > durable.count { hasLostMajority = true }
    }

    /// Whether the faults exceed the guarantee of strict leases: a node without a disk has stopped, a majority of the
    /// disks has lost data, a node votes from an image that lacks the grants that it has stored, or a clock was wrong.
    var mayBreakStrictLeases: Bool {
        losses.contains { !options.hasDisk($0.node) } || hasLostMajority || startedImages || hadWrongClocks
    }

    /// Whether the faults exceed the guarantee that a majority decides once, or a node runs the previous release.
    var mayDecideTwice: Bool {
        mayBreakStrictLeases || mayHaveTwoMajorities || hadHoles || statistics[.refoundings] > 0 || hasRunOldRelease
    }

    /// Whether two sides of a partition may both have a majority: a voter was cloned, or a disk was set back to an
    /// earlier roster and `--cluster-size` does not make up for that.
    var mayHaveTwoMajorities: Bool {
        statistics[.clones] > 0 || statistics[.staleDisks] > 0 && operatorState.clusterSize < nodes.count
    }

    /// The number of faults so far that can keep a coordinator's last write from its successor. Such a fault separates
    /// nodes, stops one without warning, keeps its disk from storing the write, or destroys data. A jump stalls all
    /// nodes, as a pause does.
    var interruptions: Int {
        let kinds: [Statistic] = [
            .partitions, .oneWayCuts, .bridges, .bursts, .crashes, .powerLosses, .pauses, .jumps, .stuckDisks,
            .fullDisks, .diskFailures,
        ]
        let damage = losses.count { options.hasDisk($0.node) }
        return kinds.reduce(damage + leavesWithoutSuccessor) { $0 + statistics[$1] }
    }

    /// Whether one of the `interruptions` still lasts. Heavy packet loss counts as a cut, because it can make nodes
    /// declare each other dead.
    var isInterrupted: Bool {
        if !network.cuts.isEmpty || network.burst != nil || network.lossRate >= 0.1 { return true }
        return nodes.contains { node in
            let hasCrashed = node.state == .down && node.life > 0 && !node.isRetired
            if hasCrashed || node.isPaused || node.unmounted != nil { return true }
            return node.disk?.capacity != nil || node.disk?.stuckUntil ?? 0 > now
        }
    }

    /// Whether something less than an interruption may make a request fail: a node that is not active, a slow disk, a
    /// link that is slow, congested or drops large frames, or a destroyed machine whose member is still on a roster.
    var isDegraded: Bool {
        if formerMember != nil || hasCongestedLink { return true }
        return nodes.contains { node in
            node.core?.engine.kernel.mode != .active || now < node.disk?.slowUntil ?? 0
                || nodes.contains { network.isImpaired(node.index, $0.index) }
        }
    }

    /// Whether an error names a blob that no node has removed, and of which faults have destroyed every copy.
    func namesDestroyedBlob(_ error: JSON) -> Bool {
        let words = (error["message"]?.text ?? "").split { " ;,".contains($0) }
        return blobs.changes.contains { blob, changes in
            words.contains("\(blob)"[...]) && nodes.allSatisfy { $0.blobs.files[blob] == nil }
                && changes.allSatisfy { change in
                    change.kind == .stored && losses.contains { $0.node == change.node && $0.at >= change.at }
                }
        }
    }

    /// Whether a link needs more than half a second for the frames in its queue, as while a new node gets a long history.
    private var hasCongestedLink: Bool {
        wires.contains { wire in (0..<2).contains { wire.ends[$0].isOpen && wire.ends[$0].freeAt > now + 500_000 } }
    }

    /// Whether all running nodes can serve requests, and can agree on the members of their side. Nodes may be down, and
    /// the network may be split into sides that are fully connected.
    var hasOnlyCrashesAndPartitions: Bool {
        guard network.currentLoss <= 0.01, network.burst == nil, rewinds.allSatisfy({ $0.twins.isEmpty }) else {
            return false
        }
        let running = running
        func side(of node: Node) -> [Int] { running.map(\.index).filter { !network.isCut(node.index, $0) } }
        return running.allSatisfy { node in
            guard node.takesClients, node.isMember, !node.isInSafeMode else { return false }
            // A node with a damaged disk refuses requests until it has met the members that may have its lost entries.
            guard !node.diskDamage.wasEverDamaged else { return false }
            if let disk = node.disk, disk.capacity != nil || max(disk.slowUntil, disk.stuckUntil) > now { return false }
            let own = side(of: node)
            return own.allSatisfy { side(of: nodes[$0]) == own && !network.isImpaired(node.index, $0) }
        }
    }

    /// Whether rankings may lack outcomes that nodes have stored: a log has a hole, or a jump has outlasted the 30 days
    /// for which a scope keeps its counts.
    var mayHaveDroppedOutcomes: Bool { hadHoles || jumped.ms >= 30 * 86_400_000 }

    /// The most grants whose record may have been deleted with the empty account of an agent that has retired a week ago.
    var deletableGrants: Int {
        guard jumped.ms >= 7 * 86_400_000 else { return 0 }
        let requested = collaboration.firstRequestedAt.keys.map { (place: $0, act: collaboration.acts[$0].operation) }
        let retired = Set(requested.compactMap { if case .retire(let agent) = $0.act { agent } else { nil } })
        return requested.reduce(0) { count, request in
            guard case .grant(let agent, _) = request.act, retired.contains(agent) else { return count }
            return count + (collaboration.twins.contains(request.place) ? nodes.count : 1)
        }
    }

    /// Whether some wall clock was wrong by more than `--max-skew`.
    var hadWrongClocks: Bool { statistics[.clockSteps] > 0 || options.brokenClockMs != 0 }

    /// Whether some machine's clock is days behind now, so that it cannot know that a token has expired.
    var hasClockDaysBehind: Bool { nodes.contains { $0.skewMs < -Plan.maxClockErrorMs } }

    /// Whether a node's writes get timestamps that are days too early. Its machine's clock is days behind, and it has
    /// applied only its own entries since its start, so no later timestamp has advanced its hybrid clock. Peers cannot
    /// tell such a write from an old one.
    func backdatesWrites(_ node: Node) -> Bool {
        node.skewMs < -Plan.maxClockErrorMs && node.read.entries.allSatisfy { node.logs.contains($0.replica.rawValue) }
    }

    /// Whether nodes may have deleted a task because it was completed before a time jump of a week or more. Finished
    /// tasks are kept for a week from their first completion, even if the other side of a partition completes them
    /// again.
    func mayHaveEndedAWeekAgo(_ task: String) -> Bool {
        hasSkippedAWeek
            && collaboration.firstRequestedAt.contains { place, at in
                guard at < jumped.at, case .complete(task, _, _) = collaboration.acts[place].operation else {
                    return false
                }
                return collaboration.done.contains { $0.place == place } || collaboration.unanswered.contains(place)
            }
    }

    /// Whether the message of the action at `place` may be gone with an agent's mailbox, which is closed a week after the
    /// agent has retired. The message and the retirement must precede such a time jump, and the agent must not have
    /// returned before it.
    func mayHaveClosedMailbox(of agent: Int, after place: Int) -> Bool {
        let (acts, jump) = (collaboration.acts, collaboration.mail.actsBeforeJump)
        guard hasSkippedAWeek, place < jump else { return false }
        if collaboration.unanswered.contains(where: { $0 < jump && acts[$0].operation == .retire(agent) }) {
            return true
        }
        let earlier = collaboration.done.filter { $0.place < jump }
        let returns = earlier.filter { acts[$0.place].operation == .introduce(agent) && survives($0.holder) }
        let lastReturn = returns.compactMap(\.stamp).max()
        return earlier.contains { action in
            guard acts[action.place].operation == .retire(agent) else { return false }
            guard let stamp = action.stamp, let lastReturn else { return true }
            return stamp > lastReturn
        }
    }

    /// Whether the time jumps, plus the error of a clock that is days behind, add up to a week. Finished votes and
    /// executions are kept for a week, so those created with such a clock may have been deleted.
    var hasSkippedABackdatedWeek: Bool { jumped.ms + UInt64(Plan.farClockErrorMs) >= 7 * 86_400_000 }

    /// Whether a write may have reached nodes after they had compacted the history around its timestamp. Compaction
    /// waits for all members, so this requires a timestamp from a wrong clock, a write that was kept only on a copy of
    /// a disk or lost through damage, or a member of which a node could not know.
    var hadLateWrites: Bool {
        let copies = statistics[.clones] + statistics[.staleDisks] + statistics[.restoredDisks]
        return hadWrongClocks || copies > 0 || hadHoles || operatorState.hasHiddenMember
    }

    /// Whether a node may have compacted the history of signals past a time: by its clock, with a margin for the clocks
    /// of its peers, that time is older than the compaction window.
    func mayHaveCompactedSignals(at timeMs: UInt64, on node: Node) -> Bool {
        let ageMs = Int64(clamping: wallMs) - Int64(clamping: timeMs)
        return ageMs + max(node.skewMs, 0) + 2_000 > Int64(clamping: options.operationsMs)
    }

    /// Whether nodes may report an entry as lost although `holder` has it: an operator has removed the holder, or it may
    /// share its id with a clone. A node that starts from the backup of a removed member counts as removed until it has
    /// joined, because the members need not know that it exists.
    func isOffRoster(_ holder: Node) -> Bool {
        if removedByOperator.contains(holder.replica) || statistics[.clones] > 0 { return true }
        return holder.idsSinceMembership.contains { operatorState.unrefusedRemovals.contains($0) }
    }

    /// Whether `holder` may still have been off the roster when another node polled the members for a report that it
    /// sends now. The poll is as old as the request's wait, or up to a second old if that wait is shorter.
    func wasOffRosterAtPoll(_ holder: Node, by node: Node) -> Bool {
        guard holder !== node, let readmittedAt = holder.readmittedAt else { return false }
        return now <= readmittedAt + max(Cluster.clockWaitMs, 1_000) * 1_000
    }

    /// The indices of the machines of which a node knows, or can learn by waiting for those that it knows. A machine is
    /// missing if it has joined out of the node's reach, and all who could tell have lost their state or were removed.
    func discoverableMachines(from node: Node) -> Set<Int> {
        var found: Set<Int> = [node.index]
        var witnesses = [node]
        while let witness = witnesses.popLast() {
            for other in nodes where witness.contacts.contains(other.address) && !found.contains(other.index) {
                found.insert(other.index)
                if !other.isRetired, !isOffRoster(other) { witnesses.append(other) }
            }
        }
        return found
    }

    /// Records whether a node that has just removed a member can no longer learn of another one.
    func noteRemoval(at node: Node) {
        let known = discoverableMachines(from: node)
        if running.contains(where: { $0.isMember && !known.contains($0.index) }) {
            operatorState.hasHiddenMember = true
        }
    }

    /// Whether an entry may arrive after a node was right to give it up: from a removed or unknown member, or from a
    /// copy of a disk.
    var mayRegainLostEntries: Bool {
        !removedByOperator.isEmpty || hadUnknownHolder || startedImages || statistics[.restoredDisks] > 0
    }

    /// Whether a value may return after nodes have applied its deletion and collected its blobs: from a copy of a disk,
    /// or because the deletion was lost from the middle of a log.
    var mayUndoDeletions: Bool { startedImages || statistics[.restoredDisks] > 0 || hadHoles }

    /// Whether a node may still have an event after the nodes that acknowledged it have evicted it and collected its
    /// blobs, and a fault may have destroyed or prevented the node's own copy of those.
    func mayOutliveCopies(_ given: Acknowledgement, at node: Node) -> Bool {
        let keepsEvents = options.keptEntries == 0 || archiveFullAt == nil && nodes.allSatisfy { hasArchive($0) }
        if keepsEvents || node.index == given.node && node.history == given.history { return false }
        return node.fillings > 0 || losses.contains { $0.at >= given.at }
    }

    /// Whether retention may have dropped one copy of an event before another copy with its id arrived.
    var forgetsCopies: Bool { options.keptEntries > 0 && statistics[.twins] + statistics[.retries] > 0 }

    /// Whether agents may retry requests. An id is deduplicated for ten minutes, which nodes cannot measure if their
    /// clocks are days apart.
    var idsAreIdempotent: Bool { statistics[.farClocks] == 0 }

    /// Whether a node may have forgotten the id of a dropped event, and so treats a second copy as a new event.
    var forgetsIDs: Bool { forgetsCopies && statistics[.jumps] > 0 }

    /// The counters of `FinalStateInvariants.neverCounted` that may rise in this run.
    var excusedCounters: Set<String> {
        var excused: Set<String> = []
        if options.keptEntries > 0 { excused.insert("hypha_log_dropped_total") }
        if forgetsCopies { excused.insert("hypha_copies_unresolved_total") }
        if hadLateWrites { excused.formUnion([FinalStateInvariants.approximations, "hypha_state_mismatches_total"]) }
        if forgetsIDs { excused.insert("hypha_state_mismatches_total") }
        if hadWrongClocks { excused.insert("hypha_clock_corrections_total") }
        if hadHoles || options.keptEntries > 0 && statistics[.rottenDisks] + statistics[.lostFiles] > 0 {
            excused.insert("hypha_log_lost_total")
        }
        return excused
    }
}
