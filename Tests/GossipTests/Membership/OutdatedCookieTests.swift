import CRDT
import Testing

@testable import Gossip

@Suite("A member that has taken a new cookie without restarting")
struct OutdatedCookieTests {
    @Test("is dialled when it responds, if it counts as dead", arguments: [false, true])
    func dialled(isDead: Bool) {
        let (ada, now) = (peer(2), Instant(milliseconds: 1_000))
        var node = Membership(
            me: peer(1), seeds: [ada.gossip], cluster: "test", cookie: 7, profile: .lan, rng: SeededRandom(seed: 1),
            now: now)
        var effects = Membership.Effects()
        node.handle(.linked(ada, cookie: 99), RawSpan(), summary: .init(), now: now, into: &effects)
        if isDead {
            var verdict = ada
            verdict.state = .dead
            node.adopt(verdict, accuser: ReplicaID(1), now: now, into: &effects)
        }
        effects.removeAll()

        var bytes: [UInt8] = []
        let welcome = Message.welcome(you: node.me.gossip, .init())
        Datagram.open(welcome, from: ada, cluster: XXH64.hash(Array("test".utf8).span.bytes), into: &bytes)
        Datagram.seal(from: 0, &bytes)
        node.handle(.datagram(from: ada.gossip), bytes.span.bytes, summary: .init(), now: now, into: &effects)
        node.checkInvariants()
        #expect(effects.list.contains(.meet(ada.gossip)) == isDead)
    }
}
