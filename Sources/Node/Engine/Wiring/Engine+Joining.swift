import CRDT
import Gossip
import JSON

/// Founds a cluster, or joins one and copies its data.
extension Engine {
    @discardableResult
    private mutating func foundCluster(_ reaction: inout Reaction) -> ClusterID {
        let id = ClusterID(origin: kernel.rng.next())
        let met = kernel.cluster.mesh.linkedPeers.compactMap { kernel.cluster.membership.member($0)?.gossip }
        let newest = Founder.newestCommonVersion(kernel)
        enter(id, as: .voter, calling: met, &reaction)
        if let newest { kernel.adopt(version: newest, &reaction) }
        KeyCommands.createKeysetIfNeeded(isFounding: true, &kernel, &reaction)
        reaction.log(.info, "founded the cluster \(id)")
        if kernel.settings.clusterSize == 2 { reaction.log(.info, Majority.pairAdvice) }
        return id
    }

    /// Takes the id of the cluster that has a node at this address.
    mutating func join(_ id: ClusterID, at address: Address, _ reaction: inout Reaction) {
        enter(id, as: .joining, calling: [address], &reaction)
        reaction.log(.info, "joining the cluster \(id) at \(address)")
    }

    /// Starts the membership afresh, because the nodes that this one has met so far may end up in another cluster.
    private mutating func enter(
        _ id: ClusterID, as admission: Admission, calling peers: [Address], _ reaction: inout Reaction
    ) {
        kernel.wal?.note(.cluster) { ClusterID.encode(id, into: &$0) }
        restartMembership(Affiliation(id, admission), nonce: kernel.cluster.membership.me.nonce, &reaction)
        kernel.cluster.call(peers, now: reaction.now, into: &kernel.clusterEffects, &reaction.bytes)
        receive(.tick, RawSpan(), &reaction)
    }

    /// Closes all links, and replaces the member table with `remembered`.
    mutating func restartMembership(
        _ affiliation: Affiliation, nonce: UInt64, remembered: [Member] = [], _ reaction: inout Reaction
    ) {
        let peers = kernel.cluster.mesh.linkedPeers
        let links = kernel.cluster.assume(
            Cluster.Settings(kernel.settings, affiliation, nonce: nonce, remembered: remembered), now: reaction.now,
            rng: SeededRandom(seed: kernel.rng.next()))
        for link in links {
            reaction.effects.append(.hangUp(link, flush: false))
            transfers.lost(link, &kernel, &reaction)
        }
        for peer in peers { unlinked(peer) }
        handover = Handover(kernel.settings.profile)
        kernel.conditions.isProvisional = false
    }

    /// Moves this node through as many stages as it has completed.
    mutating func advanceAdmission(_ reaction: inout Reaction) {
        for _ in 0..<4 where kernel.admission != .voter && !kernel.isLeaving {
            if Founder.foundsCluster(at: reaction.now, kernel) { foundCluster(&reaction) }
            let next = joining.nextAdmission(&history, blobs, &kernel, &reaction)
            guard next != kernel.admission else { return }
            receive(.declare(next, isImpaired: kernel.cluster.membership.me.isImpaired), RawSpan(), &reaction)
            if next == .voter, kernel.settings.clusterSize == 1, kernel.cluster.roster.electorate.count == 2 {
                reaction.log(.info, Majority.pairAdvice)
            }
        }
    }

    /// Founds a cluster at an operator's request, with this node as its only voter. Throws 409 if the node has one.
    package mutating func found(_ reaction: inout Reaction) throws(NodeError) -> ClusterID {
        try Founder.checkMayFound(kernel)
        return foundCluster(&reaction)
    }
}
