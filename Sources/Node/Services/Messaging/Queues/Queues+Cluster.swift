import CRDT
import Engine
import Gossip

/// Tracking the cluster's members and their consumers.
extension Queues {
    /// Updates the cluster view, and notifies the groups if it has changed.
    mutating func followCluster(_ tx: inout Transaction) {
        let isOrphanDue = nextOrphan.map { $0 <= tx.now } ?? false
        let (members, logs) = (tx.cluster.memberChangeCount, tx.events.logChangeCount)
        guard isOrphanDue || seenMembers != members || seenLogs != logs else { return }
        (seenMembers, seenLogs) = (members, logs)
        let new = clusterView(tx)
        guard new != view else { return }
        let gone = view.present.subtracting(new.present)
        view = new
        for name in groups.keys.sorted() {
            decide(name, .clusterChanged(new), &tx)
            if !gone.isEmpty { update(name, &tx) { $0.lost(gone, new.present.sorted(), into: &$1) } }
        }
    }

    private mutating func clusterView(_ tx: borrowing Transaction) -> ClusterView {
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
        for log in Set(tx.events.nonEmptyLogs + groups.values.flatMap { $0.decider.paged.entries.map(\.replica) }) {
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

    /// Notifies the groups of consumers that joined or left, and of link changes.
    mutating func followPresence(_ tx: inout Transaction) {
        for change in tx.clients.presence.takeChanges() {
            switch change {
            case .joined(let consumer, let group, let limit):
                guard groups[group] != nil else { continue }
                decide(group, .joined(consumer, limit: limit), &tx)
            case .left(let consumer, let group):
                guard groups[group] != nil else { continue }
                if consumer.node == view.me { update(group, &tx) { host, _ in host.close(consumer.session) } }
                groups[group]?.idleSince = nil
                decide(group, .left(consumer), &tx)
            case .linked(let node, let isLinked):
                seenMembers = -1
                for name in groups.keys.sorted() {
                    decide(name, .linked(node, isLinked), &tx)
                    if isLinked { update(name, &tx) { $0.linked(node, into: &$1) } }
                }
            }
        }
    }
}
