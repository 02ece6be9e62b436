import CRDT
import Soak
import Testing

@testable import Gossip

/// An attacker who can send datagrams to a node can forge any sender, rumor or clock in them.
@Suite("An attacker who forges datagrams")
struct ForgedDatagramTests {
    @Test(
        "cannot exclude a live member for longer than a suspicion, move a clock or force a new identity",
        arguments: UInt64(1)...Soak.share(2, of: 12))
    func forged(seed: UInt64) {
        var world = LinkWorld(0)
        world.hasNetwork = true
        for i in 1...5 as ClosedRange<UInt64> { world.add(ReplicaID(i), isDurable: true) }
        world.run(milliseconds: 5_000)
        world.write(0, "before")
        let offsets = world.clusters.map(\.clock.offsetMs)
        var absences = Absences()
        var forger = Forger(rng: SeededRandom(seed: seed))
        for i in 0..<400 {
            for _ in 0..<forger.rng.below(4) {
                world.run(milliseconds: 50)
                absences.observe(world)
            }
            let datagram = forger.datagram(about: world.clusters.map(\.membership.me))
            world.give(.datagram(from: datagram.from), datagram.bytes, to: Int(forger.rng.below(5)))
            if i % 50 == 0 { world.write(i % 5, "during \(i)") }
        }
        for _ in 0..<1_200 {
            world.run(milliseconds: 50)
            absences.observe(world)
        }
        #expect(absences.longestMs <= Membership.suspicionMs(members: 5, confirmations: 0, .lan))
        #expect(absences.since.isEmpty, "all are back")
        #expect(world.clusters.map(\.clock.offsetMs) == offsets)
        #expect(world.renamed.isEmpty && world.forks.joined().isEmpty)
        #expect(Set(world.states).count == 1 && world.states[0].count == 9)
    }

    @Test("learns a member's cookie only by presenting this node's cookie, under any name")
    func cookies() throws {
        let (ada, stranger) = (peer(2), MembershipWorld.address(90))
        let now = Instant(milliseconds: 1_000)
        var node = Membership(
            me: peer(1), seeds: [], cluster: "test", cookie: 7, profile: .lan, rng: SeededRandom(seed: 1), now: now)
        var effects = Membership.Effects()
        node.handle(.linked(ada, cookie: 99), RawSpan(), summary: .init(), now: now, into: &effects)
        node.checkInvariants()
        let cluster = XXH64.hash(Array("test".utf8).span.bytes)
        for (shown, expected) in [(0, 0), (8, 0), (7, 99)] as [(UInt64, UInt64)] {
            effects.removeAll()
            var bytes: [UInt8] = []
            let ping = Message.ping(sequence: 1, target: node.me.replica, table: 0, .init())
            Datagram.open(ping, from: ada, cluster: cluster, cookie: shown, into: &bytes)
            Datagram.seal(from: 0, &bytes)
            node.handle(.datagram(from: stranger), bytes.span.bytes, summary: .init(), now: now, into: &effects)
            node.checkInvariants()
            var cookies: [UInt64] = []
            for case .datagram(to: stranger, let range) in effects.list {
                let answer = Array(effects.bytes[range])
                guard case .datagram(let datagram) = try Datagram.read(answer.span.bytes, cluster: cluster) else {
                    continue
                }
                cookies.append(datagram.cookie)
            }
            #expect(cookies == [expected])
        }
    }

    @Test("cannot make a node mistake a seed for itself by using its name; only the node's own datagram does")
    func ownName() {
        let (seed, now) = (MembershipWorld.address(50), Instant(milliseconds: 1_000))
        var node = Membership(
            me: peer(1), seeds: [seed], cluster: "test", cookie: 7, profile: .lan, rng: SeededRandom(seed: 1), now: now)
        var effects = Membership.Effects()
        for (shown, expected) in [(0, false), (node.echo, true)] {
            var bytes: [UInt8] = []
            let announcement = Message.announce(you: seed, wantsTable: false, .init())
            let cluster = XXH64.hash(Array("test".utf8).span.bytes)
            Datagram.open(announcement, from: node.me, cluster: cluster, cookie: shown, into: &bytes)
            Datagram.seal(from: 0, &bytes)
            node.handle(.datagram(from: seed), bytes.span.bytes, summary: .init(), now: now, into: &effects)
            node.checkInvariants()
            #expect(node.hasJoined == expected)
        }
    }
}

/// Measures how long nodes wrongly regard a running member as gone.
private struct Absences {
    private(set) var since: [[Int]: Instant] = [:]
    private(set) var longestMs: UInt64 = 0

    mutating func observe(_ world: LinkWorld) {
        for (i, observer) in world.clusters.enumerated() {
            for (j, subject) in world.clusters.enumerated() where i != j {
                if observer.membership.member(subject.membership.me.replica)?.isPresent ?? false {
                    since[[i, j]] = nil
                } else {
                    let began = since[[i, j]] ?? world.now
                    since[[i, j]] = began
                    longestMs = max(longestMs, world.now.milliseconds(since: began))
                }
            }
        }
    }
}

/// Generates well-formed forged datagrams.
private struct Forger {
    var rng: SeededRandom

    private mutating func pick<Element>(_ choices: [Element]) -> Element {
        choices[Int(rng.below(UInt64(choices.count)))]
    }

    /// A datagram with false reports about these members, and its forged source address.
    mutating func datagram(about members: [Member]) -> (from: Address, bytes: [UInt8]) {
        let stranger = Member(
            replica: ReplicaID(rng.below(50) + 1_000), name: "stranger", gossip: MembershipWorld.address(90),
            incarnation: Incarnation(epoch: rng.below(5) + 1), nonce: rng.next())
        var sender = pick(members + [stranger, stranger])
        if rng.below(2) == 0 { sender.nonce = rng.next() }
        if rng.below(3) == 0 { sender.incarnation.epoch += rng.below(2_000) }
        let clock = Membership.Summary(digest: rng.next(), clockMs: pick([0, 1 << 40, LinkWorld.startMs, 1 << 47]))
        let (about, sequence) = (pick(members).replica, UInt32(rng.below(100)))
        let message: Message = pick([
            .gossip, .gossip, .ping(sequence: sequence, target: about, table: 1, clock),
            .ack(sequence: sequence, of: about, table: 1, clock), .nack(sequence: sequence),
            .pingRequest(sequence: sequence, target: about, at: stranger.gossip),
            .announce(you: stranger.gossip, wantsTable: true, clock), .welcome(you: stranger.gossip, clock),
        ])
        var bytes: [UInt8] = []
        Datagram.open(
            message, from: sender, cluster: XXH64.hash(Array("test".utf8).span.bytes),
            into: &bytes)
        for _ in 0...rng.below(3) {
            var report = pick(members + [stranger])
            report.state = pick([.alive, .suspect, .dead, .left, .removed])
            report.incarnation.counter = pick([report.incarnation.counter, report.incarnation.counter + 1, 7, .max])
            report.incarnation.epoch = pick([
                report.incarnation.epoch, report.incarnation.epoch, report.incarnation.epoch + rng.below(1_000),
                1 << 31,
                .max,
            ])
            if rng.below(3) == 0 { report.gossip = pick(members.map(\.gossip) + [stranger.gossip]) }
            if rng.below(3) == 0 { report.nonce = rng.next() }
            Rumor(member: report, accuser: pick(members).replica, ageMs: rng.below(100_000)).encode(into: &bytes)
        }
        Datagram.seal(from: 0, &bytes)
        return (pick(members.map(\.gossip) + [stranger.gossip]), bytes)
    }
}
