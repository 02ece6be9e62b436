import CRDT
import Testing

@testable import Engine
@testable import Gossip

private let ada = ReplicaID(0xa), bob = ReplicaID(0xb), cyd = ReplicaID(0xc)

private func member(
    _ replica: ReplicaID, _ state: MemberState = .alive, isImpaired: Bool = false, counter: UInt32 = 0
) -> Member {
    var member = Member(
        replica: replica, name: "n", gossip: Address(ipv4: 1, port: 1),
        incarnation: Incarnation(epoch: 1, counter: counter), state: state)
    member.isImpaired = isImpaired
    return member
}

/// The handover of the node `ada`, with links to `bob` and `cyd`.
private struct Successor {
    var handover = Handover(relayMs: 300)
    var now = Instant(milliseconds: 0)
    var links = [bob: LinkID(1), cyd: LinkID(2)]
    var hasRead = true

    var awaited: [ReplicaID] { handover.waits.map(\.peer) }

    /// A node that has taken over from both peers.
    static var settled: Self {
        var it = Self()
        it.respond(to: it.see(member(bob), member(cyd)))
        return it
    }

    @discardableResult
    mutating func see(_ peers: Member..., isImpaired: Bool = false) -> [Handover.Effect] {
        let me = member(ada, isImpaired: isImpaired)
        handover.follow([me] + peers, me: me, now: now)
        return advance()
    }

    @discardableResult
    mutating func advance(ms: UInt64 = 0) -> [Handover.Effect] {
        now = now.advanced(milliseconds: ms)
        return handover.advance(
            now: now, link: { [links] in links[$0] }, hasRead: { [hasRead] _ in hasRead })
    }

    @discardableResult
    mutating func respond(to requests: [Handover.Effect]) -> [Handover.Effect] {
        for case .request(let peer, let number) in requests {
            handover.receive(response: number, VersionVector(), from: peer, now: now)
        }
        return advance()
    }

    mutating func dueRequests(as me: Member = member(ada), _ peer: Member) -> [ReplicaID] {
        handover.takeDueRequests(me: me) { _ in peer }.map(\.peer)
    }
}

@Suite("The waits of a new coordinator")
struct HandoverTests {
    @Test("A starting node waits for its first peer and for those that it learns of, but not for later joiners")
    func start() {
        var it = Successor()
        #expect(it.see(member(bob, .dead)).isEmpty && it.handover.wake == nil)
        let first = it.see(member(bob))
        let second = it.see(member(bob), member(cyd))
        #expect(it.handover.waits.map(\.keys) == [.all, .all])
        #expect(it.respond(to: first) == [.completed(bob)] && it.respond(to: second) == [.completed(cyd)])
        #expect(it.see(member(bob), member(cyd), member(ReplicaID(0xd))).isEmpty && it.awaited.isEmpty)
    }

    @Test("A peer that leaves or becomes impaired is awaited until its entries are applied", arguments: [false, true])
    func stepsDown(leaves: Bool) {
        var it = Successor.settled
        it.hasRead = false
        let requests = it.see(leaves ? member(bob, .left) : member(bob, isImpaired: true), member(cyd))
        #expect(it.awaited == [bob] && it.handover.waits.first?.keys == .outranked(as: .healthy))
        #expect(it.respond(to: requests).isEmpty && it.advance(ms: Handover.responseLimitMs).isEmpty)
        it.hasRead = true
        #expect(it.advance() == [.completed(bob)] && it.handover.wake == nil)
    }

    @Test("A node that becomes healthy waits for all present peers")
    func recovers() {
        var it = Successor.settled
        #expect(it.see(member(bob), member(cyd), isImpaired: true).isEmpty)
        it.see(member(bob), member(cyd))
        #expect(it.awaited == [bob, cyd])
    }

    @Test("A dead peer is not awaited, and a silent one only up to the limit")
    func partition() {
        var it = Successor()
        it.see(member(bob), member(cyd))
        it.see(member(bob, .dead), member(cyd, .suspect))
        #expect(it.awaited == [cyd] && it.handover.wake == Instant(milliseconds: Handover.responseLimitMs))
        #expect(it.advance(ms: Handover.responseLimitMs) == [.timedOut(cyd)])
    }

    @Test("A request is repeated over a new link, and a response to the old one does not count")
    func newLink() {
        var it = Successor.settled
        let old = it.see(member(bob, isImpaired: true), member(cyd))
        it.links[bob] = LinkID(3)
        let new = it.advance()
        #expect(it.respond(to: old).isEmpty && it.respond(to: new) == [.completed(bob)])
    }

    @Test("A response does not cover a peer that leaves afterwards")
    func leavesLater() {
        var it = Successor()
        it.hasRead = false
        it.respond(to: it.see(member(bob)))
        it.hasRead = true
        let again = it.see(member(bob, .left))
        #expect(it.handover.waits.map(\.keys) == [.all] && it.respond(to: again) == [.completed(bob)])
    }

    @Test("A leaving peer has handed over when it closes its link; without a link, its entries get time to be relayed")
    func noLink() {
        var it = Successor.settled
        it.links[cyd] = nil
        it.see(member(bob, .left), member(cyd, .left))
        it.links[bob] = nil
        #expect(it.advance() == [.completed(bob)])
        #expect(it.advance(ms: 299).isEmpty && it.advance(ms: 1) == [.completed(cyd)])
    }

    @Test("A predecessor responds once it has seen the requester's incarnation")
    func responds() {
        var it = Successor.settled
        it.handover.receive(request: 1, Incarnation(epoch: 1, counter: 2), from: bob)
        #expect(it.dueRequests(member(bob, isImpaired: true, counter: 1)).isEmpty)
        #expect(it.dueRequests(member(bob, .dead, counter: 2)).isEmpty)
        #expect(it.dueRequests(member(bob, counter: 2)) == [bob] && !it.handover.hasRequests)
    }

    @Test("A predecessor first takes over from a peer that has stepped down, unless it steps down itself")
    func chain() {
        var it = Successor.settled
        let requests = it.see(member(bob), member(cyd, .left))
        it.handover.receive(request: 1, Incarnation(epoch: 1), from: bob)
        #expect(it.dueRequests(member(bob)).isEmpty)
        var leaving = it
        #expect(leaving.dueRequests(as: member(ada, .left), member(bob)) == [bob])
        it.respond(to: requests)
        #expect(it.dueRequests(member(bob)) == [bob])
    }
}
