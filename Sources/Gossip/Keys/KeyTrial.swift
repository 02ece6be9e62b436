import CRDT

/// The stored keys of a node that was started with another key, until its cluster has accepted that one.
///
/// Either the cluster has replaced its key while the node was away, or the operator has made a mistake. In the first case an
/// evicted machine has the stored keys, so `Secrets.ring` lists them as dropped. In the second case the start must leave no
/// trace. So the node neither saves that ring nor sends it to peers, and it still encrypts its data with the stored key.
package struct KeyTrial: Sendable {
    package var stored: KeyRing
    package let storageKey: ClusterKey.ID
    /// The stored keys that a forced replacement at this node has dropped. That may have been a mistake too.
    let locallyDropped: Set<ClusterKey.ID>

    /// Whether a ring comes from the cluster of the stored keys.
    package func isRelated(to ring: KeyRing) -> Bool { stored.keys.contains { ring[$0.id] != nil } }

    /// The ring after the trial. A stored key stays live only if it is live in `accepted`, because absent members may need it.
    /// `accepted` also overrules this node's own drops, which would otherwise spread to the cluster.
    package func adopting(_ accepted: KeyRing) -> KeyRing {
        var ring = stored
        for key in stored.live where accepted[key.id] == nil { ring.drop(key.id) }
        for key in accepted.live where locallyDropped.contains(key.id) { ring.forget(key.id) }
        ring.merge(accepted)
        return ring
    }
}

extension Cluster.Secrets {
    /// The key for new data on the disk.
    package var storageKey: ClusterKey.ID { trial?.storageKey ?? ring.keyset?.dataKey ?? sealing }

    /// The keys by which stored work is authorized. A mistaken start must not end the operator's schedules.
    package var authorizingRing: KeyRing {
        guard var keys = trial?.stored else { return ring }
        for key in ring.live { keys.add(key) }
        return keys
    }

    /// The keys that peers receive. A node on trial reports none, so that it does not vouch for the given key.
    var sharedRing: KeyRing {
        guard trial == nil else { return KeyRing() }
        return isDerived ? ring.namesOnly : ring
    }

    /// Replaces these stored keys by the given ones: on trial, unless that is forced or they come from the same cluster.
    package func replaced(
        by given: KeyRing, sealing key: ClusterKey.ID, isForced: Bool, locallyDropped: Set<ClusterKey.ID>
    ) -> Self {
        let trial = KeyTrial(stored: ring, storageKey: storageKey, locallyDropped: locallyDropped)
        var secrets = Self(trial.adopting(given), sealing: key, cipher: cipher)
        if !isForced, !trial.isRelated(to: given) { secrets.trial = trial }
        return secrets
    }
}

extension Cluster {
    /// Whether the peers' rings prove that the key on trial is the cluster's. A link alone does not, because all nodes may
    /// have been given the same wrong key, and an empty node stores any key.
    ///
    /// If no peer knows the stored keys, this node may have generated them, or stored a wrong key while it was empty.
    func endsTrial(_ trial: KeyTrial, _ theirs: KeyRing) -> Bool {
        if trial.isRelated(to: theirs) || id == nil { return true }
        let witnesses = holders.keys.count { !$0.value.isEmpty && membership.member($0.key)?.admission == .voter }
        return witnesses > (membership.me.admission.isComplete ? roster.members.count / 2 : 0)
    }
}
