import CRDT
import JSON
import Gossip

/// The write path of a durable node: changes are recorded in the write-ahead log, and their effects are released only
/// once the records are on the disk.
extension Engine {
    /// Whether all records are on the disk, so that a response is sent immediately.
    package var isSynced: Bool { wal?.isUnsynced != true }

    // Reading `wal` costs as much as copying it, so an in-memory node checks the setting first.
    package var isDurable: Bool { settings.isDurable && wal != nil }

    /// Ends an iteration of the event loop. The writes of all its inputs go to the disk in one commit.
    package mutating func endTurn(_ reaction: inout Reaction) {
        launch(&reaction)
        guard let wal, wal.isOpened, !wal.isDirty, !wal.isOpening else { return }
        // All records have been submitted, so a new segment can begin here.
        let beginsSnapshot = isSnapshotDue
        guard beginsSnapshot || wal.isSegmentLong else { return }
        beginSegment()
        if beginsSnapshot { beginSaving(&reaction) }
        launch(&reaction)
    }

    /// False while a peer's snapshot is being received or merged. Recovery replays only the records after the saved
    /// snapshot, so it would miss the peer's parts that were recorded before it.
    var isSnapshotDue: Bool {
        wal?.isSnapshotDue == true && store.saving == nil && wal?.hasCapacity == true && allows(.read)
            && transfers.incoming == nil && !isLeaving
    }

    /// Moves the effects that wait for the disk out of the barrier, so that an input can append to them. `cutOff` is a
    /// session that has missed events. Its held effects are dropped, so that no cursor skips those events.
    package mutating func takeHeldEffects(cutOff: SessionID?) -> Effects {
        var work = Effects()
        swap(&work, &store.barrier.waiting)
        if let cutOff { store.barrier.cutOff(cutOff, &work) }
        return work
    }

    /// Records the applied changes, and releases the effects from `start` on that need not wait for the disk.
    package mutating func holdOrRelease(_ work: inout Effects, from start: Int, _ reaction: inout Reaction) {
        noteChanges()
        swap(&work, &store.barrier.waiting)
        guard let wal else { return }
        if !wal.isUnsynced {
            store.barrier.releaseAll(&reaction)
        } else if wal.isOpened {
            store.barrier.pass(from: start, { $0.passesBarrier }, &reaction)
        } else {
            // Until the first segment of this run is on the disk, not even a datagram may be sent.
            store.barrier.pass(
                from: start,
                {
                    switch $0 {
                    case .log, .wake, .disk, .requireVersion: true
                    default: false
                    }
                }, &reaction)
        }
    }

    /// Pauses reading entries from peers while the write-ahead log cannot accept them.
    package mutating func checkReading() {
        let takesMore = appliesEntries && !isArchiveBehind
        if cluster.replication.isReading != takesMore { cluster.setReading(takesMore) }
    }

    /// Whether the disk accepts the entries and snapshots of peers.
    var storesEntries: Bool { wal?.takesMore ?? true && store.level != .exhausted && store.missingFile == nil }

    /// Whether more entries of peers may be applied now, from a link or by a merge. Otherwise they wait for the disk.
    var appliesEntries: Bool { storesEntries && wal?.unsyncedBytes ?? 0 < store.budget?.burstBytes ?? .max }

    /// Whether the disk is too full for new content.
    var isDiskFull: Bool { isIn(.diskFull) || store.level != .ample }

    /// Whether a full disk keeps this node from applying writes that a peer has. They may include revocations.
    @inline(__always) var isStuckBehindPeer: Bool {
        (store.level == .exhausted || isIn(.diskFull)) && cluster.replication.isBehindPeer
    }

    // MARK: - Recording

    /// Records the entries that were applied since the last call.
    mutating func noteEntries() {
        guard let noted = wal?.noted else { return }
        for position in noted..<max(noted, cluster.log.end) where cluster.log.holds(position) {
            wal?.note(position, of: cluster.log, sealedBy: &store.recordSeal)
        }
        wal?.noted = cluster.log.end
    }

    private mutating func noteChanges() {
        noteEntries()
        let members = cluster.memberChanges
        if wal?.notedMembers != members {
            wal?.notedMembers = members
            let epoch = cluster.membership.me.incarnation.epoch
            if epoch != settings.epoch {
                settings.epoch = epoch
                wal?.note(.epoch) { $0.append(varint: epoch) }
            }
            var rumors: [UInt8] = []
            cluster.encodeStoredMembers(into: &rumors)
            wal?.note(members: rumors)
        }
    }

    // MARK: - The disk

    /// Submits the buffered records to the disk, and assigns the waiting effects to that commit.
    private mutating func launch(_ reaction: inout Reaction) {
        guard wal?.launch(lastTime: cluster.hybrid.last, now: reaction.now, into: &reaction.effects) ?? false else {
            return
        }
        store.barrier.launch()
        store.launchedDigest = cluster.log.digest
        if wal?.notedMembers == cluster.memberChanges { store.launchedAdmission = admission }
    }

    mutating func beginSegment() {
        let head = SegmentHead(settings, cluster, follows: wal?.commits ?? 0)
        wal?.beginSegment(head, version: settings.version.active, end: cluster.log.end)
    }

    package mutating func receive(_ result: DiskResult, _ reaction: inout Reaction) {
        let wasFull = isDiskFull
        defer { noteDiskSpace(wasFull: wasFull, &reaction) }
        switch result {
        case .committed(let hasCapacity):
            wal?.committed(hasCapacity: hasCapacity, now: reaction.now)
            cluster.syncedDigest = store.launchedDigest
            if let launched = store.launchedAdmission { store.syncedAdmission = launched }
            if wal?.isUnsynced ?? false {
                store.barrier.release(&reaction)
            } else {
                store.barrier.releaseAll(&reaction)
            }
        case .full:
            let number = wal?.number
            wal?.foundFull(now: reaction.now)
            // The new segment did not fit, so the write-ahead log continues in the previous one. The snapshot is tied
            // to the start of the new segment, and must be abandoned.
            if wal?.number != number { dropSaving(&reaction) }
            if wal?.isUnsynced == false { store.barrier.releaseAll(&reaction) }
        case .room(let isThere):
            wal?.setHasSpace(isThere, now: reaction.now, into: &reaction.effects)
            continueSaving(now: reaction.now)
        case .snapshotSaved(let number): saved(number, &reaction)
        case .snapshotLost(let number, let why):
            guard store.saving?.number == number else { return }
            store.saving = nil
            store.compactsFrom = reaction.now.advanced(milliseconds: Self.compactionRetryMs)
            reaction.effects.append(
                .log(.warning, "snapshot \(number) was not written (\(why)); the previous snapshot stays in use"))
        case .measured(let space): adopt(space, &reaction)
        case .fileMissing(let path):
            store.missingFile = path
            let text = path.map { "\($0) has disappeared: \(HealthProblem.filesMissing.reason)" }
            reaction.log(path == nil ? .info : .error, text ?? "the files of the data directory are back")
        case .failed(let why):
            reaction.effects.append(
                .log(.error, "the disk failed (\(why)): its contents are now unknown, so this node has to stop"))
        }
    }

    private mutating func noteDiskSpace(wasFull: Bool, _ reaction: inout Reaction) {
        guard isDiskFull != wasFull else { return }
        if !wasFull { store.timesFull += 1 }
        reaction.effects.append(
            wasFull
                ? .log(.info, "the disk has free space again: this node accepts writes")
                : .log(.error, "\(HealthProblem.diskFull.reason). Writes then resume automatically"))
    }

    func writeStoreMetrics(into out: inout MetricsWriter) {
        guard let wal else { return }
        wal.writeMetrics(heldBy: store.barrier, into: &out)
        out.counter("journal_full_total", "Times the disk ran out of space.", store.timesFull)
        out.gauge("journal_has_room", "1 if the disk has free space; 0 if the node is read-only.", isDiskFull ? 0 : 1)
    }

    /// The error for a write in the mode `throttled`.
    var throttling: NodeError {
        let cause =
            isArchiveBehind
            ? "this node cannot write its history to the disk fast enough"
            : "the disk of this node cannot keep up, and \(wal?.unsyncedBytes ?? 0) bytes are waiting for it"
        return .unavailable("\(cause); retry in a moment or at another node")
    }

    // MARK: - Time

    /// When `tickStore` is due.
    var storeWake: Instant? {
        guard isDurable else { return nil }
        return .earliest(wal?.wake, store.saving?.nextPart)
    }

    mutating func tickStore(_ reaction: inout Reaction) {
        for (level, text) in store.openingLog { reaction.effects.append(.log(level, text)) }
        store.openingLog.removeAll()
        if !store.leftovers.isEmpty, wal?.isOpened ?? false {
            reaction.effects.append(.disk(.remove(store.leftovers)))
            store.leftovers.removeAll()
        }
        wal?.tick(now: reaction.now, into: &reaction.effects)
        advanceSaving(&reaction)
        // Record the time periodically, so that stamps keep increasing even if the wall clock is set back while this
        // node is down.
        let clock = cluster.stampMs(reaction.now)
        let windowMs = min(settings.replication.operationsMs, settings.replication.tombstonesMs)
        let everyMs = min(Self.clockMarkMs, windowMs / 4)
        if let wal, clock > (wal.lastTime >> 16) + everyMs, cluster.membership.members.count > 1 {
            cluster.observe(clock << 16, now: reaction.now)
            self.wal?.touch()
        }
    }

    /// How often an idle node records the time.
    private static let clockMarkMs: UInt64 = 60_000
}
