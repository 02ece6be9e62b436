import CRDT

/// The entries that a node writes without a request: retirements and its lead.
extension Cluster {
    mutating func retire(
        _ replica: ReplicaID, last: UInt64, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        guard keepsBooks else { return }
        let time = nextStamp(now: now).time
        replication.write(own: .retirement, time: time, body: Retirement.body(replica, last: last))
        push(now: now, into: &effects, &out)
    }

    /// Writes an entry if a newly linked peer may lack this node's lead. Otherwise the peer's stamp clock would stay
    /// behind until this node's next write, and garbage collection here would wait for it.
    mutating func shareLead(now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        guard keepsBooks, !replication.isMerging else { return }
        isLeadCheckDue = false
        guard hasUnsharedLead(now) else { return }
        needsWriterEntry = true
        _ = nextStamp(now: now)
        push(now: now, into: &effects, &out)
    }
}
