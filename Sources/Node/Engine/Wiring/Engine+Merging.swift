import CRDT
import Gossip
import JSON

extension Engine {
    /// The maximum number of fields that one step of a merge checks for deletions.
    private static let fieldsPerStep = 16_384

    /// Continues the merge until its budget for this event loop iteration is used up.
    mutating func advanceMerge(_ reaction: inout Reaction) {
        let slice = kernel.meter.slice(steps: Meter.stepsPerPage / 2)
        while !kernel.meter.isOver(slice), kernel.appliesEntries, var current = transfers.takeMerge(&kernel) {
            var isDone = false
            do throws(DecodeError) {
                isDone = try step(&current, now: reaction.now) { $0.applyNewEntries(&reaction) }
            } catch {
                kernel.counters.malformedStates += 1
                reaction.log(.warning, "skipping a malformed part of a snapshot (\(error))")
            }
            if isDone { finish(current, &reaction) } else { transfers.resume(current, &kernel) }
        }
    }

    /// Does the next step of a merge. `read` must apply the entries that were appended. Returns true if nothing is
    /// left.
    mutating func step(_ merge: inout Merge, now: Instant, read: (inout Engine) -> Void) throws(DecodeError) -> Bool {
        if let kind = merge.parts.last?.kind, kind != .entries && kind != .unserved || merge.heads == nil,
            let part = merge.parts.popLast()
        {
            kernel.meter.charge(steps: 16, bytes: 8 * part.bytes.count)
            defer { read(&self) }
            try merge.apply(part, now: now, &learning, &kernel)
            return false
        }
        guard let heads = merge.heads else { return true }
        kernel.meter.charge(steps: min(Self.fieldsPerStep, kernel.documents.byteCount / 64))
        guard kernel.documents.finish(&merge.documents, atMost: Self.fieldsPerStep) else { return false }
        learning.finish(&merge.signals)
        merge.heads = nil
        noteEverything()
        try kernel.cluster.cover(heads, unserved: SnapshotPart.unservedLogs(in: merge.parts), now: now)
        return false
    }

    /// Records that no more of the log entries that a snapshot covers will arrive, and makes the services reload their
    /// state.
    mutating func settleHistory() {
        kernel.cluster.settleHistory()
        kernel.documents.leads = kernel.cluster.log.leads
        learning.retractCopies(&kernel)
        noteEverything()
    }

    private mutating func finish(_ done: Merge, _ reaction: inout Reaction) {
        // Mark the snapshot's log entries as complete, unless this node is recovering from disk damage. It may then
        // still have some of the missing entries among those that it could not apply yet.
        if !kernel.conditions.recovery.isUnderWay {
            settleHistory()
            kernel.noteEntries()
            let applied = kernel.cluster.log.vector
            kernel.wal?.note(.settled) { applied.encode(into: &$0) }
        }
        transfers.endMerge()
        kernel.counters.droppedByMerges += done.documents.dropped + done.signals.dropped
        partitions.noteConflicts(done.documents.conflicts, kernel)
        lostWrites.note(done.documents.replaced, kernel)
        disconnectReaders(&reaction)
        reaction.log(
            .info,
            "the state is merged; \(done.documents.dropped) fields and \(done.signals.dropped) signal operations had been "
                + "deleted elsewhere")
        kernel.cluster.endMerge(now: reaction.now, into: &kernel.clusterEffects, &reaction.bytes)
        kernel.forward(&reaction)
        applyNewEntries(&reaction)
    }

    // MARK: - New logs and ids

    /// Handles a forked log: a clone of a running process has written different entries to it.
    mutating func noteFork(of log: ReplicaID, _ reaction: inout Reaction) {
        applyNewEntries(&reaction)
        kernel.wal?.note(.forked) { $0.append(replica: log) }
        if log == kernel.cluster.log.me { kernel.beginLog(&reaction) }
    }

    /// Continues with the whole state as a new node, because an older process at this address has this node's id.
    /// `other` is nil if the reason is that another node has replaced this one.
    mutating func takeNewID(besides other: Address?, _ reaction: inout Reaction) {
        guard !kernel.isLeaving else { return }
        acks.releaseAll(.renamed, sessions, blobs, kernel, &reaction)
        stopRequestingIfIdle()
        kernel.notifications.occurrences.append(.stopping(why: "this node takes a new id"))
        responses = Responses()
        endSessions(code: 1_012, reason: "this node takes a new id; connect again", &reaction)
        let (old, replica) = (kernel.settings.replica, ReplicaID(kernel.rng.next() | 1))
        (kernel.settings.replica, kernel.settings.epoch) = (replica, 1)
        kernel.wal?.note(.renewed) { $0.append(replica: replica) }
        if let other {
            if !kernel.settings.seeds.contains(other) { kernel.settings.seeds.append(other) }
            kernel.settings.joins = true
        }
        let remembered = kernel.cluster.roster.members.filter { $0.replica != old }
        let affiliation = Affiliation(kernel.cluster.id, kernel.admission == .voter ? .pending : kernel.admission)
        restartMembership(affiliation, nonce: kernel.rng.next(), remembered: remembered, &reaction)
        kernel.cluster.beginLog(replica)
        noteEverything()
        if let other {
            reaction.log(
                .error,
                "\(other) has been running under the id \(old) since before this node started, so this data directory is a "
                    + "copy; this node keeps its data and continues as \(replica)")
        } else {
            reaction.log(
                .warning,
                "another node has replaced \(old) since this data directory was last used; this node keeps its data, "
                    + "continues as \(replica), and votes once a majority has admitted it")
        }
        receive(.tick, RawSpan(), &reaction)
    }
}
