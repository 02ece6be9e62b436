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
        /// The probes since the member's last own ack, its return, or its move to another address.
        var unansweredPings = 0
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

    /// Sorted, so that no behaviour depends on the iteration order of a hash table.
    private var records: [Record] = []
    private var byAddress: [Address: [ReplicaID]] = [:]
    private var byName: [String: [ReplicaID]] = [:]
    private let ownProtocols: Versions
    private(set) var census = Census()

    /// A table without other members.
    init(me: Member) { ownProtocols = me.protocols }

    var startIndex: Int { 0 }
    var endIndex: Int { records.count }

    subscript(at: Int) -> Record {
        // With `_read`, a debug build of Swift 6.3 keeps pointing into the array after a caller has changed it.
        get { records[at] }
        set {
            unlist(records[at].member)
            records[at] = newValue
            list(newValue.member)
        }
    }

    /// The index of a member, or where it would be inserted.
    func position(of replica: ReplicaID) -> Int {
        records.indices.partitionPoint { records[$0].member.replica >= replica }
    }

    func index(of replica: ReplicaID) -> Int? {
        let at = position(of: replica)
        return at < count && records[at].member.replica == replica ? at : nil
    }

    /// The members with this address. There can be several if nodes have replaced each other.
    func all(at address: Address) -> [Record] { all(byAddress[address]) }

    func all(named name: String) -> [Record] { all(byName[name]) }

    private func all(_ ids: [ReplicaID]?) -> [Record] {
        guard let ids else { return [] }
        return (ids.count > 1 ? ids.sorted() : ids).compactMap { index(of: $0).map { records[$0] } }
    }

    /// Adds an unknown member.
    mutating func insert(_ record: Record) {
        records.insert(record, at: position(of: record.member.replica))
        list(record.member)
    }

    mutating func remove(at: Int) -> Record {
        let record = records.remove(at: at)
        unlist(record.member)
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

    private mutating func list(_ member: Member) {
        byAddress[member.gossip, default: []].append(member.replica)
        byName[member.name, default: []].append(member.replica)
        tally(member, 1)
    }

    private mutating func unlist(_ member: Member) {
        func others(_ ids: [ReplicaID]?) -> [ReplicaID]? {
            ids == [member.replica] ? nil : ids?.filter { $0 != member.replica }
        }
        byAddress[member.gossip] = others(byAddress[member.gossip])
        byName[member.name] = others(byName[member.name])
        tally(member, -1)
    }

    /// Adds a member to the cached counts in `census` (`sign` is 1) or subtracts it (-1).
    private mutating func tally(_ member: Member, _ sign: Int) {
        if member.protocols != ownProtocols { census.foreign += sign }
        guard member.isPresent else { return }
        census.present += sign
        if member.state == .alive { census.alive += sign }
        census.lives &+= UInt64(truncatingIfNeeded: sign) &* member.incarnation.memberHash(of: member.replica)
    }

    /// Traps if the order, the indexes or the cached counts contradict the records (`Cluster.checkInvariants`).
    func checkInvariants(me: ReplicaID) {
        precondition(index(of: me) == nil, "the table lists this node, \(me)")
        for at in indices.dropFirst() {
            let (previous, next) = (records[at - 1].member.replica, records[at].member.replica)
            precondition(previous < next, "member \(next) follows \(previous)")
        }
        let addressed = byAddress.values.reduce(0) { $0 + $1.count }
        let named = byName.values.reduce(0) { $0 + $1.count }
        precondition(
            addressed == count && named == count, "\(count) members, \(addressed) by address, \(named) by name")
        var recount = self
        recount.census = Census()
        for record in records { recount.tally(record.member, 1) }
        precondition(recount.census == census, "\(census) should be \(recount.census)")
    }
}
