import CRDT
import Testing

@testable import Gossip

@Suite("Membership: one node and the reports that it receives")
struct MembershipReportTests {
    private let ada = peer(1)
    private let bob = peer(2)

    private func report(_ member: Member, _ state: MemberState, counter: UInt32 = 0, epoch: UInt64 = 1) -> Member {
        var report = member
        report.state = state
        report.incarnation = Incarnation(epoch: epoch, counter: counter)
        return report
    }

    @Test(
        "An accusation is refuted with the next incarnation, directly in the reply",
        arguments: [
            MemberState.suspect, .dead, .left,
        ])
    func refute(state: MemberState) {
        var one = OneNode()
        one.learn(ada)
        let lie = report(one.swim.me, state, counter: 4)
        one.receive(
            .ping(sequence: 9, target: one.swim.me.replica, table: 0, .init()), from: ada,
            rumors: [Rumor(member: lie, accuser: bob.replica)])
        #expect(one.swim.me.state == .alive)
        #expect(one.swim.me.incarnation.counter == 5)
        #expect(one.effects.list.contains(.changed(one.swim.me, was: .alive)))
        #expect(
            one.sent.first?.datagram.message
                == .ack(sequence: 9, of: one.swim.me.replica, table: one.swim.tableHash, .init()))
        #expect(one.sent.first?.datagram.rumors.contains { $0.member.incarnation.counter == 5 } == true)
        #expect(one.swim.localHealth.multiplier == 2, "a refutation worsens local health")
    }

    @Test("Two nodes with one name cause a warning once both have replied, but not on a rumor alone")
    func namesakes() {
        func warnings(_ one: OneNode) -> Int {
            one.effects.list.count {
                if case .log(.warning, let text) = $0 { text.contains("--name") } else { false }
            }
        }
        var one = OneNode()
        var other = bob
        other.name = ada.name
        one.give(.linked(ada))
        one.learn(other)
        #expect(warnings(one) == 0)
        one.give(.linked(other))
        #expect(warnings(one) == 1)
        one.give(.linked(other))
        #expect(warnings(one) == 0)
    }

    @Test("A node refutes only accusations against its own id and epoch")
    func notMine() {
        var one = OneNode(epoch: 3)
        one.learn(ada)
        one.learn(report(one.swim.me, .dead, counter: 7, epoch: 2))
        #expect(one.swim.me.incarnation == Incarnation(epoch: 3), "a rumor about an earlier start needs no refutation")
        one.learn(report(one.swim.me, .suspect, counter: 7, epoch: 4))
        #expect(one.swim.me.incarnation == Incarnation(epoch: 3), "a copy that still runs is visited")
        #expect(one.effects.list.contains(.cloned(epoch: 4, nonce: one.swim.me.nonce, at: one.swim.me.gossip)))
        one.learn(report(one.swim.me, .dead, counter: .max, epoch: 3))
        #expect(one.swim.me.incarnation == Incarnation(epoch: 4), "above the last incarnation is the next epoch")
        one.learn(report(one.swim.me, .dead, counter: 7, epoch: 5))
        #expect(one.swim.me.incarnation == Incarnation(epoch: 6), "the node moves past a dead clone's epoch")
        one.learn(report(one.swim.me, .dead, epoch: 6 + 1_001))
        #expect(one.swim.me.incarnation == Incarnation(epoch: 6), "an implausible epoch is ignored")
    }

    @Test("A second process with the same id is reported once, and an echo of an earlier start is not")
    func clone() {
        var one = OneNode(epoch: 2)
        var other = one.swim.me
        other.nonce = 77
        other.gossip = bob.gossip
        let report = Membership.Effect.cloned(epoch: 2, nonce: 77, at: bob.gossip)
        one.receive(.gossip, from: other)
        #expect(one.effects.list.contains(report))
        one.receive(.gossip, from: other)
        one.learn(other)
        #expect(!one.effects.list.contains(report))
        other.incarnation.epoch = 1
        other.nonce = 78
        // From another address, this would be reported as a clone.
        other.gossip = one.swim.me.gossip
        one.receive(.gossip, from: other)
        #expect(one.effects.list.allSatisfy { if case .cloned = $0 { false } else { true } })
        #expect(one.swim.counters.stale == 1)
    }

    @Test("A member that is believed dead is notified when it sends a message, but not in every reply")
    func staleReport() {
        var one = OneNode()
        one.learn(ada)
        one.learn(report(ada, .dead))
        #expect(one.swim.member(ada.replica)?.state == .dead)
        one.receive(.gossip, from: ada, rumors: [Rumor(member: ada, accuser: ada.replica)])
        let accusation = one.sent.first { $0.to == ada.gossip }?.datagram.rumors.first?.member
        #expect(accusation?.replica == ada.replica && accusation?.state == .dead)
        one.receive(.gossip, from: ada)
        #expect(one.sent.isEmpty, "once per gossip interval is enough")
        one.receive(.gossip, from: ada, rumors: [Rumor(member: report(ada, .alive, counter: 1), accuser: ada.replica)])
        #expect(one.swim.member(ada.replica)?.state == .alive)
    }

    @Test("A node that sends a refuted accusation receives the refutation")
    func outdatedAccusation() {
        var one = OneNode()
        one.learn(ada)
        one.learn(report(bob, .alive, counter: 3))
        one.receive(
            .gossip, from: ada, rumors: [Rumor(member: report(bob, .suspect, counter: 2), accuser: ada.replica)])
        #expect(
            one.sent.contains {
                $0.to == ada.gossip && $0.datagram.rumors.contains { $0.member.incarnation.counter == 3 }
            })
    }

    @Test("A ping to a suspect carries the suspicion")
    func buddy() {
        var one = OneNode()
        one.learn(ada)
        one.learn(report(ada, .suspect))
        var pings: [Datagram] = []
        for _ in 0..<12 {
            one.now = one.now.advanced(milliseconds: 100)
            one.give(.tick)
            pings += one.sent.map(\.datagram).filter { if case .ping = $0.message { true } else { false } }
        }
        #expect(!pings.isEmpty)
        for ping in pings {
            #expect(ping.rumors.contains { $0.member.replica == ada.replica && $0.member.state == .suspect })
        }
    }

    @Test("A silent peer is probed through its link and other members at the timeout, and suspected an interval later")
    func silence() {
        var one = OneNode()
        one.learn(ada)
        one.learn(bob)
        while one.swim.probe == nil { _ = one.pass(milliseconds: 10) }
        let target = one.swim.probe!.target
        let helper = target == ada.replica ? bob : ada
        one.now = one.swim.probe!.indirectProbesAt!
        one.give(.tick)
        #expect(one.effects.list.contains(.pingOverLink(target)))
        #expect(
            one.sent.contains { sent in
                if case .pingRequest(_, target, _) = sent.datagram.message { sent.to == helper.gossip } else { false }
            })
        #expect(one.swim.member(target)?.state == .alive)
        var heard = one
        heard.give(.frame(from: target, nonce: one.swim.member(target)!.nonce))
        #expect(heard.swim.probe == nil, "a frame over the link ends the probe")
        var nacked = one
        nacked.receive(.nack(sequence: one.swim.probe!.sequence), from: helper)
        for (suffix, expected) in [(nacked, 1), (one, 2)] as [(OneNode, UInt64)] {
            var one = suffix
            one.now = one.swim.probe!.endsAt
            one.give(.tick)
            #expect(one.swim.member(target)?.state == .suspect)
            #expect(one.swim.localHealth.multiplier == expected, "a nack keeps local health from worsening")
        }
    }

    @Test("The original's link does not keep a clone alive that has stopped")
    func stoppedClone() {
        var one = OneNode()
        var clone = report(ada, .alive, epoch: 2)
        (clone.nonce, clone.gossip) = (77, bob.gossip)
        one.learn(clone)
        while one.swim.probe == nil { _ = one.pass(milliseconds: 10) }
        one.give(.linked(ada))
        #expect(one.swim.probe != nil)
        one.give(.frame(from: ada.replica, nonce: ada.nonce))
        #expect(one.swim.probe != nil)
        one.give(.frame(from: ada.replica, nonce: clone.nonce))
        #expect(one.swim.probe == nil)
    }

    @Test("An indirect probe of a member at another address gets a nack")
    func relayToClone() {
        var one = OneNode()
        one.learn(ada)
        one.learn(bob)
        one.receive(.pingRequest(sequence: 5, target: bob.replica, at: peer(3).gossip), from: ada)
        #expect(one.sent.contains { $0.to == ada.gossip && $0.datagram.message == .nack(sequence: 5) })
        #expect(one.swim.relays.isEmpty)
    }

    @Test("After a stall, a node extends its probes and suspicions by the duration of the stall")
    func stalled() {
        var one = OneNode()
        one.learn(ada)
        one.learn(bob)
        one.learn(report(bob, .suspect))
        while one.swim.probe?.target != ada.replica || one.swim.probe?.indirectProbesAt != nil {
            one.now = one.swim.requestedWake ?? one.now
            one.give(.tick)
        }
        let health = one.swim.localHealth.multiplier
        let verdictIn = one.swim.suspicions[0].deadline(one.swim.suspicionTimes).milliseconds(since: one.now)
        #expect(verdictIn > 0 && one.swim.suspicions.count == 1)
        one.now = one.now.advanced(milliseconds: 20_000)
        one.give(.tick)
        #expect(one.swim.counters.stalls == 1)
        #expect(one.swim.localHealth.multiplier == health + 1)
        #expect(one.swim.probe?.target == ada.replica, "the ack may still be in the socket's buffer")
        #expect(one.swim.member(ada.replica)?.state == .alive)
        #expect(one.swim.member(bob.replica)?.state == .suspect, "and so may a refutation")
        _ = one.pass(milliseconds: 30_000)
        #expect(one.swim.member(bob.replica)?.state == .dead, "the suspicion still expires eventually")
    }

    @Test("A repeated stall causes another warning only if it is much longer")
    func stallWarnings() {
        var one = OneNode()
        one.learn(ada)
        one.give(.tick)
        var severities: [Severity] = []
        for lateMs in [2_000, 3_000, 20_000] as [UInt64] {
            one.now = (one.swim.requestedWake ?? one.now).advanced(milliseconds: lateMs)
            one.give(.tick)
            for case .log(let severity, let text) in one.effects.list where text.hasPrefix("the event loop") {
                severities.append(severity)
            }
        }
        #expect(severities == [.warning, .debug, .warning])
    }

    @Test("On an indirect probe, a node pings the target and relays the ack or a nack")
    func relay() {
        var one = OneNode()
        one.learn(ada)
        one.learn(bob)
        one.receive(.pingRequest(sequence: 5, target: bob.replica, at: bob.gossip), from: ada)
        guard let ping = one.sent.first(where: { $0.to == bob.gossip }),
            case .ping(let sequence, _, _, _) = ping.datagram.message
        else {
            Issue.record("no ping was sent")
            return
        }
        var silent = one
        let word = Membership.Summary(digest: 8, clockMs: 9)
        one.receive(.ack(sequence: sequence, of: bob.replica, table: 3, word), from: bob)
        #expect(
            one.sent.first { $0.to == ada.gossip }?.datagram.message
                == .ack(sequence: 5, of: bob.replica, table: 3, word))
        #expect(one.effects.list.contains(.summary(of: bob.replica, word, ageMs: nil)))

        for stepMs in [100, 100, 100, 99] as [UInt64] {
            silent.now = silent.now.advanced(milliseconds: stepMs)
            silent.give(.tick)
            #expect(!silent.sent.contains { $0.datagram.message == .nack(sequence: 5) })
        }
        silent.now = silent.now.advanced(milliseconds: 1)
        silent.give(.tick)
        #expect(silent.sent.contains { $0.to == ada.gossip && $0.datagram.message == .nack(sequence: 5) })
        #expect(silent.swim.relays.isEmpty)
    }

    @Test("A ping for the previous node at an address is answered with the identity of the current one")
    func previousOccupant() {
        var one = OneNode()
        one.receive(.ping(sequence: 1, target: ReplicaID(55), table: 0, .init()), from: ada)
        let answer = one.sent.first { $0.to == ada.gossip }?.datagram
        #expect(answer?.message == .welcome(you: ada.gossip, .init()))
        #expect(answer?.rumors.first?.member.replica == one.swim.me.replica)
    }

    @Test("A handshake with a peer that is believed dead lets it refute that")
    func met() {
        var one = OneNode()
        one.give(.linked(ada))
        #expect(one.swim.member(ada.replica)?.state == .alive)
        one.learn(report(ada, .dead))
        one.give(.linked(ada))
        #expect(one.swim.member(ada.replica)?.state == .dead, "only a higher incarnation brings it back")
        #expect(one.sent.contains { $0.to == ada.gossip && $0.datagram.rumors.contains { $0.member.state == .dead } })
        one.give(.linked(report(ada, .alive, epoch: 2)))
        #expect(one.swim.member(ada.replica)?.state == .alive)
        var clone = one.swim.me
        clone.nonce = 5
        one.give(.linked(clone))
        #expect(one.effects.list.contains(.cloned(epoch: 1, nonce: 5, at: clone.gossip)))
    }

    @Test("A whole table is sent in pieces, kills no member, and includes dead durable members with their age")
    func table() {
        var old = OneNode()
        for i in 1...40 as ClosedRange<UInt64> { old.learn(peer(i, durable: i % 2 == 0)) }
        old.learn(report(peer(3), .dead))
        old.learn(report(peer(4, durable: true), .dead))
        old.learn(report(peer(5), .left))
        _ = old.pass(milliseconds: 1_000)
        old.now = old.now.advanced(milliseconds: 1_000)

        var new = OneNode(id: 101)
        new.now = old.now
        new.learn(peer(6))
        new.learn(peer(4, durable: true))
        var after: ReplicaID?
        var pieces = 0
        repeat {
            var bytes: [UInt8] = []
            after = old.swim.encodeTable(after: after, maxBytes: 700, now: old.now, into: &bytes)
            #expect(bytes.count <= 700)
            new.give(.table, bytes)
            pieces += 1
        } while after != nil
        #expect(pieces > 3)
        #expect(new.swim.member(peer(3).replica) == nil && new.swim.member(peer(5).replica) == nil)
        #expect(new.swim.member(peer(4).replica)?.state == .alive, "a stale table kills no member")
        for i in 6...40 as ClosedRange<UInt64> { #expect(new.swim.member(ReplicaID(i)) != nil) }
        #expect(new.swim.member(ReplicaID(100)) != nil, "the sender is in its own table")

        var later = OneNode(id: 102)
        later.now = old.now
        var bytes: [UInt8] = []
        #expect(old.swim.encodeTable(now: old.now, into: &bytes) == nil)
        later.give(.table, bytes)
        let there = old.swim.records[old.swim.index(of: ReplicaID(4))!]
        let here = later.swim.records[later.swim.index(of: ReplicaID(4))!]
        #expect(here.member.state == .dead)
        #expect(here.forgetAt == there.forgetAt, "all forget a dead member at about the same time")

        bytes.removeLast(10)
        later.give(.table, bytes)
        #expect(later.swim.counters.malformed == 1)
    }

    @Test("The table has a size limit, and live members displace departed ones")
    func caps() {
        var limits = Membership.Limits()
        limits.members = 50
        limits.gone = 10
        var one = OneNode(limits: limits)
        for i in 1...40 as ClosedRange<UInt64> { one.learn(peer(i)) }
        for i in 1...20 as ClosedRange<UInt64> { one.learn(report(peer(i), .dead)) }
        #expect(one.swim.members.count(where: { $0.state == .dead }) == 10)
        for i in 201...300 as ClosedRange<UInt64> { one.learn(peer(i)) }
        #expect(one.swim.members.count == 50)
        #expect(one.swim.members.allSatisfy { $0.state == .alive }, "live members displace departed ones")
        #expect(one.swim.counters.refused > 0)
        #expect(one.swim.members.map(\.replica) == one.swim.members.map(\.replica).sorted())
    }

    @Test("A node announces itself to a seed indefinitely, quickly at first, until a live member has its address")
    func announce() {
        let seed = ada.gossip
        var one = OneNode(seeds: [seed, peer(100).gossip])
        let start = one.now
        var at: [UInt64] = []
        while one.now.milliseconds(since: start) < 60_000 {
            one.give(.tick)
            for (to, datagram) in one.sent {
                #expect(to == seed, "it does not announce itself to itself")
                #expect(datagram.message == .announce(you: seed, wantsTable: true, .init()))
                #expect(datagram.rumors.map(\.member.replica) == [one.swim.me.replica])
                at.append(one.now.milliseconds(since: start))
            }
            one.now = one.swim.requestedWake!
        }
        #expect(at[0] == 0)
        #expect((375...625).contains(at[1]) && (1_125...1_875).contains(at[2]))
        #expect((25...42).contains(at.count), "about every two seconds: \(at)")
        one.receive(
            .welcome(you: one.swim.me.gossip, .init()), from: ada, rumors: [Rumor(member: ada, accuser: ada.replica)])
        one.now = one.now.advanced(milliseconds: 5_000)
        one.give(.tick)
        #expect(!one.sent.contains { if case .announce = $0.datagram.message { true } else { false } })
    }

    @Test(
        "An address without host or port is completed from the address that peers observe",
        arguments: [
            (Address(ipv4: 0, port: 7_000), Address(ipv4: 0x0a00_0009, port: 7_000)),
            (Address(ipv4: 0, port: 0), Address(ipv4: 0x0a00_0009, port: 4_444)),
            (Address(ipv4: 0x0a00_0001, port: 0), Address(ipv4: 0x0a00_0001, port: 4_444)),
        ])
    func address(mine: Address, expected: Address) {
        var one = OneNode()
        (one.swim.me.gossip, one.swim.addressSource) = (mine, .unknown)
        one.give(.tick)
        one.receive(
            .welcome(you: Address(ipv4: 0x0a00_0009, port: 4_444), .init()), from: ada,
            rumors: [Rumor(member: ada, accuser: ada.replica)])
        #expect(one.swim.me.gossip == mine, "an unverified sender is not believed")
        one.acknowledgeAddressCheck(of: ada)
        #expect(one.swim.me.gossip == expected)
        #expect(one.effects.list.contains(.changed(one.swim.me, was: .alive)))
        #expect(
            one.sent.contains { $0.to == ada.gossip && $0.datagram.rumors.contains { $0.member.gossip == expected } })
        one.receive(.welcome(you: bob.gossip, .init()), from: ada)
        #expect(one.swim.me.gossip == expected, "the first one stays")
    }

    @Test("A long name is truncated at a character boundary")
    func names() {
        let long = Member(
            replica: ReplicaID(1), name: String(repeating: "é", count: 40), gossip: ada.gossip,
            http: String(repeating: "x", count: 500), incarnation: .init(epoch: 1))
        #expect(long.name.utf8.count == 64 && long.http.utf8.count == 128)
    }
}
