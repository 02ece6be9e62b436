import CRDT

/// This node's view of the other members, ordered by id.
///
/// Counts are maintained incrementally, and members are indexed by id, address and name, so that handling a datagram
/// needs no scan of the table.
struct MemberTable: RandomAccessCollection, Sendable {
    /// One member, with the local bookkeeping about it.
    struct Record: Sendable {
        var member: Member
        var finding = Membership.Finding.gossip
        /// The member that reported the current state.
        var accuser: ReplicaID
        /// When a dead or left member is removed.
        var forgetAt: Instant
        /// Whether the last probe succeeded only over the TCP link.
        var isUDPBlocked = false
        /// The secret token that datagrams to this member must carry (`Membership.cookie`), learned from a handshake or
        /// a rumor; 0 if it is unknown for the member's current process.
        var cookie: UInt64 = 0
        /// Whether the member has shown that it is reachable at its address, with a handshake or by acknowledging a
        /// ping. Source addresses can be forged, so responses to unverified members are limited in size
        /// (`Limits.amplificationFactor`).
        var isVerified = false
    }

    /// Counts of the other members by state, and a hash of those present.
    struct Census: Equatable, Sendable {
        var alive = 0
        var present = 0
        /// The sum of `memberHash` over all present members. It does not depend on their order.
        var lives: UInt64 = 0
        /// The number of members whose range of versions differs from this node's.
        var foreign = 0
    }

    /// The part of a record that depends on the observing node. The rest is in the shared `MemberDirectory`.
    struct ObservedState: Sendable {
        let incarnation: Incarnation
        let state: MemberState
        let finding: Membership.Finding
        let isUDPBlocked: Bool
        let isVerified: Bool
        let admission: Admission
        let isImpaired: Bool
        let since: Instant
        let accuser: ReplicaID
        let forgetAt: Instant

        init(_ record: Record) {
            (incarnation, state, since) = (record.member.incarnation, record.member.state, record.member.since)
            (finding, isUDPBlocked, isVerified) = (record.finding, record.isUDPBlocked, record.isVerified)
            (accuser, forgetAt) = (record.accuser, record.forgetAt)
            (admission, isImpaired) = (record.member.admission, record.member.isImpaired)
        }

        var isPresent: Bool { state <= .suspect }
    }

    /// The attributes of all members, including this node at index `mine`.
    private var directory = MemberDirectory()
    private var mine = 0
    private(set) var observedStates: [ObservedState] = []
    private(set) var census = Census()

    /// A table without other members.
    init(me: Member) { directory.add(me, cookie: 0) }

    var startIndex: Int { 0 }
    var endIndex: Int { observedStates.count }

    subscript(at: Int) -> Record {
        get {
            let (entry, observedState) = (directory.entries[listed(at)], observedStates[at])
            var member = Member(
                replica: replica(at), name: entry.name, gossip: entry.gossip, http: entry.http,
                incarnation: observedState.incarnation, state: observedState.state, isDurable: entry.isDurable,
                nonce: entry.nonce,
                since: observedState.since, protocols: entry.protocols, extra: entry.extra)
            (member.version, member.release) = (entry.version, entry.release)
            (member.admission, member.isImpaired) = (observedState.admission, observedState.isImpaired)
            return Record(
                member: member, finding: observedState.finding, accuser: observedState.accuser,
                forgetAt: observedState.forgetAt,
                isUDPBlocked: observedState.isUDPBlocked, cookie: entry.cookie, isVerified: observedState.isVerified)
        }
        set {
            tally(at, -1)
            let entry = MemberDirectory.Entry(newValue.member, cookie: newValue.cookie)
            if entry != directory.entries[listed(at)] { directory.replace(at: listed(at), with: entry) }
            observedStates[at] = ObservedState(newValue)
            tally(at, 1)
        }
    }

    func replica(_ at: Int) -> ReplicaID { directory.ids[listed(at)] }

    /// The index of a member, or where it would be inserted.
    func position(of replica: ReplicaID) -> Int {
        let at = directory.position(of: replica)
        return at > mine ? at - 1 : at
    }

    func index(of replica: ReplicaID) -> Int? {
        let at = position(of: replica)
        return at < count && self.replica(at) == replica ? at : nil
    }

    /// The members with this address. There can be several if nodes have replaced each other.
    func all(at address: Address) -> [Record] { all(directory.byAddress[address]) }

    func all(named name: String) -> [Record] { all(directory.byName[name]) }

    private func all(_ ids: [ReplicaID]?) -> [Record] {
        guard let ids else { return [] }
        return (ids.count > 1 ? ids.sorted() : ids).compactMap { index(of: $0).map { self[$0] } }
    }

    /// Adds an unknown member.
    mutating func insert(_ record: Record) {
        let at = position(of: record.member.replica)
        if record.member.replica < directory.ids[mine] { mine += 1 }
        directory.add(record.member, cookie: record.cookie)
        observedStates.insert(ObservedState(record), at: at)
        tally(at, 1)
    }

    mutating func remove(at: Int) -> Record {
        let record = self[at]
        tally(at, -1)
        directory.remove(at: listed(at))
        observedStates.remove(at: at)
        if at < mine { mine -= 1 }
        return record
    }

    /// Returns the indices of up to `wanted` distinct random members that satisfy `fits`.
    func draw(_ wanted: Int, _ rng: inout SeededRandom, where fits: (Int) -> Bool) -> [Int] {
        var drawn: [Int] = []
        // In a large table, rejection sampling is faster than a scan, unless few members match.
        if count > Self.guesses * wanted {
            for _ in 0..<Self.guesses * wanted {
                let at = Int(rng.below(UInt64(count)))
                if fits(at), !drawn.contains(at) { drawn.append(at) }
                if drawn.count == wanted { return drawn }
            }
        }
        var left = indices.filter { fits($0) && !drawn.contains($0) }
        while drawn.count < wanted, !left.isEmpty {
            left.swapAt(Int(rng.below(UInt64(left.count))), left.count - 1)
            drawn.append(left.removeLast())
        }
        return drawn
    }

    /// The number of rejection-sampling attempts per wanted member, before falling back to a scan.
    private static let guesses = 16

    /// Converts a table index to a directory index, skipping this node.
    private func listed(_ at: Int) -> Int { at < mine ? at : at + 1 }

    /// Adds a member to the cached counts in `census` (`sign` is 1) or subtracts it (-1).
    private mutating func tally(_ at: Int, _ sign: Int) {
        if directory.entries[listed(at)].protocols != directory.entries[mine].protocols { census.foreign += sign }
        guard observedStates[at].isPresent else { return }
        census.present += sign
        if observedStates[at].state == .alive { census.alive += sign }
        census.lives &+= UInt64(truncatingIfNeeded: sign) &* observedStates[at].incarnation.memberHash(of: replica(at))
    }

    /// Traps if the directory or the cached counts contradict the members' states (`Cluster.checkInvariants`).
    func checkInvariants(me: ReplicaID) {
        directory.checkInvariants()
        precondition(directory.ids.count == count + 1, "\(directory.ids.count) members are listed for \(count) beliefs")
        precondition(directory.ids[mine] == me, "index \(mine) lists \(directory.ids[mine]), not this node, \(me)")
        var recount = self
        recount.census = Census()
        for at in indices { recount.tally(at, 1) }
        precondition(recount.census == census, "\(census) should be \(recount.census)")
    }
}
