import CRDT
import Gossip
import JSON

/// Operator commands for the cluster's keys.
extension Engine {
    /// Creates the keyset if this node is a voter and lacks it.
    ///
    /// Only a new, durable cluster gets a random authority. An existing one keeps the authority that its clients trust, and one
    /// without disks must derive the same authority again after all its nodes have restarted.
    package mutating func createKeysetIfNeeded(isFounding: Bool = false, _ reaction: inout Reaction) {
        guard cluster.needsKeyset else { return }
        let isNew = isFounding || joining.isProvisional && cluster.log.everKnown.entries.isEmpty
        cluster.createKeyset(
            hasNewAuthority: isNew && settings.isDurable, now: reaction.now, into: &clusterEffects, &reaction.bytes)
        forward(&reaction)
    }

    /// Adds a key made of these random bytes, and returns it. The old keys stay valid.
    package mutating func rotateKey(random: [UInt8], _ reaction: inout Reaction) throws(NodeError) -> ClusterKey {
        try checkMayAddKey()
        createKeysetIfNeeded(&reaction)
        guard cluster.keys.count < KeyRing.limit else {
            throw .conflict("the limit of \(KeyRing.limit) keys is reached; drop one first: hypha key drop ID")
        }
        let key = ClusterKey(random: random, createdMs: nowMs(reaction))
        cluster.rotate(to: key, .routine, now: reaction.now, into: &clusterEffects, &reaction.bytes)
        forward(&reaction)
        return key
    }

    /// Throws if the keys cannot be revoked now. Like a removal, that needs a majority or `force`. Returns the member to evict.
    @discardableResult
    package mutating func checkRevocation(evicting name: String?, force: Bool) throws(NodeError) -> ReplicaID? {
        try checkMayAddKey()
        let evicted = try name.map { (name) throws(NodeError) in try self.member(named: name) }
        // A member without a link would miss the new key and be locked out along with the evicted one.
        let unlinked = cluster.membership.members.first { member in
            member.isPresent && ![replica, evicted].contains(member.replica)
                && cluster.mesh.link(to: member.replica) == nil && !isEvicted(member)
        }
        if let unlinked {
            throw .conflict(
                "there is no link to \(unlinked.name) at the moment, so it would be evicted too; try again in a moment"
            )
        }
        if let name {
            try checkMayRemove(name, force: force)
        } else if !force, !majority.isHere {
            throw .conflict(
                "this node reaches no majority, so most members would not get the new key; use another node, or add --force"
            )
        }
        guard cluster.secrets?.ring.keyset != nil || cluster.needsKeyset else {
            throw .unavailable("this node has not received the keyset yet; retry, or use another node")
        }
        return evicted
    }

    /// Replaces all keys by one that is made of these random bytes, and returns it. The keyset is replaced too, and all
    /// tokens end except the kept ones.
    package mutating func revokeKeys(
        random: [UInt8], evicting name: String?, keeping tokens: Set<String>, force: Bool, _ reaction: inout Reaction
    ) throws(NodeError) -> ClusterKey {
        let evicted = try checkRevocation(evicting: name, force: force)
        createKeysetIfNeeded(&reaction)
        // The evicted member may be part of this majority, so `confirmDroppedKeys` might not find one afterwards.
        let hasMajority = majority.isHere
        // Remove the member first, so that it receives the entry and learns the reason before its link closes.
        if let member = listedMembers.first(where: { $0.replica == evicted }) {
            try removeFromRoster(member, force: force, &reaction)
        }
        let key = ClusterKey(random: random, createdMs: nowMs(reaction))
        cluster.rotate(
            to: key, .revoking(evicted: evicted, keptTokens: tokens), now: reaction.now, into: &clusterEffects,
            &reaction.bytes)
        if hasMajority { cluster.confirmDrops() }
        forward(&reaction)
        return key
    }

    private func checkMayAddKey() throws(NodeError) {
        try checkHasKeys()
        guard cluster.secrets?.trial == nil else {
            throw .conflict(
                "no member has accepted the key that this node was started with; use another node, or restart this one "
                    + "with the cluster's key or with --replace-keys")
        }
    }

    /// Confirms the dropped keys once this node reaches a majority without them. A link is better evidence than the
    /// failure detector, which lags behind a partition.
    mutating func confirmDroppedKeys() {
        guard cluster.hasUnconfirmedDrops else { return }
        let supporters: Majority = majority(of: { member in
            if member.replica == replica { return true }
            return member.state == .alive && cluster.mesh.link(to: member.replica) != nil
        })
        if supporters.isHere { cluster.confirmDrops() }
    }

    /// Whether this node and its live peers are a majority. They then keep working with their keys although another
    /// node refuses those, which has shrunk its roster by force.
    @inline(never) func outvotesLockout() -> Bool { cluster.membership.aliveCount > 1 && majority.isHere }

    /// Applies a change of the cluster keys from which a tenant's keys are derived.
    package mutating func follow(_ ring: KeyRing, _ reaction: inout Reaction) {
        cluster.follow(ring, now: reaction.now, into: &clusterEffects, &reaction.bytes)
        forward(&reaction)
    }

    /// Sets whether peers without a key are accepted.
    package mutating func setKeyOptional(_ isOptional: Bool, _ reaction: inout Reaction) {
        cluster.setKeyOptional(isOptional, into: &clusterEffects)
        forward(&reaction)
    }

    /// Drops a key. Throws 409 if it is the only key of this node or of a peer.
    package mutating func dropKey(_ text: String, _ reaction: inout Reaction) throws(NodeError) {
        try checkHasKeys()
        guard let id = ClusterKey.ID(text), let known = cluster.keys.first(where: { $0.key.id == id }) else {
            throw .notFound("no key in use has the id \(text.shown); `hypha key list` shows the keys")
        }
        let others = cluster.keys.filter { $0.key.id != id }
        guard !others.isEmpty else {
            throw .conflict("\(id) is the only key; create another one first with `hypha key rotate`")
        }
        let lacking = known.holders.filter { peer in !others.contains { $0.holders.contains(peer) } }
        if let peer = lacking.first {
            let name = cluster.membership.member(peer)?.name ?? "\(peer)"
            throw .conflict("\(name) has no other key yet; try again in a moment")
        }
        createKeysetIfNeeded(&reaction)
        cluster.drop(id, now: reaction.now, into: &clusterEffects, &reaction.bytes)
        forward(&reaction)
    }

    package func listKeys() throws(NodeError) -> [KeyStatus] {
        try checkHasKeys()
        func name(_ peer: ReplicaID) -> String { cluster.membership.member(peer)?.name ?? "\(peer)" }
        // A member that is down would be locked out if the older keys were dropped.
        let roster: Set<ReplicaID> = Set(cluster.roster.members.map(\.replica))
        let others: [Member] = listedMembers.filter {
            $0.replica != replica && !isEvicted($0) && ($0.isPresent || roster.contains($0.replica))
        }
        func revealsAuthority(_ key: ClusterKey) -> Bool {
            guard let secrets = cluster.secrets, let keyset = secrets.ring.keyset else { return false }
            return keyset.authorities.contains(secrets.cipher.authority(of: key))
        }
        return cluster.keys.map { key, holders in
            KeyStatus(
                key: key, isInUse: key.id == cluster.secrets?.sealing, revealsAuthority: revealsAuthority(key),
                holders: [settings.name] + holders.map(name),
                missing: others.filter { !holders.contains($0.replica) }.map(\.name))
        }
    }

    /// An evicted member counts as present until the failure detector gives up on it.
    private func isEvicted(_ member: Member) -> Bool {
        cluster.secrets?.ring.evictions.contains { $0.member == member.replica } ?? false
    }

    private func checkHasKeys() throws(NodeError) {
        if let tenant = settings.tenant {
            throw .conflict(
                "the keys of tenant \(tenant) are derived from the cluster's keys; ask the cluster's operator to "
                    + "change them")
        }
        guard !cluster.hasKeys else { return }
        throw .conflict(
            "this cluster has no key, so any node may join it; create one with `hypha key new`, and start the nodes "
                + "with --key-file")
    }

    /// Finds another member by name or id, or else a removed one, which still has the keys. Throws if there is none, or if
    /// the name is ambiguous.
    private func member(named name: String) throws(NodeError) -> ReplicaID {
        let listed = others(named: name).map(\.replica)
        let named = listed.isEmpty ? removedMembers(named: name) : listed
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
}
