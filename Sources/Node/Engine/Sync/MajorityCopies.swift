import CRDT
import Gossip
import JSON

/// Tracks which writes a majority of the roster has stored. Strict decisions, which require a majority, wait for this
/// (`FencedDecision`).
///
/// A field identifies its write by a stamp, while peers report sequence numbers. Both increase within a log, so a write
/// is stored once a majority has reported the sequence number at which its log ended when the wait began.
struct MajorityCopies: Sendable {
    struct Wait: Sendable {
        let kind: DocumentKind
        let key: Name
        let entries: VersionVector
    }

    /// For each log: the time of the latest stamp that is known to be stored.
    var stored: [ReplicaID: UInt64] = [:]
    /// The writes that wait for a majority. This cannot grow without limit in a partition, because only a coordinator
    /// with the lease makes proposals.
    var awaited: [HybridTimestamp: Wait] = [:]
    /// `Replication.reportCount` when `awaited` was last checked.
    var checkedReports: UInt64?
}

extension Engine {
    /// Whether a majority has stored the current value of a field. If not, the peers are asked to report it at once,
    /// and `Occurrence.stored` follows. Call it only with the lease (`leasedMajority`).
    mutating func isStoredByMajority(
        _ field: String, of kind: DocumentKind, _ key: Name, _ reaction: inout Reaction
    ) -> Bool {
        guard let stamp = documents.field(field, of: kind.name(key))?.stamp else { return false }
        if let time = lease.copies.stored[stamp.replica], time >= stamp.time { return true }
        guard lease.copies.awaited[stamp] == nil else { return false }
        var entries = VersionVector()
        entries.advance(stamp.replica, to: cluster.log.head(of: stamp.replica))
        if isStoredByMajority(entries) { return true }
        lease.copies.awaited[stamp] = MajorityCopies.Wait(kind: kind, key: key, entries: entries)
        cluster.requestConfirmation(
            for: entries, durableOnly: false, now: reaction.now, into: &clusterEffects, &reaction.bytes)
        flushCluster(RawSpan(), &reaction)
        return false
    }

    private func isStoredByMajority(_ entries: VersionVector) -> Bool {
        let readers = Set(cluster.replication.readers(of: entries).map(\.peer))
        return majority { $0.replica == replica || readers.contains($0.replica) }.isHere
    }

    mutating func advanceCopies() {
        let reports = cluster.replication.reportCount
        guard exchange(&lease.copies.checkedReports, with: reports) != reports else { return }
        var lagging: Set<ReplicaID> = []
        for (stamp, wait) in lease.copies.awaited.sorted(by: { $0.key < $1.key }) where !lagging.contains(stamp.replica)
        {
            guard isStoredByMajority(wait.entries) else {
                lagging.insert(stamp.replica)
                continue
            }
            lease.copies.stored[stamp.replica] = max(stamp.time, lease.copies.stored[stamp.replica] ?? 0)
            lease.copies.awaited[stamp] = nil
            notifications.occurrences.append(.stored(wait.kind, wait.key))
        }
        stopRequestingIfIdle()
    }

    /// Ends the requests for immediate reports once no write waits for them.
    mutating func stopRequestingIfIdle() {
        if acks.isEmpty, lease.copies.awaited.isEmpty { cluster.cancelConfirmations() }
    }
}
