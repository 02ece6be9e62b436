import CRDT
import Testing

@testable import Gossip

@Suite("Membership: identity, lifetime and local health")
struct MembershipLifeTests {
    @Test(
        "The health multiplier stretches the probe interval and timeout, and each acknowledged probe lowers it",
        arguments: [(0, 1), (1, 2), (3, 4), (7, 8), (50, 8)] as [(Int, UInt64)])
    func health(signs: Int, multiplier: UInt64) {
        var one = OneNode()
        one.learn(peer(1))
        one.swim.localHealth.worsen(by: signs)
        #expect(one.swim.localHealth.multiplier == multiplier)
        let probe = one.untilProbe()
        #expect(probe.indirectProbesAt?.milliseconds(since: probe.sentAt) == 500 * multiplier)
        #expect(probe.endsAt.milliseconds(since: probe.sentAt) == 1_000 * multiplier)
        #expect(one.swim.nextProbe.milliseconds(since: probe.sentAt) == 1_000 * multiplier)
        one.receive(.ack(sequence: probe.sequence, of: ReplicaID(1), table: one.swim.tableHash, .init()), from: peer(1))
        #expect(one.swim.probe == nil)
        #expect(one.swim.localHealth.multiplier == max(1, multiplier - 1))
    }

    @Test(
        "A helper that stays silent worsens this node's health, and one that sends a nack does not",
        arguments: 0...3)
    func helpers(nacks: Int) {
        var one = OneNode()
        for i in 1...4 as ClosedRange<UInt64> { one.learn(peer(i)) }
        let target = one.untilProbe().target
        one.now = one.swim.probe!.indirectProbesAt!
        one.give(.tick)
        let asked = one.sent.filter { if case .pingRequest = $0.datagram.message { true } else { false } }.map(\.to)
        #expect(asked.count == 3 && !asked.contains(one.swim.member(target)!.gossip), "three others are asked")
        let sequence = one.swim.probe!.sequence
        for address in asked.prefix(nacks) {
            let helper = (1...4).map { peer(UInt64($0)) }.first { $0.gossip == address }!
            one.receive(.nack(sequence: sequence), from: helper)
            one.receive(.nack(sequence: sequence), from: helper)
        }
        one.now = one.swim.probe!.endsAt
        one.give(.tick)
        #expect(one.swim.member(target)?.state == .suspect)
        #expect(one.swim.localHealth.multiplier == 1 + UInt64(3 - nacks))
    }

    @Test("If datagrams are lost, pings over the link keep two peers together until the link closes")
    func linkFallback() {
        var world = LinkWorld(2)
        world.linkAll()
        world.run(milliseconds: 120_000)
        for i in 0..<2 {
            #expect(world.isLinked(i, 1 - i))
            let counters = world.clusters[i].membership.counters
            #expect(counters.datagramsReceived == 0 && counters.probes > 50 && counters.probesFailed == 0)
            #expect(world.clusters[i].membership.aliveCount == 2)
            #expect(world.lines[i].count { $0.text.contains("responds over TCP but not over UDP") } == 1)
        }
        world.disconnect(0, 1)
        world.run(milliseconds: 20_000)
        for i in 0..<2 { #expect(world.clusters[i].membership.members.count { $0.state == .dead } == 1) }
    }

    @Test(
        "A durable node that returns at another address is the same member, and the old address is released",
        arguments: [500, 60_000] as [UInt64])
    func newAddress(downMs: UInt64) throws {
        var world = MembershipWorld(size: 3)
        let id = world.add(seeds: [world.nodes[0].address], durable: true)
        world.run(milliseconds: 3_000)
        world.nodes[3].isUp = false
        world.run(milliseconds: downMs)
        let elsewhere = MembershipWorld.address(77)
        world.add(seeds: [world.nodes[1].address], at: elsewhere, durable: true, replica: id, epoch: 2)
        _ = try #require(world.run(until: 30_000) { $0.isUnanimous })
        world.run(milliseconds: 5_000)
        for i in [0, 1, 2] {
            let member = world.nodes[i].membership.member(id)
            #expect(member?.gossip == elsewhere && member?.incarnation.epoch == 2)
            #expect(world.nodes[i].membership.members.count == 4)
        }
        let before = world.nodes.map { $0.membership.counters.probesFailed }
        world.nodes[3].spoken = [:]
        for i in 0..<3 { world.nodes[i].spoken[3] = nil }
        world.run(milliseconds: 60_000)
        #expect(world.nodes.map { $0.membership.counters.probesFailed } == before)
        for i in 0..<3 { #expect(world.nodes[i].spoken[3] == nil, "nobody writes to the old address") }
    }

    @Test("Another id at a member's address becomes its successor only once it replies there")
    func replaced() {
        var one = OneNode()
        one.learn(peer(1))
        var successor = peer(2)
        successor.gossip = peer(1).gossip
        one.learn(successor)
        #expect(one.swim.member(ReplicaID(1))?.state == .alive, "a rumor about an address replaces no member")
        one.receive(.gossip, from: successor, rumors: [Rumor(member: successor, accuser: successor.replica)])
        #expect(one.swim.member(ReplicaID(1))?.state == .alive, "and neither does a datagram, which may be forged")
        one.acknowledgeAddressCheck(of: successor)
        #expect(one.swim.member(ReplicaID(1))?.state == .removed)
        #expect(one.swim.members.map(\.replica) == [ReplicaID(2), one.swim.me.replica])
        #expect(one.swim.counters.deaths == 0 && one.swim.counters.suspicions == 0, "without a suspicion")
    }

    @Test("Of two processes with one id the later one takes a new id, whichever detects the other first")
    func clones() {
        for first in [0, 1] {
            var world = LinkWorld(0)
            world.add(ReplicaID(7))
            world.run(milliseconds: 5_000)
            world.add(ReplicaID(7), aheadMs: 5_000)
            world.connect(first, 1 - first)
            world.settle()
            #expect(world.renamed == [1])
            #expect(!world.isLinked(0, 1) && !world.isLinked(1, 0))
        }
    }

    @Test(
        "An in-memory member is kept for 5 minutes if dead and for one if it left; a durable one for 72 hours",
        arguments: [
            (MemberState.dead, false, 300_000), (.dead, true, 72 * 3_600_000), (.left, false, 60_000),
            (.left, true, 72 * 3_600_000),
        ] as [(MemberState, Bool, UInt64)])
    func reaping(state: MemberState, durable: Bool, lifetimeMs: UInt64) {
        var one = OneNode()
        one.learn(peer(1, durable: durable))
        var gone = peer(1, durable: durable)
        gone.state = state
        one.learn(gone)
        let goneAt = one.now
        one.now = goneAt.advanced(milliseconds: lifetimeMs - 1)
        one.give(.tick)
        #expect(one.swim.member(ReplicaID(1))?.state == state)
        one.now = one.now.advanced(milliseconds: 3_000)
        one.give(.tick)
        #expect(one.swim.member(ReplicaID(1)) == nil)
        #expect(
            one.effects.list.contains(
                .forgotten(
                    {
                        var m = gone; m.since = goneAt; return m
                    }())))
    }

    @Test("The wait for a durable member is a setting, and the wait for an in-memory one follows the profile")
    func reapingSettings() {
        var limits = Membership.Limits()
        limits.forgetAfterMs = 24 * 3_600_000
        var one = OneNode(limits: limits)
        one.learn(peer(1, durable: true))
        #expect(
            one.swim.lifetimeMs(
                of: {
                    var m = peer(1, durable: true); m.state = .dead; return m
                }()) == 86_400_000)
        let fast = Membership(
            me: peer(9), seeds: [], cluster: "test", profile: .fast, rng: SeededRandom(seed: 1),
            now: Instant(milliseconds: 1))
        #expect(
            fast.lifetimeMs(
                of: {
                    var m = peer(1); m.state = .dead; return m
                }()) == 30_000)
        #expect(
            fast.lifetimeMs(
                of: {
                    var m = peer(1, durable: true); m.state = .dead; return m
                }()) == 72 * 3_600_000,
            "the profile does not scale the wait for a durable member")
    }

    @Test("A node announces itself to a dead member while that is in the table or on the roster")
    func announcesToDead() {
        var one = OneNode()
        one.learn(peer(1, durable: true))
        var dead = peer(1, durable: true)
        dead.state = .dead
        one.learn(dead)
        one.now = one.now.advanced(milliseconds: 72 * 3_600_000 - 10_000)
        one.give(.tick)
        let announcement = one.sent.first { $0.to == peer(1).gossip }
        #expect(announcement?.datagram.rumors.contains { $0.member.state == .dead } == true, "with the accusation")
        one.now = one.now.advanced(milliseconds: 20_000)
        one.give(.tick)
        one.now = one.now.advanced(milliseconds: 20_000)
        one.give(.tick)
        #expect(one.swim.member(ReplicaID(1)) == nil)
        #expect(one.sent.contains { $0.to == peer(1).gossip })
    }
}

extension OneNode {
    /// Advances time until the node starts a probe, and returns that probe.
    fileprivate mutating func untilProbe() -> Probe {
        while true {
            if let probe = swim.probe { return probe }
            _ = pass(milliseconds: 10)
        }
    }
}
