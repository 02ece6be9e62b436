import CRDT
import Gossip
import JSON

/// Whether this side of a partition is the larger.
package struct Majority: Equatable, Sendable {
    /// The voters that this side reaches.
    package let reachable: Int
    /// More than half of the voters of the roster.
    package let needed: Int

    package init(reachable: Int, needed: Int) { (self.reachable, self.needed) = (reachable, needed) }

    /// Throws 503 on the minority side.
    package func check(_ what: String) throws(NodeError) {
        guard reachable >= needed else {
            throw NodeError(
                .noMajority,
                "\(what) is strict: this side reaches \(reachable) \(reachable == 1 ? "node" : "nodes") and needs "
                    + "\(needed); use a node on the majority side, or wait until the partition has healed")
        }
    }

    package var isHere: Bool { reachable >= needed }
}

/// Confirms by round trips that a node with strict work still reaches a majority (Gray and Cheriton, "Leases", 1989).
///
/// The failure detector is not enough: a minority may need much longer to suspect its peers than they need to declare
/// it dead, and one late datagram revives a member. So a node asks the members for a lease. A member grants it only
/// while it regards the node as alive, and then needs at least four probe intervals to declare it dead. A grant lasts
/// three intervals from the request, by the clock of the requester, so a delay can only shorten it. It counts once the
/// requester has read everything that the member has reported, so a new coordinator knows each decision that a majority
/// has stored.
///
/// A frame is a byte, 0 for a request and 1 for a grant, and 8 bytes of the requester's monotonic time in microseconds.
struct MajorityLease: Sendable {
    static let frame = Frame.FrameType(rawValue: 25)
    /// The probe intervals for which a grant lasts.
    static let durationIntervals: UInt64 = 3
    /// The probe intervals without strict work after which the lease is no longer renewed.
    static let idleIntervals: UInt64 = 60

    /// For each member: the send time of the last request that it granted, and its report at the time of the grant.
    var grants: [ReplicaID: (requestedAt: Instant, reported: VersionVector)] = [:]
    var copies = MajorityCopies()
    /// The time of the last strict work; nil while the lease is not renewed.
    var lastUse: Instant?
    /// Since when strict work has been waiting for the lease; nil if none is.
    var awaitedSince: Instant?
    var nextRenewal = Instant(microseconds: 0)

    var wake: Instant? { lastUse == nil ? nil : nextRenewal }
}

extension Engine {
    /// The majority by the failure detector. A suspect does not count.
    var majority: Majority { majority { $0.state == .alive || $0.replica == settings.replica } }

    /// The votes of these members, or their number if they are too few for `--cluster-size`.
    func majority(of isReachable: (Member) -> Bool) -> Majority {
        let roster = cluster.roster
        let (reachable, needed) = roster.votes(where: isReachable)
        let nodes = Majority(reachable: roster.members.count(where: isReachable), needed: leastClusterSize / 2 + 1)
        return nodes.isHere || reachable < needed && needed >= nodes.needed
            ? Majority(reachable: reachable, needed: needed) : nodes
    }

    /// The majority for a strict decision, which counts only members that have granted the lease. If they are too few,
    /// `Occurrence.membersChanged` follows once there are enough.
    mutating func leasedMajority(at now: Instant) -> Majority {
        let leased = grantedMajority(at: now)
        lease.lastUse = now
        if !leased.isHere { lease.awaitedSince = lease.awaitedSince ?? now }
        return leased
    }

    /// Whether a strict request should wait, because the lease was only just requested and is likely to be granted.
    package mutating func awaitsLease(at now: Instant) -> Bool {
        guard !leasedMajority(at: now).isHere, majority.isHere, let since = lease.awaitedSince else { return false }
        return now.milliseconds(since: since) < settings.profile.probeTimeoutMs
    }

    private func grantedMajority(at now: Instant) -> Majority {
        let durationMs = MajorityLease.durationIntervals * settings.profile.probeIntervalMs
        return majority { member in
            guard member.replica != replica else { return true }
            guard member.state == .alive, let grant = lease.grants[member.replica] else { return false }
            return now.milliseconds(since: grant.requestedAt) < durationMs && cluster.log.hasRead(grant.reported)
        }
    }

    /// Requests the lease once in each probe interval, for as long as there is strict work.
    mutating func renewLease(_ reaction: inout Reaction) {
        guard let lastUse = lease.lastUse, reaction.now >= lease.nextRenewal else { return }
        let intervalMs = settings.profile.probeIntervalMs
        let isIdle = reaction.now.milliseconds(since: lastUse) > MajorityLease.idleIntervals * intervalMs
        guard !isIdle || lease.awaitedSince != nil || !lease.copies.awaited.isEmpty else {
            return lease = MajorityLease()
        }
        lease.nextRenewal = reaction.now.advanced(milliseconds: intervalMs)
        lease.grants = lease.grants.filter { isPresent($0.key) }
        for member in cluster.membership.members where member.isPresent && member.replica != replica {
            sendLease(isGrant: false, requestedAt: reaction.now, to: member.replica, &reaction)
        }
    }

    /// Requests the lease from a peer with a new link, so that strict work resumes right after a partition.
    mutating func requestLease(from peer: ReplicaID, _ reaction: inout Reaction) {
        guard lease.lastUse != nil, cluster.mesh.link(to: peer) != nil else { return }
        if lease.awaitedSince != nil { lease.awaitedSince = reaction.now }
        sendLease(isGrant: false, requestedAt: reaction.now, to: peer, &reaction)
    }

    mutating func receiveLease(_ bytes: RawSpan, from peer: ReplicaID, _ reaction: inout Reaction) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        let (isGrant, requestedAt) = (try cursor.u8(bytes) != 0, Instant(microseconds: try cursor.u64(bytes)))
        guard isGrant else {
            guard cluster.membership.member(peer)?.state == .alive else { return }
            return sendLease(isGrant: true, requestedAt: requestedAt, to: peer, &reaction)
        }
        // In a large cluster, a grant for an earlier start of this node may have waited for a link.
        guard lease.lastUse != nil, (startedAt...reaction.now).contains(requestedAt) else { return }
        guard requestedAt >= lease.grants[peer]?.requestedAt ?? requestedAt else { return }
        lease.grants[peer] = (requestedAt, cluster.replication.lastRead(by: peer) ?? VersionVector())
    }

    /// Wakes the strict work that waits for the lease or for copies. Called for every input while there is strict work.
    mutating func advanceLease(at now: Instant) {
        if !lease.copies.awaited.isEmpty { advanceCopies() }
        guard lease.awaitedSince != nil, grantedMajority(at: now).isHere else { return }
        lease.awaitedSince = nil
        notifications.occurrences.append(.membersChanged)
    }

    private mutating func sendLease(isGrant: Bool, requestedAt: Instant, to peer: ReplicaID, _ reaction: inout Reaction)
    {
        send(MajorityLease.frame, to: peer, &reaction) { out in
            out.append(isGrant ? 1 : 0)
            out.append(littleEndian: requestedAt.microseconds)
        }
    }
}
