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
            snapshot: max(0, stateBytes - (store.saving?.bytes ?? 0)))
        let budget = DiskBudget(
            space, usage, limits: (settings.replication.retention.bytes, settings.archiveBytes), previous: store.level)
        (store.budget, store.level) = (budget, budget.level)
        cluster.limitLog(toBytes: budget.logBytes)
        if settings.segmentBytes == nil { wal?.limits.fit(logBytes: budget.logBytes) }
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
            guard wal.saved.count == 2, state <= budget.roomForSnapshot + wal.saved[0].bytes else { return }
            self.wal?.removeOlderSnapshot(into: &reaction.effects)
        }
        self.wal?.requestSnapshot()
    }

    /// Refuses new content of a client while the disk is full.
    ///
    /// - Throws: 507.
    @inline(__always) package func checkDiskSpace() throws(NodeError) {
        if store.level != .ample { throw .diskIsFull }
    }

    /// Set while the disk, and not a flag, is the reason why old events are dropped.
    var historyWarning: HealthWarning? {
        guard let budget = store.budget else { return nil }
        let (flag, limit): (String, Int)
        if let archive = history.archive {
            guard let contents = archive.contents, contents.droppedEvents > 0,
                budget.archiveBytes < settings.archiveBytes, contents.bytes >= budget.archiveBytes / 2
            else { return nil }
            (flag, limit) = ("--history-bytes", budget.archiveBytes)
        } else {
            guard budget.logBytes < settings.replication.retention.bytes, cluster.log.dropped > 0 else { return nil }
            (flag, limit) = ("--log-bytes", budget.logBytes)
        }
        return HealthWarning(
            .historyShortened, tenant: settings.tenant,
            "the disk of --data has room for only \(limit >> 20) MiB of old events, so the oldest are dropped; free some "
                + "space, or accept that with a lower \(flag)")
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
