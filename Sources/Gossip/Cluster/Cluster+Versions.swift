import CRDT

/// Moves a node through an `Upgrade`, and keeps both ends of every link at the same active version.
///
/// The version travels in the hello, and each later one in a frame that precedes all data in its formats. So a node has
/// adopted a version, or closed the link, before it receives such data. That also holds for a node that the upgrade has
/// not counted, such as a removed member or a disk image.
extension Cluster {
    /// How long a node considers itself outdated after a refusal. Peers call absent members more often than that.
    private static let outdatedMs: UInt64 = 300_000

    package var version: ClusterVersion { membership.me.version }

    package var upgrade: Upgrade { Upgrade(at: membership.me, roster: roster.members) }

    /// Whether a peer has recently refused this node because its release is too old.
    package var isOutdated: Bool { outdatedUntil != nil }

    /// Raises this node's version to at least `wanted`, which it must support, and takes the steps that follow from that.
    package mutating func adopt(
        _ wanted: ClusterVersion, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        raise(to: wanted, now: now, into: &effects, &out)
        advanceUpgrade(now: now, into: &effects, &out)
        schedule(into: &effects)
    }

    /// Takes the steps that the roster allows. Each changes this node's record, and so repeats the loop once.
    mutating func advanceUpgrade(now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        while version.active < mesh.protocols.upperBound, upgradeCheckedAt != memberChanges {
            upgradeCheckedAt = memberChanges
            raise(to: upgrade.next, now: now, into: &effects, &out)
        }
    }

    private mutating func raise(
        to wanted: ClusterVersion, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        let (me, new) = (membership.me, version.merging(wanted))
        guard new != me.version else { return }
        precondition(me.supports(new.required), "version \(new.required) is not among \(me.protocols)")
        membership.me.version = new
        effects.append(.version(new))
        if new.active > me.version.active {
            effects.append(.log(.info, "this node now writes the formats of cluster version \(new.active)"))
            // This includes the links that await a hello, because this node's own hello had the earlier version.
            for link in mesh.linkIDs {
                let start = Frame.begin(.version, into: &out)
                out.append(new.active)
                effects.append(.write(link, Frame.end(start, into: &out)))
                if mesh.version(on: link) ?? .max < new.active { mesh.close(link, now: now, into: &meshEffects) }
            }
        } else {
            effects.append(
                .log(.info, "finishing the upgrade to cluster version \(new.required); this node cannot go back"))
        }
        flush(now: now, into: &effects, &out)
        forwardToMembership(
            .declare(me.admission, isImpaired: me.isImpaired), RawSpan(), now: now, into: &effects, &out)
        flush(now: now, into: &effects, &out)
    }

    /// Adopts the active version of a hello, or closes the link and returns false. The mesh refuses the nodes of other
    /// clusters, and those without any common version.
    mutating func agreeOnVersion(
        with hello: Hello, on link: LinkID, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]
    ) -> Bool {
        let (me, peer) = (membership.me, hello.member)
        let mayBeSameCluster = hello.clusterID == id || hello.clusterID == nil || id == nil
        guard hello.cluster == mesh.cluster, mayBeSameCluster, me.protocols.overlaps(peer.protocols) else {
            return true
        }
        guard let obstacle = Self.obstacle(between: me, and: peer) else {
            guard hello.clusterID == id else { return true }
            raise(to: ClusterVersion(active: peer.version.active), now: now, into: &effects, &out)
            return true
        }
        if me.isOutdated(beside: peer), peer.admission.hasState {
            outdatedUntil = now.advanced(milliseconds: Self.outdatedMs)
        }
        mesh.refuseVersion(of: peer.replica, on: link, obstacle, now: now, into: &meshEffects)
        return false
    }

    /// The reason why two nodes must not link, and its remedy. Both ends log the same.
    private static func obstacle(between a: Member, and b: Member) -> String? {
        for (node, peer) in [(a, b), (b, a)] where node.isAhead(of: peer) {
            return
                "\(node.name) needs cluster version \(node.version.active), and \(peer.name) is at \(peer.version.active); "
                + "run `hypha upgrade finish` first, or start \(node.name) with the cluster's release and without its data"
        }
        for (node, peer) in [(a, b), (b, a)] where node.isOutdated(beside: peer) {
            return "\(node.name) supports cluster versions up to \(node.protocols.upperBound), and \(peer.name) needs "
                + "\(peer.version.required); upgrade \(node.name) to Hypha \(peer.release)"
        }
        return nil
    }

    mutating func receiveVersion(
        _ active: UInt8, from peer: ReplicaID, on link: LinkID, now: Instant, into effects: inout [Effect],
        _ out: inout [UInt8]
    ) {
        if membership.me.supports(active) {
            return raise(to: ClusterVersion(active: active), now: now, into: &effects, &out)
        }
        outdatedUntil = now.advanced(milliseconds: Self.outdatedMs)
        let reason =
            "the cluster has moved to version \(active), which this release does not support; upgrade this node"
        mesh.refuseVersion(of: peer, on: link, reason, now: now, into: &meshEffects)
    }
}
