import CRDT
import Gossip
import JSON

/// The timers and copy sources of a node that is not a voter yet (`Admission`).
struct JoinProgress: Sendable {
    /// How long a node that has the state waits for links to the other alive members, in dial intervals.
    static let linkIntervals: UInt64 = 3

    /// How long a node that was restored without peers listens for some, in announce intervals.
    static let listeningIntervals: UInt64 = 3
    /// How long a node looks for its cluster before it warns. Nodes that start together take a moment to found one.
    static let warningDelayMs: UInt64 = 3_000

    /// When such a node becomes the only voter, unless a member has called; nil for any other node.
    var aloneAt: Instant?
    /// See `Affiliation.isProvisional`. The first link ends it.
    var isProvisional = false
    /// The end of the wait for links; nil if the node does not wait.
    var linksUntil: Instant?
    /// The members whose archives this node must copy: the durable ones that it has been linked to.
    var sources: Set<ReplicaID> = []
    var hasWarned = false
}

/// Founds a cluster, or joins one and copies its data.
extension Engine {
    package var admission: Admission { cluster.membership.me.admission }

    /// Whether this node has all of its cluster's data, and would still know that after a restart.
    package var hasFullCopy: Bool { admission.isComplete && store.syncedAdmission.isComplete }

    /// Founds a cluster at an operator's request, with this node as its only voter. Throws 409 if the node has one.
    package mutating func found(_ reaction: inout Reaction) throws(NodeError) -> ClusterID {
        if let id = cluster.id {
            throw .conflict(
                admission.hasState
                    ? "this node already belongs to the cluster \(id), which needs no further init"
                    : "this node is joining the cluster \(id); start one of its members, or, if all are lost, restore a "
                        + "backup with `hypha data restore --new-cluster`")
        }
        guard !cluster.roster.members.allSatisfy({ $0.isPresent && $0.admission == .founding }) else {
            throw .conflict("as many nodes as --cluster-size have met, and are founding a cluster without init")
        }
        guard !isLeaving else { throw .unavailable(HealthProblem.leaving.reason) }
        return foundCluster(&reaction)
    }

    @discardableResult
    private mutating func foundCluster(_ reaction: inout Reaction) -> ClusterID {
        let id = ClusterID(origin: rng.next())
        let met = cluster.mesh.linkedPeers.compactMap { cluster.membership.member($0)?.gossip }
        let newest = newestCommonVersion
        enter(id, as: .voter, calling: met, &reaction)
        if let newest { adopt(newest, &reaction) }
        createKeysetIfNeeded(isFounding: true, &reaction)
        reaction.log(.info, "founded the cluster \(id)")
        return id
    }

    private var newestCommonVersion: ClusterVersion? {
        cluster.roster.members.filter(\.isPresent).map(\.protocols.upperBound).min().map { ClusterVersion(active: $0) }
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
        wal?.note(.cluster) { ClusterID.encode(id, into: &$0) }
        restartMembership(Affiliation(id, admission), nonce: cluster.membership.me.nonce, &reaction)
        cluster.call(peers, now: reaction.now, into: &clusterEffects, &reaction.bytes)
        receive(.tick, RawSpan(), &reaction)
    }

    /// Closes all links, and replaces the member table with `remembered`.
    mutating func restartMembership(
        _ affiliation: Affiliation, nonce: UInt64, remembered: [Member] = [], _ reaction: inout Reaction
    ) {
        let peers = cluster.mesh.linkedPeers
        let links = cluster.assume(
            Cluster.Settings(settings, affiliation, nonce: nonce, remembered: remembered), now: reaction.now,
            rng: SeededRandom(seed: rng.next()))
        for link in links {
            reaction.effects.append(.hangUp(link, flush: false))
            lost(link, &reaction)
        }
        for peer in peers { unlinked(peer) }
        handover = Handover(settings.profile)
        joining.isProvisional = false
    }

    /// Handles a new link. If a provisional voter's first peer already has the state, the cluster exists, so the node joins it.
    mutating func noteLinkWhileJoining(to peer: ReplicaID, _ reaction: inout Reaction) {
        if exchange(&joining.isProvisional, with: false), cluster.isLinkedToMember {
            joining.aloneAt = nil
            reaction.log(.warning, "the cluster has existed before this node started; this node joins it")
            cluster.handle(
                .declare(.joining, isImpaired: true), RawSpan(), now: reaction.now, into: &clusterEffects,
                &reaction.bytes)
        }
        guard !admission.isComplete, let member = cluster.membership.member(peer) else { return }
        if member.isDurable, member.admission.hasState { joining.sources.insert(peer) }
    }

    /// Whether a member that is not among `exhausted` may still have history for this node. That includes one that is
    /// alive and has no link yet.
    func awaitsHistory(besides exhausted: Set<ReplicaID>) -> Bool {
        guard admission != .voter else { return false }
        return cluster.roster.members.contains { member in
            guard member.replica != replica, !exhausted.contains(member.replica) else { return false }
            guard member.isPresent else { return joining.sources.contains(member.replica) }
            return member.isDurable && member.admission.hasState
        }
    }

    /// Moves this node through as many stages as it has completed.
    mutating func advanceAdmission(_ reaction: inout Reaction) {
        for _ in 0..<4 where admission != .voter && !isLeaving {
            if cluster.id == nil, cluster.isChosenFounder, isReadyToFound(at: reaction.now) { foundCluster(&reaction) }
            let next = nextAdmission(&reaction)
            guard next != admission else { return }
            receive(.declare(next, isImpaired: cluster.membership.me.isImpaired), RawSpan(), &reaction)
        }
    }

    private mutating func nextAdmission(_ reaction: inout Reaction) -> Admission {
        let now = reaction.now
        switch admission {
        case .founding, .joining:
            guard transfers.merge == nil else { return admission }
            guard recovering == nil else {
                redialNewMember(&reaction)
                return admission
            }
            if cluster.isLinkedToMember { joining.aloneAt = nil }
            if let aloneAt = joining.aloneAt { return now < aloneAt ? .founding : .voter }
            if cluster.hasMergedWithMember {
                joining.linksUntil = now.advanced(
                    milliseconds: JoinProgress.linkIntervals * settings.profile.dialIntervalMs)
                history.archive?.copying.restart()
                return .copying(percent: 0)
            }
            redialNewMember(&reaction)
            let isOverdue = now >= settledAt.advanced(milliseconds: JoinProgress.warningDelayMs)
            if isOverdue, !cluster.isLinkedToMember, !exchange(&joining.hasWarned, with: true) {
                reaction.log(.warning, joiningProblem.reason)
            }
            guard isReadyToFound(at: now) else { return .joining }
            guard cluster.isChosenFounder else { return .founding }
            // The first founder may have been lost before this node learned the cluster's version.
            if settings.hosts == nil, cluster.log.everKnown.entries.isEmpty, let newest = newestCommonVersion {
                adopt(newest, &reaction)
            }
            return .voter
        case .copying(let percent):
            if let until = joining.linksUntil, now >= until || cluster.hasMetAlive { joining.linksUntil = nil }
            guard hasAllData else { return .copying(percent: max(percent, copiedPercent)) }
            if !missingHistory.isEmpty, history.archive != nil, !joining.sources.allSatisfy(cluster.roster.contains) {
                reaction.log(
                    .error,
                    "a member was replaced or removed while this node copied its history; \(missingHistory.count) old "
                        + "entries, which may include pending events, are lost unless its disk or a backup returns")
            }
            joining = JoinProgress()
            return .pending
        // The members that complete its majority may have been away while it copied, and have data that the others lack.
        case .pending where !hasAllData: return .pending
        case .pending:
            warnOfLostMajority(&reaction)
            return needsNoAdmission || cluster.isAdmitted(mayFound: now >= settledAt) ? .voter : .pending
        case .voter: return .voter
        }
    }

    /// Tells the operator once that this node cannot become a voter by waiting.
    private mutating func warnOfLostMajority(_ reaction: inout Reaction) {
        guard !joining.hasWarned, cluster.hasTableOfMember, cluster.roster.hasLostMajority else { return }
        joining.hasWarned = true
        reaction.log(.warning, Majority.lostAdvice)
    }

    /// Renews the link to a peer that has received the state since its handshake, if no link leads to a member.
    private mutating func redialNewMember(_ reaction: inout Reaction) {
        guard !cluster.isLinkedToMember, let link = cluster.linkToNewMember else { return }
        // Dial again at once. After the usual delay, this node would serve for a while without that link.
        let address = cluster.mesh.peer(on: link).flatMap { cluster.membership.member($0)?.gossip }
        close(link, &reaction)
        cluster.call(address.map { [$0] } ?? [], now: reaction.now, into: &clusterEffects, &reaction.bytes)
        forward(&reaction)
    }

    /// Whether this node's roster can show that no member has an entry. A joining node, such as a restored one, learns
    /// the roster only from a peer that has the state, unless it is about to found the cluster.
    func knowsRoster(at now: Instant) -> Bool {
        admission != .joining || cluster.hasTableOfMember || isReadyToFound(at: now)
    }

    /// Whether this core has its host's vote, or an operator has removed every member that could admit it.
    private var needsNoAdmission: Bool {
        settings.inheritsVote || !cluster.removed.isEmpty && cluster.roster.members.map(\.replica) == [replica]
    }

    /// Whether this node has copied the log entries and the history of the reachable members.
    var hasAllData: Bool {
        joining.linksUntil == nil && transfers.merge == nil && cluster.replication.hasReadHandshakes != false
            && history.archive?.copying.isComplete != false && hasCopiedBlobs
    }

    /// A blob that the linked peers lack is given up only if no other source of this node's history may have it.
    private var hasCopiedBlobs: Bool {
        blobs.table.missingCount == 0 || !blobs.isBehind && !awaitsHistory(besides: Set(cluster.mesh.linkedPeers))
    }

    /// The share of the missing history that is copied, in steps of 5, since each change is gossiped.
    private var copiedPercent: UInt8 {
        guard let copying = history.archive?.copying, copying.copied > 0 else { return 0 }
        return UInt8(min(19, 20 * copying.copied / (copying.copied + copying.missing)) * 5)
    }

    /// Whether this joining node would found a cluster with the nodes that it has met (`Founding`).
    ///
    /// A node that has an id may have lost all members from which it could join. It then founds again only if the whole
    /// roster is joining, and its own disk has nothing that only an operator may declare the latest state.
    private func isReadyToFound(at now: Instant) -> Bool {
        if let hosts = settings.hosts { return isTenantLost(among: hosts, at: now) }
        // The cluster exists, although several nodes that it has refused see only each other.
        guard !cluster.isRefusedAsNew else { return false }
        let membership = cluster.membership
        let hasMetSeeds = membership.hasMetSeeds && !(settings.joins && settings.seeds.isEmpty)
        let isEnough =
            settings.clusterSize > 1
            ? membership.aliveCount >= settings.clusterSize && (hasMetSeeds || now >= settledAt)
            : settings.founding != .onRequest && hasMetSeeds
        guard isEnough, !settings.isDurable || cluster.log.everKnown.entries.isEmpty else { return false }
        guard cluster.id != nil else { return true }
        // A node that has just taken an id knows no member yet.
        let members = cluster.roster.members
        return members.count > 1 && members.allSatisfy { $0.isPresent && !$0.admission.hasState }
    }

    /// Whether no member of the cluster has this tenant's state, for example because the tenant is newer than the backup from
    /// which the cluster was founded again. The cluster's roster is the evidence, so restored cores need no operator.
    private func isTenantLost(among hosts: HostRoster, at now: Instant) -> Bool {
        let cores = cluster.roster.members
        guard cores.allSatisfy({ $0.isPresent && !$0.admission.hasState }) else { return false }
        // A nonvoter that is down has no disk, and so no state.
        let electorate = Set(hosts.roster.electorate.map(\.replica))
        return now >= settledAt
            && !hosts.members(without: cores).contains { $0.isPresent || electorate.contains($0.replica) }
    }

    var joiningProblem: HealthProblem {
        if cluster.id == nil { return .withoutCluster }
        return cluster.isRefusedAsNew ? .clusterFull : .joining
    }
}
