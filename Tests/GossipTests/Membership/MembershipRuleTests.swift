import CRDT
import Testing

@testable import Gossip

@Suite("Individual membership rules")
struct MembershipRuleTests {
    @Test(
        "Suspicion lasts 4 s × max(1, log10 n) to 6 times that, and shrinks with each confirmation",
        arguments: [
            (1, 0, 4_000), (2, 0, 4_000),  // no member can confirm, so the minimum applies
            (3, 0, 24_000), (3, 1, 4_000), (3, 9, 4_000),  // k = 1
            (4, 0, 24_000), (4, 1, 11_381), (4, 2, 4_000),  // k = 2
            (5, 0, 24_000), (5, 1, 14_000), (5, 2, 8_150), (5, 3, 4_000),  // k = 3
            (10, 3, 4_000), (100, 0, 48_000), (100, 1, 28_000), (100, 3, 8_000), (1_000, 3, 12_000),
        ] as [(Int, Int, UInt64)])
    func suspicion(members: Int, confirmations: Int, expectedMs: UInt64) {
        #expect(Membership.suspicionMs(members: members, confirmations: confirmations, .lan) == expectedMs)
        let fast = Membership.suspicionMs(members: members, confirmations: confirmations, .fast)
        #expect(fast <= expectedMs / 10 + 1 && fast + 1 >= expectedMs / 10, "a tenth in the fast profile")
    }

    @Test(
        "A rumor is sent 4 × log10(n + 1) times, rounded up",
        arguments: [(1, 2), (2, 2), (3, 3), (9, 4), (10, 5), (99, 8), (100, 9), (999, 12)])
    func retransmits(members: Int, expected: Int) {
        #expect(RumorQueue.limit(members: members, factor: 4) == expected)
    }

    @Test(
        "The logarithm matches known values",
        arguments: [
            (1.0, 0.0), (2.0, 0.301029995663981), (3.0, 0.477121254719662), (10.0, 1.0), (1_024.0, 3.01029995663981),
            (0.5, -0.301029995663981),
        ])
    func logarithm(x: Double, expected: Double) { #expect(abs(log10(x) - expected) < 1e-14) }

    @Test("A seed that introduces itself before its name is resolved counts as found by --join")
    func lateSeed() {
        var world = MembershipWorld()
        world.add(seeds: [])
        let seed = world.add(seeds: [MembershipWorld.address(0)])
        world.run(milliseconds: 2_000)
        #expect(world.nodes[0].membership.finding(seed) == .itself)
        world.give(.seeds([MembershipWorld.address(1)]), [], to: 0)
        #expect(world.nodes[0].membership.finding(seed) == .join)
    }

    @Test("A seed that advertises another of its addresses counts as found by --join once it has answered")
    func seedWithTwoAddresses() {
        var world = MembershipWorld()
        world.add(seeds: [])
        let seed = world.add(seeds: [MembershipWorld.address(0)], advertise: MembershipWorld.address(9))
        world.run(milliseconds: 50)
        #expect(world.nodes[0].membership.finding(seed) == .itself)
        world.give(.seeds([MembershipWorld.address(1)]), [], to: 0)
        world.run(milliseconds: 50)
        #expect(world.nodes[0].membership.finding(seed) == .join)
    }

    @Test("A node on a wildcard address keeps the address that another machine has seen, until its machine loses that")
    func followsAddress() {
        var world = MembershipWorld()
        world.add(seeds: [], advertise: Address(ipv4: 0, port: 7_946))
        func host(_ number: UInt32) -> Address { Address(ipv4: 0x0a00_0000 + number, port: 7_946) }
        func advertised(after input: Membership.Input) -> Address {
            world.give(input, [], to: 0)
            return world.nodes[0].membership.me.gossip
        }
        #expect(advertised(after: .reached(at: host(1), from: host(1))) == host(1))
        #expect(advertised(after: .reached(at: host(2), from: host(2))) == host(1))
        #expect(advertised(after: .reached(at: host(3), from: host(9))) == host(3))
        #expect(advertised(after: .networkChanged(lost: [host(1)])) == host(3))
        #expect(advertised(after: .reached(at: host(4), from: host(9))) == host(3))
        let before = world.nodes[0].membership.me
        #expect(advertised(after: .networkChanged(lost: [host(3)])) == host(3))
        #expect(world.nodes[0].membership.hasLostAddress)
        #expect(advertised(after: .reached(at: host(4), from: host(9))) == host(4))
        #expect(world.nodes[0].membership.me.supersedes(before) && !world.nodes[0].membership.hasLostAddress)
    }

    @Test("Every report overrides exactly the lower ones, for every order of three reports")
    func supersede() {
        let base = peer(7)
        var reports: [Member] = []
        for epoch in 1...2 as ClosedRange<UInt64> {
            for counter in 0...1 as ClosedRange<UInt32> {
                for state in MemberState.allCases {
                    var report = base
                    report.incarnation = Incarnation(epoch: epoch, counter: counter)
                    report.state = state
                    reports.append(report)
                }
            }
        }
        for (i, a) in reports.enumerated() {
            for (j, b) in reports.enumerated() { #expect(a.supersedes(b) == (i > j), "\(a) over \(b)") }
        }
        for a in reports.indices {
            for b in reports.indices where b != a {
                for c in reports.indices where c != a && c != b {
                    var one = OneNode()
                    one.learn(base)
                    for i in [a, b, c] { one.learn(reports[i]) }
                    let highest = reports[max(a, b, c)]
                    let believed = one.swim.member(base.replica)
                    #expect(believed?.incarnation == highest.incarnation && believed?.state == highest.state)
                    #expect(one.swim.suspicions.count == (highest.state == .suspect ? 1 : 0))
                    #expect(one.swim.ring.order.count == (highest.state >= .dead ? 0 : 1))
                }
            }
        }
    }

    @Test("Only distinct accusers confirm, and at most three of them")
    func confirmations() {
        var one = OneNode()
        for i in 1...9 as ClosedRange<UInt64> { one.learn(peer(i)) }
        var suspect = peer(1)
        suspect.state = .suspect
        for (accuser, expected) in [(2, 1), (2, 1), (3, 2), (4, 3), (3, 3), (5, 4), (6, 4)] as [(UInt64, Int)] {
            one.learn(suspect, accuser: ReplicaID(accuser))
            #expect(one.swim.suspicions.first?.confirmations == expected - 1)
        }
    }

    @Test("Local health stays between one and eight")
    func localHealth() {
        var health = LocalHealth()
        health.improve()
        #expect(health.multiplier == 1)
        health.worsen(by: 3)
        #expect(health.multiplier == 4)
        health.worsen(by: 1_000)
        #expect(health.multiplier == 8)
        for _ in 0..<20 { health.improve() }
        #expect(health.multiplier == 1)
    }

    @Test("The ring probes every member once per round, while members join and leave")
    func ring() {
        var rng = SeededRandom(seed: 4)
        var ring = ProbeRing()
        #expect(ring.next(&rng) == nil)
        for i in 1...10 as ClosedRange<UInt64> { ring.insert(ReplicaID(i), &rng) }
        ring.insert(ReplicaID(3), &rng)
        _ = (0..<10).map { _ in ring.next(&rng) }
        for _ in 0..<5 { #expect(Set((0..<10).compactMap { _ in ring.next(&rng) }).count == 10) }
        let first = (0..<4).compactMap { _ in ring.next(&rng) }
        ring.remove(first[0])
        #expect(Set((0..<6).compactMap { _ in ring.next(&rng) }).isDisjoint(with: first), "nobody is skipped")
        #expect(Set((0..<9).compactMap { _ in ring.next(&rng) }).count == 9)
    }

    @Test("The least sent rumor goes first, and the newest among equals")
    func queue() {
        var queue = RumorQueue()
        for i in 1...3 as ClosedRange<UInt64> { queue.add(ReplicaID(i), accuser: ReplicaID(i)) }
        func tell(_ count: Int) -> [UInt64] {
            var told: [UInt64] = []
            queue.send(limit: 2) { item in
                guard told.count < count else { return false }
                told.append(item.replica.rawValue)
                return true
            }
            return told
        }
        #expect(tell(2) == [3, 2])
        #expect(tell(2) == [1, 3])
        queue.add(ReplicaID(2), accuser: ReplicaID(9))
        #expect(
            queue.count == 2, "a new rumor replaces the old one about the same member")
        #expect(tell(9) == [2, 1])
        #expect(tell(9) == [2])
        #expect(queue.isEmpty)
    }
}

/// A member with an id and address derived from `i`.
func peer(_ i: UInt64, durable: Bool = false) -> Member {
    Member(
        replica: ReplicaID(i), name: "peer \(i)",
        gossip: Address(ipv4: 0x0a01_0000 + UInt32(truncatingIfNeeded: i & 0xffff), port: 7946),
        http: "10.1.0.\(i):5000", incarnation: Incarnation(epoch: 1), isDurable: durable, nonce: i)
}

/// A single `Membership`, with the effects of its last input.
struct OneNode {
    var swim: Membership
    var now = Instant(milliseconds: 1_000)
    var effects = Membership.Effects()

    init(id: UInt64 = 100, epoch: UInt64 = 1, seeds: [Address] = [], limits: Membership.Limits = .init()) {
        var me = peer(id)
        me.incarnation.epoch = epoch
        // These tests use unverified senders, so relax the amplification limit.
        var limits = limits
        limits.amplificationFactor = 100
        swim = Membership(
            me: me, seeds: seeds, cluster: "test", profile: .lan, limits: limits, rng: SeededRandom(seed: 5), now: now)
    }

    mutating func give(_ input: Membership.Input, _ bytes: [UInt8] = []) {
        effects.removeAll()
        swim.handle(input, bytes.span.bytes, summary: .init(), now: now, into: &effects)
        swim.checkInvariants()
    }

    /// Advances time by `ms`, with a tick at each requested wake time.
    mutating func pass(milliseconds ms: UInt64) -> [Membership.Effect] {
        var seen: [Membership.Effect] = []
        let end = now.advanced(milliseconds: ms)
        while true {
            give(.tick)
            seen += effects.list
            guard let wake = swim.requestedWake, wake <= end else { break }
            now = max(wake, now)
        }
        now = end
        return seen
    }

    /// Delivers a datagram from `sender` with these rumors.
    mutating func receive(_ message: Message, from sender: Member, rumors: [Rumor] = [], cluster: String = "test") {
        var bytes: [UInt8] = []
        Datagram.open(
            message, from: sender, cluster: XXH64.hash(Array(cluster.utf8).span.bytes), into: &bytes)
        for rumor in rumors { rumor.encode(into: &bytes) }
        Datagram.seal(from: 0, &bytes)
        give(.datagram(from: sender.gossip), bytes)
    }

    /// Acknowledges the node's address check on behalf of the member.
    mutating func acknowledgeAddressCheck(of member: Member) {
        let asked = sent.compactMap { post -> UInt32? in
            guard case .ping(let sequence, member.replica, _, _) = post.datagram.message else { return nil }
            return post.to == member.gossip ? sequence : nil
        }
        #expect(asked.count == 1)
        receive(.ack(sequence: asked.first ?? 0, of: member.replica, table: 0, .init()), from: member)
    }

    mutating func learn(_ member: Member, accuser: ReplicaID = ReplicaID(50)) {
        let accuser = member.state == .alive ? member.replica : accuser
        receive(.gossip, from: peer(60), rumors: [Rumor(member: member, accuser: accuser)])
    }

    /// The datagrams that the last input produced, with their destinations.
    var sent: [(to: Address, datagram: Datagram)] {
        effects.list.compactMap { effect in
            guard case .datagram(let to, let range) = effect else { return nil }
            let reading = try? Datagram.read(effects.bytes.span.bytes.extracting(range), cluster: swim.clusterHash)
            guard case .datagram(let datagram) = reading else { return nil }
            return (to, datagram)
        }
    }
}
