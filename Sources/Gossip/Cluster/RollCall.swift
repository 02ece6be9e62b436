import CRDT

/// Admits a new node to a large cluster without a link to every voter.
///
/// The node sends the hash of its roster to a member in one datagram. The member confirms only if it has stored the
/// same roster. That is as strong as receiving its member table over a link: the member has recorded the node, and the
/// node knows every member that the member knows.
///
/// Rosters differ while a join is being gossiped, so the node calls only a few members until some confirm. If none does
/// for a dial interval, because nodes keep joining or UDP is blocked, it opens a few temporary links and reads their
/// tables.
struct RollCall: Sendable {
    /// In each round, the joining node sends its request to this many members, plus two for each confirmation in the
    /// previous round, up to `maximumCalls`.
    static let minimumCalls = 4
    static let maximumCalls = 64
    /// With encrypted datagrams, the request to a member is repeated in this many consecutive rounds. The first
    /// attempts are discarded while each side authenticates the other with a challenge.
    static let sealedRounds = 3
    /// The number of temporary links that are opened at a time if no member confirms by datagram.
    static let links = 4

    /// The members that have confirmed that they have recorded this node.
    var confirmed: Set<ReplicaID> = []
    /// The members that were chosen in each of the recent rounds.
    var drawn: [[ReplicaID]] = []
    /// The hash of the member list that was sent in the last round. `confirmations` counts the responses to that round.
    var hash: UInt64?
    var confirmations = 0
    /// When the next round is due; nil if no member is left to call.
    var nextRound: Instant?
    /// When temporary links are opened, unless a member confirms first.
    var nextLinks: Instant?
}

extension Cluster {
    /// An order-independent hash of the ids of all cluster members (`Roster`).
    package mutating func rosterHash() -> UInt64 {
        if let hashedRoster, hashedRoster.changes == memberChanges { return hashedRoster.hash }
        let hash = roster.members.reduce(0) { $0 &+ XXH64.avalanche($1.replica.rawValue) }
        hashedRoster = (memberChanges, hash)
        return hash
    }

    /// Whether a member has shown that it has recorded this joining node, by sending its member table or a
    /// confirmation.
    func hasRecordedMe(_ member: Member) -> Bool {
        tableSenders.contains(member.replica) || rollCall.confirmed.contains(member.replica)
    }

    /// If this node is waiting for admission to a large cluster and a round is due, asks some members to confirm that
    /// they have recorded it (`RollCall`).
    mutating func callRoll(now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        guard membership.me.isPending, !mesh.isFull, !mesh.isLeaving else { return rollCall.nextRound = nil }
        guard now >= rollCall.nextRound ?? now else { return }
        let (profile, members, confirmations) = (membership.profile, roster.members, rollCall.confirmations)
        rollCall.confirmations = 0
        // Count confirmations as a membership change, because that makes the caller check for admission.
        if confirmations > 0 { memberChanges += 1 }
        let needsDisk = members.contains { $0.isDurable && !$0.isPending }
        var missing = members.filter {
            $0.replica != membership.me.replica && $0.state == .alive && ($0.isDurable || !needsDisk)
                && !hasRecordedMe($0)
        }
        guard !missing.isEmpty else {
            (rollCall.nextRound, rollCall.nextLinks) = (nil, nil)
            return borrowLinks(to: [], now: now, into: &effects, &out)
        }
        missing.shuffle(using: &membership.rng)
        rollCall.nextRound = now.advanced(milliseconds: profile.gossipIntervalMs)
        let isStuck = confirmations == 0 && rollCall.nextLinks.map { now >= $0 } ?? false
        if isStuck { borrowLinks(to: Array(missing.suffix(RollCall.links)), now: now, into: &effects, &out) }
        if isStuck || confirmations > 0 || rollCall.nextLinks == nil {
            rollCall.nextLinks = now.advanced(milliseconds: profile.dialIntervalMs)
        }
        let hash = rosterHash()
        rollCall.hash = hash
        rollCall.drawn = rollCall.drawn.suffix(hasKeys ? RollCall.sealedRounds - 1 : 0)
        let (repeated, count) = (Set(rollCall.drawn.joined()), RollCall.minimumCalls + 2 * confirmations)
        let others = missing.map(\.replica).filter { !repeated.contains($0) }
        rollCall.drawn.append(Array(others.prefix(min(count, RollCall.maximumCalls))))
        for peer in rollCall.drawn.joined() where !rollCall.confirmed.contains(peer) {
            let call = Membership.Input.roll(peer, roster: hash, isResponse: false)
            forwardToMembership(call, RawSpan(), now: now, into: &effects, &out)
        }
    }

    /// Handles a joining node's request to confirm its member list, or the response to such a request from this node.
    mutating func receiveRoll(
        from peer: ReplicaID, roster hash: UInt64, isResponse: Bool, now: Instant, into effects: inout [Effect],
        _ out: inout [UInt8]
    ) {
        if isResponse {
            if hash == rollCall.hash, rollCall.confirmed.insert(peer).inserted { rollCall.confirmations += 1 }
        } else if hash == syncedRoster ?? rosterHash() {
            // A replacement must reach the disk first. The node calls again.
            if let caller = membership.member(peer), notePredecessors(of: caller) { return }
            forwardToMembership(.roll(peer, roster: hash, isResponse: true), RawSpan(), now: now, into: &effects, &out)
        }
    }

    /// Discards the admission state and its temporary links once this node has become a voter.
    mutating func endRollCall(now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        (tableSenders, cofounders, rollCall) = ([], [], RollCall())
        borrowLinks(to: [], now: now, into: &effects, &out)
    }
}
