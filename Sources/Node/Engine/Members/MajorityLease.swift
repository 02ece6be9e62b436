import CRDT
import Gossip
import JSON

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
package struct MajorityLease: Sendable {
    /// The duration of a grant, in probe intervals.
    static let durationIntervals: UInt64 = 3
    /// The lease is no longer renewed after it has been unused for this many probe intervals.
    static let idleIntervals: UInt64 = 60

    /// For each member: when the last request that it granted was sent, and the member's version vector at the time of
    /// the grant.
    private var grants: [ReplicaID: (requestedAt: Instant, reported: VersionVector)] = [:]
    /// When a grant last arrived while no majority of the grants was valid, in milliseconds since the Unix epoch.
    private(set) var heldSinceMs: UInt64 = 0
    /// When a decision that requires a majority last needed the lease; nil while the lease is not being renewed.
    private(set) var lastUse: Instant?
    /// When a decision that requires a majority began to wait for the lease; nil if none is waiting.
    private var awaitedSince: Instant?
    private var nextRenewal = Instant(microseconds: 0)

    var wake: Instant? { lastUse == nil ? nil : nextRenewal }

    /// The quorum for a decision that requires a majority. Only members that have granted the lease count as reachable.
    /// If they are too few, `Occurrence.membersChanged` follows once there are enough.
    mutating func leasedMajority(at now: Instant, _ kernel: borrowing Kernel) -> Majority {
        let leased = grantedMajority(at: now, kernel)
        lastUse = now
        if !leased.isHere { awaitedSince = awaitedSince ?? now }
        return leased
    }

    /// See `ClusterState.leasedMajority(for:)`.
    mutating func leasedMajority(
        for document: DocumentID?, _ peerWaits: inout PeerWaits, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) -> Majority {
        let leased = leasedMajority(at: reaction.now, kernel)
        guard leased.isHere, let document, !peerWaits.isCreationStored(of: document, &kernel, &reaction) else {
            return leased
        }
        return Majority(reachable: 0, needed: leased.needed)
    }

    /// Whether a strict request should wait, because the lease was only just requested and is likely to be granted, or
    /// because it does not count for the document yet.
    package mutating func isAwaited(
        for document: DocumentID?, _ peerWaits: inout PeerWaits, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) -> Bool {
        if leasedMajority(at: reaction.now, kernel).isHere {
            return !leasedMajority(for: document, &peerWaits, &kernel, &reaction).isHere
        }
        guard kernel.majority.isHere, let since = awaitedSince else { return false }
        return reaction.now.milliseconds(since: since)
            < max(kernel.settings.profile.probeTimeoutMs, kernel.settings.ackTimeoutMs / 2)
    }

    private func grantedMajority(at now: Instant, _ kernel: borrowing Kernel) -> Majority {
        kernel.majority { member in
            guard member.replica != kernel.replica else { return true }
            guard member.state == .alive, let grant = grants[member.replica] else { return false }
            return hasValidGrant(of: member.replica, at: now, kernel) && kernel.cluster.log.hasRead(grant.reported)
        }
    }

    private func hasValidGrant(of node: ReplicaID, at now: Instant, _ kernel: borrowing Kernel) -> Bool {
        let durationMs = MajorityLease.durationIntervals * kernel.settings.profile.probeIntervalMs
        return grants[node].map { now.milliseconds(since: $0.requestedAt) < durationMs } ?? false
    }

    /// Renews the lease once per probe interval, for as long as it is in use.
    mutating func renew(_ peerWaits: inout PeerWaits, _ kernel: inout Kernel, _ reaction: inout Reaction) {
        guard let lastUse = self.lastUse, reaction.now >= nextRenewal else { return }
        let intervalMs = kernel.settings.profile.probeIntervalMs
        let isIdle = reaction.now.milliseconds(since: lastUse) > MajorityLease.idleIntervals * intervalMs
        guard !isIdle || awaitedSince != nil || peerWaits.awaitsMajority else {
            peerWaits.forgetMajority()
            return self = MajorityLease()
        }
        nextRenewal = reaction.now.advanced(milliseconds: intervalMs)
        grants = grants.filter { kernel.isPresent($0.key) }
        for member in kernel.cluster.membership.members where member.isPresent && member.replica != kernel.replica {
            send(isGrant: false, requestedAt: reaction.now, to: member.replica, &kernel, &reaction)
        }
    }

    /// Requests the lease from a newly linked peer, so that strict decisions resume right after a partition.
    mutating func request(from peer: ReplicaID, _ kernel: inout Kernel, _ reaction: inout Reaction) {
        guard lastUse != nil else { return }
        if awaitedSince != nil { awaitedSince = reaction.now }
        send(isGrant: false, requestedAt: reaction.now, to: peer, &kernel, &reaction)
    }

    mutating func receive(_ bytes: RawSpan, from peer: ReplicaID, _ kernel: inout Kernel, _ reaction: inout Reaction)
        throws(DecodeError)
    {
        var cursor = ByteCursor(bytes)
        let (isGrant, requestedAt) = (try cursor.u8(bytes) != 0, Instant(microseconds: try cursor.u64(bytes)))
        guard isGrant else {
            guard kernel.allows(.vote), kernel.cluster.membership.member(peer)?.state == .alive else { return }
            return send(isGrant: true, requestedAt: requestedAt, to: peer, &kernel, &reaction)
        }
        // Ignore a grant that this run of the node cannot have requested.
        guard lastUse != nil, (kernel.startedAt...reaction.now).contains(requestedAt) else { return }
        guard requestedAt >= grants[peer]?.requestedAt ?? requestedAt else { return }
        let now = reaction.now
        if !kernel.majority(of: { $0.replica == kernel.replica || hasValidGrant(of: $0.replica, at: now, kernel) })
            .isHere
        {
            heldSinceMs = kernel.nowMs(reaction)
        }
        grants[peer] = (requestedAt, kernel.cluster.replication.lastRead(by: peer) ?? VersionVector())
    }

    /// Resumes strict decisions that wait for the lease. Called for every input while it is in use.
    mutating func advance(at now: Instant, _ kernel: inout Kernel) {
        // Peers can correct the clock backwards. Every new proposal would then seem to be older than the lease.
        heldSinceMs = min(heldSinceMs, kernel.cluster.nowMs(now))
        guard awaitedSince != nil, grantedMajority(at: now, kernel).isHere else { return }
        awaitedSince = nil
        kernel.notifications.occurrences.append(.membersChanged)
    }

    private func send(
        isGrant: Bool, requestedAt: Instant, to peer: ReplicaID, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        kernel.send(.lease, to: peer, &reaction) { out in
            out.append(isGrant ? 1 : 0)
            out.append(littleEndian: requestedAt.microseconds)
        }
    }
}
