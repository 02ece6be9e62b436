import CRDT
import Gossip
import JSON

/// The operator's commands for the cluster's keys, which `Cluster` stores.
package enum KeyCommands {
    /// Creates the keyset if this node is a voter and lacks it.
    ///
    /// Only a new, durable cluster gets a random authority. An existing one keeps the authority that its clients trust, and one
    /// without disks must derive the same authority again after all its nodes have restarted.
    package static func createKeysetIfNeeded(
        isFounding: Bool = false, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        guard kernel.cluster.needsKeyset else { return }
        let isNew = isFounding || kernel.conditions.isProvisional && kernel.cluster.log.everKnown.entries.isEmpty
        kernel.cluster.createKeyset(
            hasNewAuthority: isNew && kernel.settings.isDurable, now: reaction.now, into: &kernel.clusterEffects,
            &reaction.bytes)
        kernel.forward(&reaction)
    }

    /// Adds a key made of these random bytes, and returns it. The old keys stay valid.
    package static func rotate(random: [UInt8], _ kernel: inout Kernel, _ reaction: inout Reaction) throws(NodeError)
        -> ClusterKey
    {
        try checkMayAddKey(kernel)
        createKeysetIfNeeded(&kernel, &reaction)
        guard kernel.cluster.keys.count < KeyRing.limit else {
            throw .conflict("the limit of \(KeyRing.limit) keys is reached; drop one first: hypha key drop ID")
        }
        let key = ClusterKey(random: random, createdMs: kernel.nowMs(reaction))
        kernel.cluster.rotate(to: key, .routine, now: reaction.now, into: &kernel.clusterEffects, &reaction.bytes)
        kernel.forward(&reaction)
        return key
    }

    /// Throws if the keys cannot be revoked now. Like a removal, that needs a majority or `force`. Returns the member to evict.
    @discardableResult
    package static func checkRevocation(
        evicting name: String?, force: Bool, _ removalState: RemovalState, _ kernel: inout Kernel
    ) throws(NodeError) -> ReplicaID? {
        try checkMayAddKey(kernel)
        let evicted = try name.map { (name) throws(NodeError) in try self.member(named: name, removalState, kernel) }
        // A member without a link would miss the new key and be locked out along with the evicted one.
        let unlinked = kernel.cluster.membership.members.first { member in
            member.isPresent && ![kernel.replica, evicted].contains(member.replica)
                && kernel.cluster.mesh.link(to: member.replica) == nil && !isEvicted(member, kernel)
        }
        if let unlinked {
            throw .conflict(
                "there is no link to \(unlinked.name) at the moment, so it would be evicted too; try again in a moment"
            )
        }
        if let name {
            try removalState.checkMayRemove(name, force: force, kernel)
        } else if !force, !kernel.majority.isHere {
            throw .conflict(
                "this node reaches no majority, so most members would not get the new key; use another node, or add --force"
            )
        }
        guard kernel.cluster.secrets?.ring.keyset != nil || kernel.cluster.needsKeyset else {
            throw .unavailable("this node has not received the keyset yet; retry, or use another node")
        }
        return evicted
    }

    private static func checkMayAddKey(_ kernel: borrowing Kernel) throws(NodeError) {
        try checkHasKeys(kernel)
        guard kernel.cluster.secrets?.trial == nil else {
            throw .conflict(
                "no member has accepted the key that this node was started with; use another node, or restart this one "
                    + "with the cluster's key or with --replace-keys")
        }
    }

    /// Confirms the dropped keys once this node reaches a majority without them. A link is better evidence than the
    /// failure detector, which lags behind a partition.
    static func confirmDroppedKeys(_ kernel: inout Kernel) {
        guard kernel.cluster.hasUnconfirmedDrops else { return }
        let supporters: Majority = kernel.majority(of: { member in
            if member.replica == kernel.replica { return true }
            return member.state == .alive && kernel.cluster.mesh.link(to: member.replica) != nil
        })
        if supporters.isHere { kernel.cluster.confirmDrops() }
    }

    /// Applies a change of the cluster keys from which a tenant's keys are derived.
    package static func follow(ring: KeyRing, _ kernel: inout Kernel, _ reaction: inout Reaction) {
        kernel.cluster.follow(ring, now: reaction.now, into: &kernel.clusterEffects, &reaction.bytes)
        kernel.forward(&reaction)
    }

    /// Sets whether peers without a key are accepted.
    package static func setKeyOptional(_ isOptional: Bool, _ kernel: inout Kernel, _ reaction: inout Reaction) {
        kernel.cluster.setKeyOptional(isOptional, into: &kernel.clusterEffects)
        kernel.forward(&reaction)
    }

    /// Drops a key. Throws 409 if it is the only key of this node or of a peer.
    package static func drop(_ text: String, _ kernel: inout Kernel, _ reaction: inout Reaction) throws(NodeError) {
        try checkHasKeys(kernel)
        guard let id = ClusterKey.ID(text), let known = kernel.cluster.keys.first(where: { $0.key.id == id }) else {
            throw .notFound("no key in use has the id \(text.shown); `hypha key list` shows the keys")
        }
        let others = kernel.cluster.keys.filter { $0.key.id != id }
        guard !others.isEmpty else {
            throw .conflict("\(id) is the only key; create another one first with `hypha key rotate`")
        }
        let lacking = known.holders.filter { peer in !others.contains { $0.holders.contains(peer) } }
        if let peer = lacking.first {
            let name = kernel.cluster.membership.member(peer)?.name ?? "\(peer)"
            throw .conflict("\(name) has no other key yet; try again in a moment")
        }
        createKeysetIfNeeded(&kernel, &reaction)
        kernel.cluster.drop(id, now: reaction.now, into: &kernel.clusterEffects, &reaction.bytes)
        kernel.forward(&reaction)
    }

    package static func list(_ removalState: RemovalState, _ kernel: borrowing Kernel) throws(NodeError) -> [KeyStatus]
    {
        try checkHasKeys(kernel)
        func name(_ peer: ReplicaID) -> String { kernel.cluster.membership.member(peer)?.name ?? "\(peer)" }
        // A member that is down would be locked out if the older keys were dropped.
        let roster: Set<ReplicaID> = Set(kernel.cluster.roster.members.map(\.replica))
        let others: [Member] = removalState.listedMembers(kernel).filter {
            $0.replica != kernel.replica && !isEvicted($0, kernel) && ($0.isPresent || roster.contains($0.replica))
        }
        func revealsAuthority(_ key: ClusterKey) -> Bool {
            guard let secrets = kernel.cluster.secrets, let keyset = secrets.ring.keyset else { return false }
            return keyset.authorities.contains(secrets.cipher.authority(of: key))
        }
        return kernel.cluster.keys.map { key, holders in
            KeyStatus(
                key: key, isInUse: key.id == kernel.cluster.secrets?.sealing, revealsAuthority: revealsAuthority(key),
                holders: [kernel.settings.name] + holders.map(name),
                missing: others.filter { !holders.contains($0.replica) }.map(\.name))
        }
    }

    /// An evicted member counts as present until the failure detector gives up on it.
    private static func isEvicted(_ member: Member, _ kernel: borrowing Kernel) -> Bool {
        kernel.cluster.secrets?.ring.evictions.contains { $0.member == member.replica } ?? false
    }

    private static func checkHasKeys(_ kernel: borrowing Kernel) throws(NodeError) {
        if let tenant = kernel.settings.tenant {
            throw .conflict(
                "the keys of tenant \(tenant) are derived from the cluster's keys; ask the cluster's operator to "
                    + "change them")
        }
        guard !kernel.cluster.hasKeys else { return }
        throw .conflict(
            "this cluster has no key, so any node may join it; create one with `hypha key new`, and start the nodes "
                + "with --key-file")
    }

    /// Finds another member by name or id, or else a removed one, which still has the keys. Throws if there is none, or if
    /// the name is ambiguous.
    private static func member(named name: String, _ removalState: RemovalState, _ kernel: borrowing Kernel)
        throws(NodeError) -> ReplicaID
    {
        let listed = removalState.others(named: name, kernel).map(\.replica)
        let named = listed.isEmpty ? removalState.removedMembers(named: name, kernel) : listed
        guard let member = named.first else {
            throw .notFound("no other member is named \(name.shown); `hypha members` lists the members")
        }
        guard named.count == 1 else {
            throw .conflict(
                "\(named.count) members are named \(name.shown); use one of the replica ids: "
                    + named.map(\.description).joined(separator: ", "))
        }
        return member
    }

    /// The last step of a revocation. `hasMajority` is from before the eviction: the evicted member may be part of that
    /// majority, so `confirmDroppedKeys` might not find one afterwards.
    static func replaceKeys(
        random: [UInt8], evicting evicted: ReplicaID?, keeping tokens: Set<String>, hasMajority: Bool,
        _ kernel: inout Kernel, _ reaction: inout Reaction
    ) -> ClusterKey {
        let key = ClusterKey(random: random, createdMs: kernel.nowMs(reaction))
        kernel.cluster.rotate(
            to: key, .revoking(evicted: evicted, keptTokens: tokens), now: reaction.now, into: &kernel.clusterEffects,
            &reaction.bytes)
        if hasMajority { kernel.cluster.confirmDrops() }
        kernel.forward(&reaction)
        return key
    }
}
