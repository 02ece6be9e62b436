import CRDT
import Soak
import Testing

@testable import Gossip

@Suite("Retransmission of active suspicions")
struct MembershipBridgeTests {
    @Test(
        "Under 5 % loss no member is declared dead across a bridge in a quarter of an hour",
        arguments: UInt64(1)...Soak.share(1, of: 6))
    func lossyBridge(seed: UInt64) {
        var world = MembershipWorld(size: 3, seed: seed)
        world.cutDatagrams = [[0, 2], [2, 0]]
        world.lossRate = 0.05
        world.run(milliseconds: 900_000)
        let deaths = world.changes.filter { $0.now == .dead && $0.was != .dead }
        let suspicions = world.changes.filter { $0.now == .suspect }
        #expect(deaths.isEmpty, "\(deaths.count) deaths of \(suspicions.count) suspicions")
        #expect(suspicions.count > 25, "there is something to refute")
    }

    /// A node that knows `count` members and has an empty rumor queue.
    private func informed(_ count: UInt64) -> OneNode {
        var one = OneNode()
        for i in 1...count { one.learn(peer(i)) }
        one.drainRumors()
        return one
    }

    private func suspect(_ member: Member, counter: UInt32 = 0) -> Member {
        var report = member
        report.state = .suspect
        report.incarnation.counter = counter
        return report
    }

    @Test("A node attaches a suspicion to every message until it is refuted")
    func untilRefuted() {
        var one = informed(4)
        one.learn(suspect(peer(1)), accuser: ReplicaID(2))
        one.drainRumors()
        for requester in [2, 3, 4, 1] as [UInt64] {
            let rumors = one.rumorsOnAck(to: peer(requester))
            #expect(rumors.map(\.member.replica) == [ReplicaID(1)], "to \(requester)")
            #expect(rumors.first?.member.state == .suspect)
            #expect(rumors.first?.accuser == ReplicaID(2), "a retransmission names the original accuser")
        }
        var alive = peer(1)
        alive.incarnation.counter = 1
        one.learn(alive)
        one.drainRumors()
        for requester in [2, 3, 1] as [UInt64] { #expect(one.rumorsOnAck(to: peer(requester)).isEmpty) }
    }

    @Test("A suspicion that ended in a death is no longer retransmitted")
    func untilDeath() {
        var one = informed(4)
        one.learn(suspect(peer(1)), accuser: ReplicaID(2))
        var dead = peer(1)
        dead.state = .dead
        one.learn(dead)
        one.drainRumors()
        #expect(one.rumorsOnAck(to: peer(2)).isEmpty)
    }

    @Test("Receiving the same suspicion repeatedly, from any node, does not confirm it")
    func noConfirmation() {
        var one = informed(9)
        for sender in 2...9 as ClosedRange<UInt64> {
            one.receive(.gossip, from: peer(sender), rumors: [Rumor(member: suspect(peer(1)), accuser: ReplicaID(2))])
        }
        #expect(one.swim.suspicions.first?.confirmations == 0)
    }

    @Test("Many suspicions take turns: a datagram carries at most eight, plus the one about its recipient")
    func turns() {
        var one = informed(40)
        for i in 1...20 as ClosedRange<UInt64> { one.learn(suspect(peer(i)), accuser: ReplicaID(30)) }
        one.drainRumors()
        var seen: Set<ReplicaID> = []
        for requester in 21...23 as ClosedRange<UInt64> {
            let rumors = one.rumorsOnAck(to: peer(requester)).map(\.member.replica)
            #expect(rumors.count == Membership.repeatLimit && Set(rumors).count == rumors.count)
            seen.formUnion(rumors)
        }
        #expect(seen.count == 20, "three datagrams cover all twenty")
        for suspect in 1...20 as ClosedRange<UInt64> {
            let rumors = one.rumorsOnAck(to: peer(suspect)).map(\.member.replica)
            #expect(rumors.first == ReplicaID(suspect), "the receiver's own suspicion comes first")
            #expect(rumors.count == Membership.repeatLimit + 1 && Set(rumors).count == rumors.count)
        }
    }

    @Test("New rumors precede retransmissions, and no rumor appears twice in a datagram")
    func newsFirst() {
        var one = informed(12)
        for i in 1...9 as ClosedRange<UInt64> { one.learn(suspect(peer(i)), accuser: ReplicaID(12)) }
        one.drainRumors()
        one.learn(peer(50))
        one.learn(suspect(peer(3)), accuser: ReplicaID(11))
        let rumors = one.rumorsOnAck(to: peer(10))
        #expect(rumors.map(\.member.replica).prefix(2) == [ReplicaID(3), ReplicaID(50)])
        #expect(rumors.first?.accuser == ReplicaID(11), "a confirmation is a new rumor with its own accuser")
        #expect(Set(rumors.map(\.member.replica)).count == rumors.count)
        #expect(rumors.count == 2 + Membership.repeatLimit)
    }

    @Test("With long names a datagram carries as many suspicions as fit, and each still gets its turn")
    func longNames() {
        var one = OneNode()
        func long(_ i: UInt64) -> Member {
            var member = peer(i)
            member.name = String(repeating: "n", count: Member.nameLimit)
            member.http = String(repeating: "h", count: Member.httpLimit)
            member.extra = Array(repeating: 7, count: Member.extraLimit)
            return member
        }
        for i in 1...8 as ClosedRange<UInt64> { one.learn(long(i)) }
        for i in 1...7 as ClosedRange<UInt64> { one.learn(suspect(long(i)), accuser: ReplicaID(8)) }
        one.drainRumors()
        var seen: Set<ReplicaID> = []
        for _ in 0..<4 {
            let rumors = one.rumorsOnAck(to: peer(8))
            #expect((2...3).contains(rumors.count))
            seen.formUnion(rumors.map(\.member.replica))
        }
        #expect(seen.count == 7)
    }
}

extension OneNode {
    /// Drains the rumor queue without advancing time, so that no suspicion expires.
    mutating func drainRumors() {
        while !swim.rumors.isEmpty { _ = rumorsOnAck(to: peer(999)) }
    }

    /// Sends the node a ping from this member, and returns the rumors on its ack.
    mutating func rumorsOnAck(to requester: Member) -> [Rumor] {
        receive(.ping(sequence: 1, target: swim.me.replica, table: swim.tableHash, .init()), from: requester)
        let acks = sent.filter { if case .ack = $0.datagram.message { $0.to == requester.gossip } else { false } }
        return acks.first?.datagram.rumors ?? []
    }
}
