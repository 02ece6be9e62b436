import CRDT
import Gossip
import JSON

/// The result of a quorum check: how many voters this node reaches, and how many a majority needs.
package struct Majority: Equatable, Sendable {
    package let reachable: Int
    package let needed: Int
    /// Whether waiting cannot bring a majority back (`Roster.hasLostMajority`).
    var isLost = false

    /// The cause and the remedy of a lost majority, for errors and the log.
    static let lostAdvice: String =
        "most voters were replaced at once, so the cluster has no majority; their disks may have writes that no "
        + "running node has; start those disks if they exist, then run `hypha member remove NAME --force` "
        + "for each replaced node until all vote"

    package init(reachable: Int, needed: Int) { (self.reachable, self.needed) = (reachable, needed) }

    /// Throws 503 unless this node reaches a majority. `what` names the request in the error message.
    package func check(_ what: String) throws(NodeError) {
        guard reachable >= needed else {
            if isLost { throw NodeError(.noMajority, "\(what) is strict: \(Self.lostAdvice)") }
            throw NodeError(
                .noMajority,
                "\(what) is strict: this side reaches \(reachable) \(reachable == 1 ? "node" : "nodes") and needs "
                    + "\(needed); use a node on the majority side, or wait until the partition has healed")
        }
    }

    package var isHere: Bool { reachable >= needed }
}

/// A lease that confirms that this node still reaches a majority. Strict decisions need it (Gray and Cheriton,
/// "Leases", 1989).
///
/// The failure detector is not enough: a minority may take much longer to suspect its peers than they take to declare
/// it dead, and one late datagram revives a member. So a node requests a lease from each member. A member grants it
/// only while it considers the node alive, and from then on needs at least four probe intervals to declare it dead. A
/// grant lasts three intervals from the request, by the requester's clock, so a delay can only shorten it. A grant
/// counts once the requester has applied every entry that the member has reported. A new coordinator therefore knows
/// each decision that a majority has stored.
///
/// A frame is a byte, 0 for a request and 1 for a grant, and 8 bytes of the requester's monotonic time in microseconds.
struct MajorityLease: Sendable {
    /// The duration of a grant, in probe intervals.
    static let durationIntervals: UInt64 = 3
    /// The lease is no longer renewed after it has been unused for this many probe intervals.
    static let idleIntervals: UInt64 = 60

    /// For each member: when the last request that it granted was sent, and the member's version vector at the time of
    /// the grant.
    var grants: [ReplicaID: (requestedAt: Instant, reported: VersionVector)] = [:]
    /// When a grant last arrived while no majority of the grants was valid, in milliseconds since the Unix epoch.
    var heldSinceMs: UInt64 = 0
    /// When a decision that requires a majority last needed the lease; nil while the lease is not being renewed.
    var lastUse: Instant?
    /// When a decision that requires a majority began to wait for the lease; nil if none is waiting.
    var awaitedSince: Instant?
    var nextRenewal = Instant(microseconds: 0)

    var wake: Instant? { lastUse == nil ? nil : nextRenewal }
}

extension Engine {
    /// The quorum according to the failure detector. Suspect members do not count as reachable.
    var majority: Majority { majority { $0.state == .alive || $0.replica == settings.replica } }

    /// Whether only an operator can restore a majority. A new node needs the table of a member to know that.
    var hasLostMajority: Bool {
        if let hosts = settings.hosts { return hosts.roster.hasLostMajority }
        return (admission == .voter || cluster.hasTableOfMember) && cluster.roster.hasLostMajority
    }

    /// Checks whether the members that satisfy `isReachable` form a majority, both of the roster's voters and of
    /// `--cluster-size`, and in a tenant also of the cluster. If they do not, the result has the counts of a check that failed.
    func majority(of isReachable: (Member) -> Bool) -> Majority {
        var result = countVotes(of: isReachable)
        if !result.isHere { result.isLost = hasLostMajority }
        return result
    }

    private func countVotes(of isReachable: (Member) -> Bool) -> Majority {
        let roster = cluster.roster
        if let ofHosts = settings.hosts?.majority(of: roster.members.filter(isReachable)), !ofHosts.isHere {
            return ofHosts
        }
        let (reachable, needed) = roster.votes(where: isReachable)
        let nodes = Majority(reachable: roster.members.count(where: isReachable), needed: leastClusterSize / 2 + 1)
        return nodes.isHere || reachable < needed && needed >= nodes.needed
            ? Majority(reachable: reachable, needed: needed) : nodes
    }

    /// The quorum for a decision that requires a majority. Only members that have granted the lease count as reachable.
    /// If they are too few, `Occurrence.membersChanged` follows once there are enough.
    mutating func leasedMajority(at now: Instant) -> Majority {
        let leased = grantedMajority(at: now)
        lease.lastUse = now
        if !leased.isHere { lease.awaitedSince = lease.awaitedSince ?? now }
        return leased
    }

    /// See `ClusterState.leasedMajority(for:)`.
    mutating func leasedMajority(for document: DocumentID?, _ reaction: inout Reaction) -> Majority {
        let leased = leasedMajority(at: reaction.now)
        guard leased.isHere, let document, !isCreationStored(of: document, &reaction) else { return leased }
        return Majority(reachable: 0, needed: leased.needed)
    }

    /// Whether a strict request should wait, because the lease was only just requested and is likely to be granted, or
    /// because it does not count for the document yet.
    package mutating func awaitsLease(for document: DocumentID?, _ reaction: inout Reaction) -> Bool {
        if leasedMajority(at: reaction.now).isHere { return !leasedMajority(for: document, &reaction).isHere }
        guard majority.isHere, let since = lease.awaitedSince else { return false }
        return reaction.now.milliseconds(since: since) < settings.profile.probeTimeoutMs
    }

    private func grantedMajority(at now: Instant) -> Majority {
        majority { member in
            guard member.replica != replica else { return true }
            guard member.state == .alive, let grant = lease.grants[member.replica] else { return false }
            return hasValidGrant(of: member.replica, at: now) && cluster.log.hasRead(grant.reported)
        }
    }

    private func hasValidGrant(of node: ReplicaID, at now: Instant) -> Bool {
        let durationMs = MajorityLease.durationIntervals * settings.profile.probeIntervalMs
        return lease.grants[node].map { now.milliseconds(since: $0.requestedAt) < durationMs } ?? false
    }

    /// Renews the lease once per probe interval, for as long as it is in use.
    mutating func renewLease(_ reaction: inout Reaction) {
        guard let lastUse = lease.lastUse, reaction.now >= lease.nextRenewal else { return }
        let intervalMs = settings.profile.probeIntervalMs
        let isIdle = reaction.now.milliseconds(since: lastUse) > MajorityLease.idleIntervals * intervalMs
        guard !isIdle || lease.awaitedSince != nil || !peerWaits[.majority].awaited.isEmpty else {
            peerWaits[.majority].stored = [:]
            return lease = MajorityLease()
        }
        lease.nextRenewal = reaction.now.advanced(milliseconds: intervalMs)
        lease.grants = lease.grants.filter { isPresent($0.key) }
        for member in cluster.membership.members where member.isPresent && member.replica != replica {
            sendLease(isGrant: false, requestedAt: reaction.now, to: member.replica, &reaction)
        }
    }

    /// Requests the lease from a newly linked peer, so that strict decisions resume right after a partition.
    mutating func requestLease(from peer: ReplicaID, _ reaction: inout Reaction) {
        guard lease.lastUse != nil else { return }
        if lease.awaitedSince != nil { lease.awaitedSince = reaction.now }
        sendLease(isGrant: false, requestedAt: reaction.now, to: peer, &reaction)
    }

    mutating func receiveLease(_ bytes: RawSpan, from peer: ReplicaID, _ reaction: inout Reaction) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        let (isGrant, requestedAt) = (try cursor.u8(bytes) != 0, Instant(microseconds: try cursor.u64(bytes)))
        guard isGrant else {
            guard allows(.vote), cluster.membership.member(peer)?.state == .alive else { return }
            return sendLease(isGrant: true, requestedAt: requestedAt, to: peer, &reaction)
        }
        // Ignore a grant that this run of the node cannot have requested.
        guard lease.lastUse != nil, (startedAt...reaction.now).contains(requestedAt) else { return }
        guard requestedAt >= lease.grants[peer]?.requestedAt ?? requestedAt else { return }
        let now = reaction.now
        if !majority(of: { $0.replica == replica || hasValidGrant(of: $0.replica, at: now) }).isHere {
            lease.heldSinceMs = nowMs(reaction)
        }
        lease.grants[peer] = (requestedAt, cluster.replication.lastRead(by: peer) ?? VersionVector())
    }

    /// Resumes strict decisions that wait for the lease. Called for every input while it is in use.
    mutating func advanceLease(at now: Instant) {
        // Peers can correct the clock backwards. Every new proposal would then seem to be older than the lease.
        lease.heldSinceMs = min(lease.heldSinceMs, cluster.nowMs(now))
        guard lease.awaitedSince != nil, grantedMajority(at: now).isHere else { return }
        lease.awaitedSince = nil
        notifications.occurrences.append(.membersChanged)
    }

    private mutating func sendLease(isGrant: Bool, requestedAt: Instant, to peer: ReplicaID, _ reaction: inout Reaction)
    {
        send(.lease, to: peer, &reaction) { out in
            out.append(isGrant ? 1 : 0)
            out.append(littleEndian: requestedAt.microseconds)
        }
    }
}
