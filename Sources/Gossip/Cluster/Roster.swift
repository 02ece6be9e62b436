import CRDT

/// The nodes that belong to the cluster, however long they are absent. Majorities and shares of credits are based on
/// it.
///
/// No timer removes a member. It leaves the roster when an operator removes it, when it leaves gracefully and has no
/// disk, or when another node replaces it (`Member.replaces`).
///
/// A new node is *pending*: it votes only after a majority of the voters has recorded it. Otherwise, two new nodes that
/// join a partitioned node would form a second majority.
package struct Roster: Sendable {
    /// The members, in no particular order. This node is among them unless it was removed.
    package let members: [Member]
    /// The pending members that replace a member with a disk. The seat of that member is *vacant* until they vote.
    package let successors: Set<ReplicaID>
    /// The number of vacant seats whose successor this node does not know yet.
    private let unclaimedSeats: Int

    package init(_ members: [Member], successors: Set<ReplicaID> = [], unclaimedSeats: Int = 0) {
        self.members = members
        self.successors = successors
        self.unclaimedSeats = unclaimedSeats
    }

    package func contains(_ node: ReplicaID) -> Bool { members.contains { $0.replica == node } }

    /// The members that are eligible to vote, including pending ones: those with a disk, or all if none has one.
    package var electorate: [Member] { Self.electorate(of: members) }

    private static func electorate(of members: [Member]) -> [Member] {
        members.contains(where: \.isDurable) ? members.filter(\.isDurable) : members
    }

    /// The members that vote now. If all members are pending, the cluster is being founded and all eligible ones vote.
    package var voters: [Member] { members.allSatisfy(\.isPending) ? electorate : electorate.filter { !$0.isPending } }

    /// Returns the number of reachable voters, and the number needed for a majority.
    ///
    /// An unreachable pending member may have become a voter on the other side of a partition, so it counts towards the
    /// total.
    package func votes(where isReachable: (Member) -> Bool) -> (reachable: Int, needed: Int) {
        let voters = voters
        let unsure = voters.contains(where: \.isPending) ? 0 : electorate.count { $0.isPending && !isReachable($0) }
        let needed = (voters.count + unsure) / 2 + 1
        if let short = shortfall(where: isReachable) { return (short.reachable, max(short.needed, needed)) }
        return (voters.count(where: isReachable), needed)
    }

    /// Nil unless some seats are vacant, and the reachable voters hold fewer than half of all seats.
    ///
    /// Half of the seats intersect every earlier majority, so their voters know all its decisions. A vacant seat casts
    /// no vote on the other side of a partition, so a tie is safe, and one node of two can be replaced.
    private func shortfall(where isReachable: (Member) -> Bool) -> (reachable: Int, needed: Int)? {
        guard !successors.isEmpty || unclaimedSeats > 0 else { return nil }
        var (reachable, seats) = (0, unclaimedSeats)
        for member in members where member.isDurable {
            let isReached = isReachable(member)
            if !member.isPending, isReached { reachable += 1 }
            if !member.isPending || !isReached || successors.contains(member.replica) { seats += 1 }
        }
        let needed = (seats + 1) / 2
        return reachable < needed ? (reachable, needed) : nil
    }

    /// Whether so many seats are vacant that only an operator can restore a majority, even if all members run.
    package var hasLostMajority: Bool { shortfall(where: { _ in true }) != nil }

    /// Returns the nodes among `holders` whose copies of a write count towards `ack=majority`.
    ///
    /// Copies on pending members must not substitute for unreachable voters, so they count only if the voters among the
    /// holders already form a majority.
    package func countedCopies(at holders: [ReplicaID]) -> [ReplicaID] {
        let all = Set(holders)
        let (reachable, needed) = votes { all.contains($0.replica) }
        guard reachable < needed else { return holders }
        let voting = Set(voters.map(\.replica))
        return holders.filter(voting.contains)
    }

    /// Whether a new node may become a voter, given the members that it can reach.
    ///
    /// Nodes that are all new may found a cluster only if `mayFound`, which means that they have searched long enough
    /// to find an existing one. `cofounders` are the members that the node met before there was any voter.
    package func admits(mayFound: Bool, cofounders: Set<ReplicaID> = [], where isReachable: (Member) -> Bool) -> Bool {
        guard shortfall(where: isReachable) == nil else { return false }
        // Only members with a disk vote if there are any. Leave out members that await admission when applying that
        // rule, so that in-memory voters can admit the first node with a disk.
        let admitted = Self.electorate(of: members.filter { !$0.isPending })
        let isFounding = admitted.allSatisfy { cofounders.contains($0.replica) }
        if isFounding, mayFound, members.count(where: isReachable) > 1 { return true }
        guard !admitted.isEmpty else { return false }
        let needsDisk = admitted[0].isDurable
        let unsure = members.count { $0.isPending && !isReachable($0) && ($0.isDurable || !needsDisk) }
        return admitted.count(where: isReachable) * 2 > admitted.count + unsure
    }
}

extension Member {
    /// Whether this member still belongs to the cluster (`Roster`). Dead members do, and so do members that left but
    /// have a disk.
    var isOnRoster: Bool { state <= .dead || state == .left && isDurable }

    /// Whether this member still belongs to the cluster, but is dead or has left.
    var isAway: Bool { isOnRoster && !isPresent }

    /// Whether this running member replaces another on the roster. A member without a disk is replaced by one with its
    /// address, or with its name unless several nodes share that name. A durable member can return at another address,
    /// so both name and address must match. It is replaced only by another durable member, because a start without its
    /// disk does not show that the disk is lost.
    func replaces(_ other: Member, isNameShared: Bool) -> Bool {
        let (hasName, hasAddress) = (name == other.name, gossip == other.gossip)
        return replica != other.replica
            && (other.isDurable ? isDurable && hasName && hasAddress : hasName && !isNameShared || hasAddress)
    }
}

extension Membership {
    /// Whether a member that is down has been replaced by this node or by another running member (see
    /// `Member.replaces`). A recorded replacement also holds while the successor is down.
    func isReplaced(_ member: Member) -> Bool {
        if replaced.isSettled(member) { return true }
        let (isShared, isRecorded) = (sharedNames.contains(member.name), replaced.contains(member))
        func succeeds(_ other: Member) -> Bool {
            other.replaces(member, isNameShared: isShared) && !(member.isDurable && replaced.contains(other))
        }
        if succeeds(me) { return true }
        return (records.all(at: member.gossip) + records.all(named: member.name)).contains {
            (isRecorded ? $0.member.isOnRoster : $0.member.isPresent) && succeeds($0.member)
        }
    }

    /// Updates `absent` for a member that is not in the member table: keeps it if it is still on the roster, and
    /// removes it otherwise.
    mutating func noteAbsent(_ member: Member, into effects: inout Effects) {
        let known = absent[member.replica]
        guard known.map(member.supersedes) ?? (absent.count < limits.gone) else { return }
        absent[member.replica] = member.isOnRoster && !isReplaced(member) ? member : nil
        if absent[member.replica] != known { effects.list.append(.rosterChanged) }
    }

    /// Whether an address is trusted to belong to the cluster: it is a seed, or belongs to a member that is down and
    /// was either verified or loaded from this node's disk.
    func expects(_ address: Address) -> Bool {
        seeds.contains { $0.address == address } || absent.values.contains { $0.gossip == address }
            || records.all(at: address).contains { !$0.member.isPresent && ($0.isVerified || $0.finding == .memory) }
    }

    /// The members that have been gone for too long to be in the table, ordered by replica.
    package var absentMembers: [Member] { absent.values.sorted { $0.replica < $1.replica } }

    /// The number of cluster members that are dead or have left, including those that have expired from the member
    /// table.
    var awayCount: Int {
        absent.count + (census.present < records.count ? records.count { $0.member.isAway } : 0)
    }

    /// Updates this node's flags, and gossips them under a new incarnation.
    mutating func declare(_ admission: Admission, isImpaired: Bool, into effects: inout Effects) {
        guard phase == .present, me.incarnation.counter < .max else { return }
        (me.admission, me.isImpaired) = (admission, isImpaired)
        me.incarnation.counter += 1
        gossipSelf()
        effects.list.append(.changed(me, was: me.state))
    }
}

extension Cluster {
    /// The roster as this node knows it.
    package var roster: Roster { roster(without: removed) }

    /// The roster if an operator had removed exactly these nodes.
    package func roster(without removed: Set<ReplicaID>) -> Roster {
        var members: [Member] = (membership.members + membership.absentMembers).filter { member in
            guard removed.isEmpty || !removed.contains(member.replica) else { return false }
            return member.isPresent || member.replica == membership.me.replica
                || member.isOnRoster && !membership.isReplaced(member)
        }
        // A replaced member that has returned claims to be a voter until it learns of its replacement.
        for at in members.indices where !replaced.isEmpty && members[at].isPresent && !members[at].isPending {
            if members[at].replica != membership.me.replica, replaced.contains(members[at]) {
                members[at].admission = .pending
            }
        }
        var successors: Set<ReplicaID> = []
        for member in members where member.isPending && !predecessors(of: member, without: removed).isEmpty {
            successors.insert(member.replica)
        }
        return Roster(members, successors: successors, unclaimedSeats: unclaimedSeats(without: removed))
    }

    /// The other members of the roster that are dead or have left.
    package var awayMembers: [Member] {
        membership.awayCount == 0 ? [] : roster.members.filter { !$0.isPresent && $0.replica != membership.me.replica }
    }

    /// Records a newly linked peer's name as shared if this node or another linked peer has it too. A shared name does
    /// not identify a restarted node (see `Member.replaces`).
    mutating func noteName(of peer: Member) {
        let namesakes = membership.records.all(named: peer.name).map(\.member).filter { $0.gossip != peer.gossip }
        let isShared = peer.name == membership.me.name || namesakes.contains { mesh.link(to: $0.replica) != nil }
        guard isShared, membership.sharedNames.count < membership.limits.gone else { return }
        if membership.sharedNames.insert(peer.name).inserted { memberChanges += 1 }
    }

    /// Records that a peer has sent its member table to this node, which counts towards this node's admission as a
    /// voter.
    mutating func noteTable(from peer: ReplicaID) {
        tableSenders.insert(peer)
        let members = roster.members
        if members.allSatisfy(\.isPending) { cofounders.formUnion(members.map(\.replica)) }
    }

    /// The other members, grouped by whether their entries may still arrive and whether they may still write.
    /// Replication uses this to decide which data it can garbage-collect.
    var others: Replication.Others {
        var others = membership.others
        if !removed.isEmpty {
            // A removal without a majority leaves its member in the table.
            let gone = removed.subtracting(others.present)
            others.known.removeAll(where: gone.contains)
            others.writing.removeAll(where: gone.contains)
        }
        // A node that has not been admitted yet may not know all members, because the peers that it has met may be just
        // as new. So it assumes that some members are absent.
        let isLooking = !membership.seeds.isEmpty && !membership.hasJoined
        if membership.me.isPending, isLooking || membership.census.present > 0 {
            others.hasAbsent = true
        } else if !membership.absent.isEmpty || others.known.count < membership.records.count {
            let known = Set(others.known + [membership.me.replica])
            others.hasAbsent = roster.members.contains { !known.contains($0.replica) }
        }
        return others
    }

    /// Whether a majority of the voters has recorded this new node, so that it can become a voter itself. Only members
    /// that have sent their table count, because a member that is listed as alive may have just been partitioned away.
    package func isAdmitted(mayFound: Bool) -> Bool {
        guard !tableSenders.isEmpty else { return false }
        return roster.admits(mayFound: mayFound, cofounders: cofounders) { member in
            member.replica == membership.me.replica || member.state == .alive && tableSenders.contains(member.replica)
        }
    }
}
