import CRDT
import Engine
import Gossip

/// Tracking the cluster's members and their consumers.
extension Queues {
    /// Updates the cluster view, and notifies the groups if it has changed.
    mutating func followCluster(_ tx: inout Transaction) {
        let isOrphanDue = watch.nextOrphan.map { $0 <= tx.now } ?? false
        let (members, logs) = (tx.cluster.memberChangeCount, tx.events.logChangeCount)
        guard isOrphanDue || watch.seenMembers != members || watch.seenLogs != logs else { return }
        (watch.seenMembers, watch.seenLogs) = (members, logs)
        let new = watch.clusterView(table, tx)
        guard new != watch.view else { return }
        let gone = watch.view.present.subtracting(new.present)
        watch.view = new
        gate.follow(new, tx)
        for name in table.groups.keys.sorted() {
            decide(name, .clusterChanged(new), &tx)
            if !gone.isEmpty { update(name, &tx) { $0.lost(gone, new.present.sorted(), into: &$1) } }
        }
    }

    /// Notifies the groups of consumers that joined or left, and of link changes.
    mutating func followPresence(_ tx: inout Transaction) {
        for change in tx.clients.presence.takeChanges() {
            switch change {
            case .joined(let consumer, let group, let limit):
                guard table.groups[group] != nil else { continue }
                decide(group, .joined(consumer, limit: limit), &tx)
            case .left(let consumer, let group):
                guard table.groups[group] != nil else { continue }
                if consumer.node == watch.view.me { update(group, &tx) { host, _ in host.close(consumer.session) } }
                table.groups[group]?.idleSince = nil
                decide(group, .left(consumer), &tx)
            case .linked(let node, let isLinked):
                watch.seenMembers = -1
                for name in table.groups.keys.sorted() {
                    decide(name, .linked(node, isLinked), &tx)
                    if isLinked { update(name, &tx) { $0.linked(node, into: &$1) } }
                }
            }
        }
    }
}
