import CRDT
import Testing

@testable import Gossip

/// A roster with one member per letter, numbered from 1. `V` is a voter and `P` is pending; lower case has no disk.
/// `S` is a pending successor.
private func roster(_ letters: String) -> Roster {
    var members: [Member] = []
    var successors: Set<ReplicaID> = []
    for (i, letter) in letters.enumerated() {
        var member = peer(UInt64(i + 1), durable: letter.isUppercase)
        member.admission = "PpS".contains(letter) ? .pending : .voter
        members.append(member)
        if letter == "S" { successors.insert(member.replica) }
    }
    return Roster(members, successors: successors)
}

private func ids(_ members: [Member]) -> [UInt64] { members.map(\.replica.rawValue).sorted() }

private func reaching(_ side: [UInt64]) -> (Member) -> Bool { { side.contains($0.replica.rawValue) } }

@Suite("The roster's votes")
struct RosterVoteTests {
    @Test(
        "Voters have a disk unless no member has one, and are not pending unless all are",
        arguments: [
            ("VVv", [1, 2]), ("vvv", [1, 2, 3]), ("VPv", [1]), ("vp", [1]), ("PPp", [1, 2]), ("pp", [1, 2]),
        ]
            as [(String, [UInt64])])
    func voters(letters: String, expected: [UInt64]) { #expect(ids(roster(letters).voters) == expected) }

    @Test(
        "A pending member never votes, and raises the majority while it is unreachable",
        arguments: [
            ("VVV", [1, 2], 2, 2), ("VVVV", [1, 2], 2, 3), ("VVVvv", [1, 4, 5], 1, 2), ("VVVPP", [1, 4, 5], 1, 2),
            ("VVVPP", [1, 2], 2, 3), ("VVVp", [1, 2], 2, 2), ("PPP", [1, 2], 2, 2),
        ] as [(String, [UInt64], Int, Int)])
    func votes(letters: String, side: [UInt64], reachable: Int, needed: Int) {
        let votes = roster(letters).votes(where: reaching(side))
        #expect(votes.reachable == reachable && votes.needed == needed)
    }

    @Test(
        "The two sides of a partition never both have a majority, even if only one knows of an admission",
        arguments: [("VVVPP", "VVVPP"), ("VVVPP", "VVVVV"), ("VVVP", "VVVV"), ("VPP", "VVV"), ("vvvpp", "vvvvv")])
    func oneMajority(before: String, after: String) {
        let all = Array(1...UInt64(before.count))
        for mask in 0..<UInt64(1) << before.count {
            let side = all.filter { mask >> ($0 - 1) & 1 == 1 }
            let here = roster(before).votes(where: reaching(side))
            let there = roster(after).votes(where: reaching(all.filter { !side.contains($0) }))
            // A node that reaches a new voter knows of its admission.
            let isStale = roster(before).members.contains { $0.isPending && side.contains($0.replica.rawValue) }
            if isStale, before != after { continue }
            #expect(here.reachable < here.needed || there.reachable < there.needed, "\(side)")
        }
    }

    @Test(
        "A pending node is admitted by a majority of the voters",
        arguments: [
            ("VVVP", [1, 2, 4], true), ("VVVPP", [1, 4, 5], false), ("VVP", [1, 3], false),
            ("VVVPP", [1, 2, 4], false), ("VVVPp", [1, 2, 4], true), ("vvvP", [1, 2, 4], true),
            ("vvvP", [1, 4], false),
        ] as [(String, [UInt64], Bool)])
    func admission(letters: String, side: [UInt64], isAdmitted: Bool) {
        #expect(roster(letters).admits(mayFound: true, where: reaching(side)) == isAdmitted)
    }

    @Test(
        "Copies at pending members count only together with a majority of the votes",
        arguments: [
            ("VVVP", [1, 2, 4], [1, 2, 4]), ("VVVPP", [1, 4, 5], [1]), ("VVVPP", [1, 2, 4], [1, 2]),
            ("PPP", [1, 2], [1, 2]),
        ] as [(String, [UInt64], [UInt64])])
    func copies(letters: String, holders: [UInt64], counted: [UInt64]) {
        #expect(roster(letters).countedCopies(at: holders.map { ReplicaID($0) }).map(\.rawValue) == counted)
    }

    @Test(
        "Beside vacant seats, a majority and an admission need the voters of half of all seats",
        arguments: [
            ("VS", [1, 2], true), ("VVS", [1, 2, 3], true), ("VSS", [1, 2, 3], false), ("VVSS", [1, 2, 3, 4], true),
            ("VVVSS", [1, 2, 4, 5], false), ("VVVSS", [1, 2, 3, 4, 5], true), ("SSS", [1, 2, 3], false),
            ("VSP", [1, 2, 3], true),
        ] as [(String, [UInt64], Bool)])
    func vacancies(letters: String, side: [UInt64], isMajority: Bool) {
        let votes = roster(letters).votes(where: reaching(side))
        let isHere = votes.reachable >= votes.needed
        #expect(isHere == isMajority)
        #expect(roster(letters).admits(mayFound: true, where: reaching(side)) == isMajority)
    }

    @Test("Pending nodes found a cluster only together, and only after looking for an existing one")
    func founding() {
        #expect(roster("PP").admits(mayFound: true, where: reaching([1, 2])))
        #expect(!roster("PP").admits(mayFound: false, where: reaching([1, 2])))
        #expect(!roster("PP").admits(mayFound: true, where: reaching([1])))
    }
}

@Suite("Absent members of the roster")
struct AbsentMemberTests {
    /// A node whose table has expired this member, which it last saw in this state.
    private func node(after member: Member, was state: MemberState = .dead) -> OneNode {
        var limits = Membership.Limits()
        (limits.forgetAfterMs, limits.forgetVolatileAfterMs) = (5_000, 5_000)
        var one = OneNode(limits: limits)
        one.give(.linked(member))
        var gone = member
        gone.state = state
        tell(&one, gone)
        _ = one.pass(milliseconds: 70_000)
        #expect(one.swim.member(member.replica) == nil)
        return one
    }

    private func tell(_ one: inout OneNode, _ member: Member) {
        var table: [UInt8] = []
        Rumor(member: member, accuser: member.replica).encode(into: &table)
        one.give(.table, table)
    }

    @Test(
        "An expired member stays on the roster, unless it was removed or left without a disk",
        arguments: [
            (MemberState.dead, true, true), (.dead, false, true), (.left, true, true), (.left, false, false),
            (.removed, true, false),
        ])
    func expiry(state: MemberState, isDurable: Bool, stays: Bool) {
        #expect(ids(node(after: peer(1, durable: isDurable), was: state).swim.absentMembers) == (stays ? [1] : []))
    }

    @Test("An absent member with a disk is known after a restart")
    func restart() throws {
        let one = node(after: peer(1, durable: true))
        var stored: [UInt8] = []
        one.swim.encodeRemembered(into: &stored)
        var settings = Cluster.Settings(me: peer(100), name: "test", seeds: [], profile: .lan)
        settings.remembered = try Membership.remembered(stored.span.bytes)
        let restarted = Cluster(settings, wallMs: LinkWorld.startMs, now: one.now, rng: SeededRandom(seed: 1))
        #expect(ids(restarted.roster.members) == [1, 100])
    }

    @Test("A new node learns absent members from a peer's table", arguments: [true, false])
    func table(isDurable: Bool) {
        let one = node(after: peer(1, durable: isDurable))
        var table: [UInt8] = []
        #expect(one.swim.encodeTable(now: one.now, into: &table) == nil)
        var other = OneNode(id: 101, limits: one.swim.limits)
        other.give(.table, table)
        #expect(ids(other.swim.absentMembers) == [1] && other.effects.list.contains(.rosterChanged))
    }

    @Test("An outdated table does not bring back a replaced member while its successor is down")
    func replacedMember() {
        var old = peer(1, durable: true)
        var new = old
        new.replica = ReplicaID(2)
        var one = node(after: new)
        one.swim.replaced.settle(old.replica, for: new)
        old.state = .dead
        tell(&one, old)
        #expect(one.swim.isReplaced(old) && !ids(one.swim.members).contains(1))
        #expect(ids(one.swim.absentMembers) == [2])
    }

    @Test("Garbage collection does not wait for a replaced member while its successor is down")
    func replacedMemberIsNotAwaited() {
        let old = peer(1, durable: true)
        var new = old
        new.replica = ReplicaID(2)
        var one = OneNode(id: 101)
        let now = one.now
        one.swim.remember(old, now: now)
        one.swim.remember(new, now: now)
        #expect(one.swim.others.known.contains(old.replica))
        one.swim.replaced.insert(old)
        #expect(one.swim.others.known == [new.replica] && one.swim.others.writing == [new.replica])
    }

    @Test("A member that returns is no longer absent")
    func returning() {
        var member = peer(1, durable: true)
        var one = node(after: member)
        member.incarnation = Incarnation(epoch: 2)
        one.give(.linked(member))
        #expect(one.swim.absentMembers.isEmpty && one.swim.member(member.replica)?.state == .alive)
    }

    @Test(
        "Replacing a member takes its name and its address, or just one of them if it has no disk",
        arguments: [
            (true, true, true, true), (true, true, false, false), (true, false, true, false),
            (false, true, false, true), (false, false, true, true), (false, false, false, false),
        ])
    func replacement(isDurable: Bool, hasName: Bool, hasAddress: Bool, isReplaced: Bool) {
        let old = peer(1, durable: isDurable)
        var new = peer(2, durable: isDurable)
        if hasName { new.name = old.name }
        if hasAddress { new.gossip = old.gossip }
        var one = node(after: old)
        one.give(.linked(new))
        _ = one.pass(milliseconds: 2_000)
        #expect(one.swim.absentMembers.contains { $0.replica == old.replica } == !isReplaced)
    }
}
