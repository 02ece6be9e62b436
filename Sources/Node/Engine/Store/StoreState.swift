import CRDT
import Gossip
import JSON

/// A durable node's work in progress on its data directory, apart from the `WriteAheadLog`.
package struct StoreState: Sendable {
    /// The digest of the logs at the time when the commit in flight was submitted.
    private var launchedDigest: UInt64?
    /// This node's admission, as the commit in flight records it.
    private var launchedAdmission: Admission?
    /// The admission with which the node would restart. A node without a disk has nothing to wait for.
    private(set) var syncedAdmission = Admission.voter
    /// The snapshot that is being written.
    var saving: SavingState?
    var shortening = HistoryShortening()
    private(set) var unfitSnapshot: UnfitSnapshot?
    /// How often the disk has become full.
    private var timesFull = 0
    /// No snapshot is taken merely to free space before this time.
    private(set) var compactsFrom = Instant(microseconds: 0)
    /// Log lines about opening the data directory, written with the first effects.
    private(set) var openingLog: [(LogLevel, String)] = []
    /// Damaged snapshots, to be deleted once the first segment of this run is on the disk.
    private(set) var leftovers: [DataFile] = []

    /// Notes the admission that the data directory has recorded.
    mutating func noteOpened(as admission: Admission) { syncedAdmission = admission }

    mutating func deleteAfterOpening(_ files: [DataFile]) { leftovers = files }

    mutating func logAfterOpening(_ level: LogLevel, _ text: String) { openingLog.append((level, text)) }

    mutating func noteUnfit(_ snapshot: UnfitSnapshot) { unfitSnapshot = snapshot }
}

/// The write path of a durable node: changes are recorded in the write-ahead log, and their effects are released only
/// once the records are on the disk.
extension StoreState {
    /// How often an idle node records the time.
    private static let clockMarkMs: UInt64 = 60_000

    /// Ends an iteration of the event loop. The writes of all its inputs go to the disk in one commit.
    package mutating func endTurn(_ learning: Learning, _ kernel: inout Kernel, _ reaction: inout Reaction) {
        launch(&kernel, &reaction)
        guard let wal = kernel.wal, wal.isOpened, !wal.isDirty, !wal.isOpening else { return }
        // All records have been submitted, so a new segment can begin here.
        let beginsSnapshot = isSnapshotDue(kernel)
        guard beginsSnapshot || wal.isSegmentLong else { return }
        beginSegment(&kernel)
        if beginsSnapshot { beginSaving(learning, &kernel, &reaction) }
        launch(&kernel, &reaction)
    }

    /// False while a peer's snapshot is being received or merged. Recovery replays only the records after the saved
    /// snapshot, so it would miss the peer's parts that were recorded before it.
    func isSnapshotDue(_ kernel: borrowing Kernel) -> Bool {
        kernel.wal?.isSnapshotDue == true && saving == nil && kernel.wal?.hasCapacity == true && kernel.allows(.read)
            && !kernel.conditions.incomingSnapshot.isUnderWay && !kernel.isLeaving
    }

    /// Moves the effects that wait for the disk out of the barrier, so that an input can append to them. `cutOff` is a
    /// session that has missed events. Its held effects are dropped, so that no cursor skips those events.
    package func takeHeldEffects(cutOff: SessionID?, _ kernel: inout Kernel) -> Effects {
        var work = Effects()
        swap(&work, &kernel.barrier.waiting)
        if let cutOff { kernel.barrier.cutOff(cutOff, &work) }
        return work
    }

    /// Records the applied changes, and releases the effects from `start` on that need not wait for the disk.
    package func holdOrRelease(
        _ work: inout Effects, from start: Int, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        noteChanges(&kernel)
        swap(&work, &kernel.barrier.waiting)
        guard let wal = kernel.wal else { return }
        if !wal.isUnsynced {
            kernel.barrier.releaseAll(&reaction)
        } else if wal.isOpened {
            kernel.barrier.pass(from: start, { $0.passesBarrier }, &reaction)
        } else {
            // Until the first segment of this run is on the disk, not even a datagram may be sent.
            kernel.barrier.pass(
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
    package func checkReading(_ kernel: inout Kernel) {
        let takesMore = kernel.appliesEntries && !kernel.isArchiveBehind
        if kernel.cluster.replication.isReading != takesMore { kernel.cluster.setReading(takesMore) }
    }

    private func noteChanges(_ kernel: inout Kernel) {
        kernel.noteEntries()
        let members = kernel.cluster.memberChanges
        if kernel.wal?.notedMembers != members {
            kernel.wal?.notedMembers = members
            let epoch = kernel.cluster.membership.me.incarnation.epoch
            if epoch != kernel.settings.epoch {
                kernel.settings.epoch = epoch
                kernel.wal?.note(.epoch) { $0.append(varint: epoch) }
            }
            var rumors: [UInt8] = []
            kernel.cluster.encodeStoredMembers(into: &rumors)
            kernel.wal?.note(members: rumors)
        }
    }

    /// Submits the buffered records to the disk, and assigns the waiting effects to that commit.
    private mutating func launch(_ kernel: inout Kernel, _ reaction: inout Reaction) {
        guard
            kernel.wal?.launch(lastTime: kernel.cluster.hybrid.last, now: reaction.now, into: &reaction.effects)
                ?? false
        else {
            return
        }
        kernel.barrier.launch()
        launchedDigest = kernel.cluster.log.digest
        if kernel.wal?.notedMembers == kernel.cluster.memberChanges { launchedAdmission = kernel.admission }
    }

    func beginSegment(_ kernel: inout Kernel) {
        let head = SegmentHead(kernel.settings, kernel.cluster, follows: kernel.wal?.commits ?? 0)
        kernel.wal?.beginSegment(head, version: kernel.settings.version.active, end: kernel.cluster.log.end)
    }

    package mutating func receive(
        disk result: DiskResult, _ learning: Learning, _ history: History, _ kernel: inout Kernel,
        _ reaction: inout Reaction
    ) {
        let wasFull = kernel.isDiskFull
        defer { noteDiskSpace(wasFull: wasFull, kernel, &reaction) }
        switch result {
        case .committed(let hasCapacity):
            kernel.wal?.committed(hasCapacity: hasCapacity, now: reaction.now)
            kernel.cluster.syncedDigest = launchedDigest
            if let launched = launchedAdmission { syncedAdmission = launched }
            if kernel.wal?.isUnsynced ?? false {
                kernel.barrier.release(&reaction)
            } else {
                kernel.barrier.releaseAll(&reaction)
            }
        case .full:
            let number = kernel.wal?.number
            kernel.wal?.foundFull(now: reaction.now)
            // The new segment did not fit, so the write-ahead log continues in the previous one. The snapshot is tied
            // to the start of the new segment, and must be abandoned.
            if kernel.wal?.number != number { dropSaving(&reaction) }
            if kernel.wal?.isUnsynced == false { kernel.barrier.releaseAll(&reaction) }
        case .room(let isThere):
            kernel.wal?.setHasSpace(isThere, now: reaction.now, into: &reaction.effects)
            continueSaving(now: reaction.now)
        case .snapshotSaved(let number): saved(number, &kernel, &reaction)
        case .snapshotLost(let number, let why):
            guard saving?.number == number else { return }
            saving = nil
            compactsFrom = reaction.now.advanced(milliseconds: Self.compactionRetryMs)
            reaction.effects.append(
                .log(.warning, "snapshot \(number) was not written (\(why)); the previous snapshot stays in use"))
        case .measured(let space): adopt(space: space, learning, history, &kernel, &reaction)
        case .fileMissing(let path):
            kernel.conditions.lacksFiles = path != nil
            let text = path.map { "\($0) has disappeared: \(HealthProblem.filesMissing.reason)" }
            reaction.log(path == nil ? .info : .error, text ?? "the files of the data directory are back")
        case .failed(let why):
            reaction.effects.append(
                .log(.error, "the disk failed (\(why)): its contents are now unknown, so this node has to stop"))
        }
    }

    private mutating func noteDiskSpace(wasFull: Bool, _ kernel: borrowing Kernel, _ reaction: inout Reaction) {
        guard kernel.isDiskFull != wasFull else { return }
        if !wasFull { timesFull += 1 }
        reaction.effects.append(
            wasFull
                ? .log(.info, "the disk has free space again: this node accepts writes")
                : .log(.error, "\(HealthProblem.diskFull.reason). Writes then resume automatically"))
    }

    func writeMetrics(into out: inout MetricsWriter, _ kernel: borrowing Kernel) {
        guard let wal = kernel.wal else { return }
        wal.writeMetrics(heldBy: kernel.barrier, into: &out)
        out.counter("journal_full_total", "Times the disk ran out of space.", timesFull)
        out.gauge(
            "journal_has_room", "1 if the disk has free space; 0 if the node is read-only.", kernel.isDiskFull ? 0 : 1)
    }

    /// When `tick` is due.
    func wake(_ kernel: borrowing Kernel) -> Instant? {
        guard kernel.isDurable else { return nil }
        return .earliest(kernel.wal?.wake, saving?.nextPart)
    }

    mutating func tick(_ kernel: inout Kernel, _ reaction: inout Reaction) {
        for (level, text) in openingLog { reaction.effects.append(.log(level, text)) }
        openingLog.removeAll()
        if !leftovers.isEmpty, kernel.wal?.isOpened ?? false {
            reaction.effects.append(.disk(.remove(leftovers)))
            leftovers.removeAll()
        }
        kernel.wal?.tick(now: reaction.now, into: &reaction.effects)
        advanceSaving(&kernel, &reaction)
        // Record the time periodically, so that stamps keep increasing even if the wall clock is set back while this
        // node is down.
        let clock = kernel.cluster.stampMs(reaction.now)
        let windowMs = min(kernel.settings.replication.operationsMs, kernel.settings.replication.tombstonesMs)
        let everyMs = min(Self.clockMarkMs, windowMs / 4)
        if let wal = kernel.wal, clock > (wal.lastTime >> 16) + everyMs, kernel.cluster.membership.members.count > 1 {
            kernel.cluster.observe(clock << 16, now: reaction.now)
            kernel.wal?.touch()
        }
    }

    /// Whether this node has all of its cluster's data, and would still know that after a restart.
    package func hasFullCopy(_ kernel: borrowing Kernel) -> Bool {
        kernel.admission.isComplete && syncedAdmission.isComplete
    }
}
