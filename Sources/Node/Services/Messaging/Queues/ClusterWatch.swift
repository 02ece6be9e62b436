import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The groups' view of the members and their logs.
struct ClusterWatch: ~Copyable, Sendable {
    static let noNode = ReplicaID(0)

    var view = ClusterView(me: noNode)

    /// For each log with an absent writer: the start of the absence, by this node's clock.
    var absentSince: [ReplicaID: Instant] = [:]

    /// The next time at which a log with an absent writer becomes eligible for takeover.
    var nextOrphan: Instant?

    /// The change counts of members and logs at the time `view` was computed.
    var seenMembers = -1

    var seenLogs = -1

    mutating func clusterView(_ table: borrowing GroupTable, _ tx: borrowing Transaction) -> ClusterView {
        let (nodes, now) = (tx.cluster.availability, tx.now)
        var new = ClusterView(
            me: tx.cluster.me, present: nodes.available, hasMajority: nodes.hasMajority, log: tx.cluster.myLog,
            roster: nodes.roster)
        let profile = tx.settings.profile
        // Allow no takeover right after startup, when this node does not know the other members yet.
        let settledAt = tx.cluster.nodeStartedAt.advanced(milliseconds: profile.suspicionMinMs)
        var absent: [ReplicaID: Instant] = [:]
        nextOrphan = nil
        // A log that has left the memory still needs a coordinator for its paged entries.
        for log in Set(tx.events.nonEmptyLogs + table.groups.values.flatMap { $0.decider.paged.entries.map(\.replica) })
        {
            let node = tx.cluster.node(of: log)
            if node != log { new.writers[log] = node }
            guard node != new.me, !new.present.contains(node) else { continue }
            let since = absentSince[log] ?? now
            absent[log] = since
            // Choose how long to wait before another node takes over this log. A known member has already been declared
            // gone, so wait only for its last acknowledgements to reach the other nodes. Wait longer for an unknown
            // writer, because gossip about it may still be in transit.
            let isKnown = tx.cluster.member(node) != nil
            let waitMs = isKnown ? profile.gossipIntervalMs * 2 : profile.suspicionMinMs
            let due = max(since.advanced(milliseconds: waitMs), settledAt)
            if due <= now { new.orphans.insert(log) } else { nextOrphan = min(nextOrphan ?? due, due) }
        }
        absentSince = absent
        return new
    }

    /// The nodes to ask for a page, the first one last.
    func sources(of entries: EntrySet, _ tx: borrowing Transaction) -> [ReplicaID] {
        var linked = tx.cluster.linkedPeers
        let unlinked = tx.cluster.durablePeers.filter { tx.cluster.isPresent($0) && !linked.contains($0) }
        // A peer without a disk has only the events that it has pinned.
        let firstDurable = linked.partition { tx.cluster.member($0)?.isDurable == true }
        let peers = linked[..<firstDurable] + unlinked + linked[firstDurable...]
        // A node that is still copying history has the newer entries, but the older ones go first.
        return tx.retention.hasAll(entries) ? Array(peers) + [view.me] : [view.me] + Array(peers)
    }
}
