import Gossip
import JSON

/// Applies the `DiskBudget` to the log, the archive and the requests of clients.
extension Engine {
    /// The pause after a snapshot has failed, before the next one that is only meant to free space.
    static let compactionRetryMs: UInt64 = 5_000

    /// The current size limit of the archive, in bytes.
    package var archiveLimit: Int { store.budget?.archiveBytes ?? settings.archiveBytes }

    /// The approximate size of a snapshot of the current state, in bytes.
    var stateBytes: Int { documentsBytes + cluster.log.keptBytes }

    mutating func adopt(_ space: DiskSpace, _ reaction: inout Reaction) {
        let usage = DiskBudget.Usage(
            log: wal?.segmentsBytes ?? 0, archive: history.archive?.contents?.bytes ?? 0,
            snapshot: max(0, stateBytes - (store.saving?.bytes ?? 0)),
            isSaving: store.saving != nil || isSnapshotDue, unfitSnapshot: store.unfitSnapshot?.bytes(at: reaction.now))
        let budget = DiskBudget(
            space, usage, limits: (settings.replication.retention.bytes, settings.archiveBytes), previous: store.level)
        noteDroppedHistory(now: reaction.now)
        (store.budget, store.level) = (budget, budget.level)
        // A peer's snapshot stays in the segments as long as any entry before it, and a full node may get no new entries.
        let excessBytes = (wal?.retainedBytes(logStart: cluster.log.start) ?? 0) - cluster.log.heldBytes
        cluster.limitLog(toBytes: budget.level != .ample && excessBytes > 2 * budget.logBytes ? 0 : budget.logBytes)
        cluster.limitWaitingEntries(toBytes: budget.burstBytes)
        if settings.segmentBytes == nil { wal?.limits.fit(logBytes: budget.logBytes) }
        // The node's own snapshots can use up the reserve, and a deletion may be among the entries that wait for it.
        if budget.level == .exhausted { wal?.removeFallback(into: &reaction.effects) }
        compactIfWasteful(budget, &reaction)
    }

    /// Requests a snapshot if that lets the node remove enough files. The usual schedule depends on new writes, which a full
    /// node refuses.
    private mutating func compactIfWasteful(_ budget: DiskBudget, _ reaction: inout Reaction) {
        guard store.saving == nil, reaction.now >= store.compactsFrom, let wal else { return }
        let state = stateBytes
        let tolerated = budget.level == .ample ? 4 * max(wal.limits.segmentBytes, state) : state / 8 + (64 << 10)
        guard wal.obsoleteBytes(logStart: cluster.log.start, stateBytes: state) > tolerated else { return }
        if state > budget.roomForSnapshot {
            guard state <= budget.roomForSnapshot + wal.fallbackBytes else { return }
            self.wal?.removeFallback(into: &reaction.effects)
        }
        self.wal?.requestSnapshot()
    }

    /// Refuses new content of a client while the disk is full.
    ///
    /// - Throws: 507.
    @inline(__always) package func checkDiskSpace() throws(NodeError) {
        if store.level != .ample { throw .diskIsFull }
    }

    /// Refuses the progress of running work once only the space for deleting and compacting is left.
    ///
    /// - Throws: 507.
    package func checkRoomForWork() throws(NodeError) {
        if store.budget?.hasRoomForWork == false { throw .diskIsFull }
    }

    /// Call it before the budget changes, which has caused any drops since the last call.
    private mutating func noteDroppedHistory(now: Instant) {
        guard let budget = store.budget else { return }
        let (dropped, limit, configured) =
            history.archive == nil
            ? (cluster.log.dropped, budget.logBytes, settings.replication.retention.bytes)
            : (history.archive?.contents?.droppedEvents ?? 0, budget.archiveBytes, settings.archiveBytes)
        store.shortening.note(dropped: dropped, loweredLimit: limit < configured ? limit : nil, now: now)
    }

    var historyWarning: HealthWarning? {
        guard let limitBytes = store.shortening.recent?.limitBytes else { return nil }
        let flag = history.archive == nil ? "--log-bytes" : "--history-bytes"
        return HealthWarning(
            .historyShortened, tenant: settings.tenant,
            "within the last hour, the disk of --data had room for only \(limitBytes >> 20) MiB of old events, so this node "
                + "has dropped the oldest; free some space, or accept that with a lower \(flag)")
    }
}

extension NodeError {
    fileprivate static var diskIsFull: NodeError {
        NodeError(
            .diskFull,
            "the disk of this node is full, so it only lets clients delete or finish something; free some space, delete "
                + "data (`hypha usage` shows it), or send the request to another node")
    }
}
