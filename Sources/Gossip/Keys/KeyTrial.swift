import CRDT

/// The stored keys of a node that was started with another key, until its cluster has accepted that one.
///
/// Either the cluster has replaced its key while the node was away, or the operator has made a mistake. In the first case an
/// evicted machine has the stored keys, so `Secrets.ring` lists them as dropped. In the second case the start must leave no
/// trace. So the node neither saves that ring nor reports the drops, and it still encrypts its data with the stored key.
package struct KeyTrial: Sendable {
    package var stored: KeyRing
    package let storageKey: ClusterKey.ID

    /// Whether a ring comes from the cluster of the stored keys.
    package func isRelated(to ring: KeyRing) -> Bool { stored.keys.contains { ring[$0.id] != nil } }

    /// The ring after the trial. A stored key stays live only if it is live in `accepted`, because absent members may need it.
    package func adopting(_ accepted: KeyRing) -> KeyRing {
        var ring = stored
        for key in stored.live where accepted[key.id] == nil { ring.drop(key.id) }
        ring.merge(accepted)
        return ring
    }
}

extension Cluster.Secrets {
    /// The key for new data on the disk.
    package var storageKey: ClusterKey.ID { trial?.storageKey ?? sealing }

    /// The keys by which stored work is authorized. A mistaken start must not end the operator's schedules.
    package var authorizingRing: KeyRing {
        guard var keys = trial?.stored else { return ring }
        for key in ring.live { keys.add(key) }
        return keys
    }

    /// The keys that peers receive.
    var sharedRing: KeyRing {
        let shared = trial == nil ? ring : KeyRing(ring.live)
        return isDerived ? shared.namesOnly : shared
    }

    /// Replaces these stored keys by the given ones: on trial, unless that is forced or they come from the same cluster.
    package func replaced(by given: KeyRing, sealing key: ClusterKey.ID, isForced: Bool) -> Self {
        let trial = KeyTrial(stored: ring, storageKey: sealing)
        var secrets = Self(trial.adopting(given), sealing: key, cipher: cipher)
        if !isForced, !trial.isRelated(to: given) { secrets.trial = trial }
        return secrets
    }
}

extension Cluster {
    /// Whether a peer's ring proves that the key on trial is the cluster's. A link alone does not, because several nodes may
    /// have been given the same wrong key. A node that is still joining has no better evidence, and may have generated its
    /// stored key.
    func endsTrial(_ trial: KeyTrial, _ theirs: KeyRing) -> Bool {
        let me = membership.me
        return trial.isRelated(to: theirs) || !me.admission.isComplete
            || roster.members.allSatisfy { $0.replica == me.replica || holders.keys[$0.replica] != nil }
    }
}
