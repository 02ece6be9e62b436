import CRDT
import Gossip
import JSON

/// Applies the `DiskBudget` to the log, the archive and the requests of clients.
extension StoreState {
    /// The pause after a snapshot has failed, before the next one that is only meant to free space.
    static let compactionRetryMs: UInt64 = 5_000

    /// The approximate size of a snapshot of the current state, in bytes.
    func stateBytes(_ learning: Learning, _ kernel: borrowing Kernel) -> Int {
        kernel.documents.usedBytes + learning.byteCount + kernel.cluster.log.keptBytes
    }

    mutating func adopt(
        space: DiskSpace, _ learning: Learning, _ history: History, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        let usage = DiskBudget.Usage(
            log: kernel.wal?.segmentsBytes ?? 0, archive: history.archive?.contents?.bytes ?? 0,
            snapshot: max(0, stateBytes(learning, kernel) - (saving?.bytes ?? 0)),
            isSaving: saving != nil || isSnapshotDue(kernel), unfitSnapshot: unfitSnapshot?.bytes(at: reaction.now))
        let budget = DiskBudget(
            space, usage, limits: (kernel.settings.replication.retention.bytes, kernel.settings.archiveBytes),
            previous: kernel.diskLevel)
        noteDroppedHistory(now: reaction.now, history, kernel)
        (kernel.diskBudget, kernel.diskLevel) = (budget, budget.level)
        // A peer's snapshot stays in the segments as long as any entry before it, and a full node may get no new entries.
        let excessBytes =
            (kernel.wal?.retainedBytes(logStart: kernel.cluster.log.start) ?? 0) - kernel.cluster.log.heldBytes
        kernel.cluster.limitLog(
            toBytes: budget.level != .ample && excessBytes > 2 * budget.logBytes ? 0 : budget.logBytes)
        kernel.cluster.limitWaitingEntries(toBytes: budget.burstBytes)
        if kernel.settings.segmentBytes == nil { kernel.wal?.limits.fit(logBytes: budget.logBytes) }
        // The node's own snapshots can use up the reserve, and a deletion may be among the entries that wait for it.
        if budget.level == .exhausted { kernel.wal?.removeFallback(into: &reaction.effects) }
        compactIfWasteful(budget, learning, &kernel, &reaction)
    }

    /// Requests a snapshot if that lets the node remove enough files. The usual schedule depends on new writes, which a full
    /// node refuses.
    private func compactIfWasteful(
        _ budget: DiskBudget, _ learning: Learning, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        guard saving == nil, reaction.now >= compactsFrom, let wal = kernel.wal else { return }
        let state = stateBytes(learning, kernel)
        let tolerated = budget.level == .ample ? 4 * max(wal.limits.segmentBytes, state) : state / 8 + (64 << 10)
        guard wal.obsoleteBytes(logStart: kernel.cluster.log.start, stateBytes: state) > tolerated else { return }
        if state > budget.roomForSnapshot {
            guard state <= budget.roomForSnapshot + wal.fallbackBytes else { return }
            kernel.wal?.removeFallback(into: &reaction.effects)
        }
        kernel.wal?.requestSnapshot()
    }

    /// Call it before the budget changes, which has caused any drops since the last call.
    private mutating func noteDroppedHistory(now: Instant, _ history: History, _ kernel: borrowing Kernel) {
        guard let budget = kernel.diskBudget else { return }
        let (dropped, limit, configured) =
            history.archive == nil
            ? (kernel.cluster.log.dropped, budget.logBytes, kernel.settings.replication.retention.bytes)
            : (history.archive?.contents?.droppedEvents ?? 0, budget.archiveBytes, kernel.settings.archiveBytes)
        shortening.note(dropped: dropped, loweredLimit: limit < configured ? limit : nil, now: now)
    }

    func historyWarning(_ history: History, _ kernel: borrowing Kernel) -> HealthWarning? {
        guard let limitBytes = shortening.recent?.limitBytes else { return nil }
        let flag = history.archive == nil ? "--log-bytes" : "--history-bytes"
        return HealthWarning(
            .historyShortened, tenant: kernel.settings.tenant,
            "within the last hour, the disk of --data had room for only \(limitBytes >> 20) MiB of old events, so this node "
                + "has dropped the oldest; free some space, or accept that with a lower \(flag)")
    }
}
