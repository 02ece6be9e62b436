import CRDT
import Testing

@testable import Gossip

private func type(_ frame: [UInt8]) -> Frame.FrameType? { try? Frame.open(frame.span.bytes).0 }

private func vector(_ entries: (UInt64, UInt64)...) -> VersionVector {
    entries.reduce(into: VersionVector()) { $0.advance(ReplicaID($1.0), to: $1.1) }
}

private func confirm(_ body: [UInt8]) -> [UInt8] {
    var bytes: [UInt8] = []
    let start = Frame.begin(.confirm, into: &bytes)
    bytes += body
    _ = Frame.end(start, into: &bytes)
    return bytes
}

extension LinkWorld {
    fileprivate func readers(_ i: Int, of wanted: VersionVector) -> [UInt64] {
        clusters[i].replication.readers(of: wanted).map(\.peer.rawValue)
    }

    /// Fully linked nodes that have each written an entry and read all others.
    fileprivate static func settled(_ count: Int, durable: Set<Int> = []) -> LinkWorld {
        var world = LinkWorld(0)
        for i in 0..<count { world.add(ReplicaID(UInt64(i + 1)), isDurable: durable.contains(i)) }
        world.linkAll()
        for i in 0..<count { world.write(i, "first of \(i)") }
        world.run(milliseconds: 3_000)
        return world
    }
}

@Suite("A confirmation")
struct ConfirmTests {
    @Test("is requested in its own frame, and sent in the input that delivers the entry")
    func prompt() {
        var world = LinkWorld.settled(3)
        world.write(0, "one")
        world.ask(0, for: vector((1, 2)), durableOnly: false)
        #expect(world.frames(0, 1).map(type) == [.entries, .confirm])
        world.deliver(0, 1)
        #expect(world.frames(1, 0).isEmpty, "without a request, the report is sent later")
        world.deliver(0, 1)
        #expect(world.frames(1, 0).map(type) == [.have])
        let before = world.clusters[0].replication.reportCount
        world.deliver(1, 0)
        #expect(world.clusters[0].replication.reportCount != before)
        #expect(world.readers(0, of: vector((1, 2))) == [2])
        #expect(world.readers(0, of: vector((1, 1))) == [2, 3])
        // An entry that was already reported needs no request, and the next entry is not confirmed without a new one.
        world.ask(0, for: vector((1, 2)), durableOnly: false)
        #expect(world.frames(0, 1).isEmpty)
        world.settle()
        world.write(0, "two")
        world.deliver(0, 1)
        #expect(world.frames(1, 0).isEmpty)
    }

    @Test("is requested once for all writes of a burst, whose entries are encoded once for all peers")
    func burst() {
        var world = LinkWorld.settled(3)
        let (frames, out) = world.burst(0) { world in
            for sequence in UInt64(2)...4 {
                world.beginRequest(0)
                world.write(0, "entry \(sequence)")
                world.ask(0, for: vector((1, sequence)), durableOnly: false)
                world.endRequest(0)
            }
        }
        #expect(world.frames(0, 1).isEmpty)
        #expect(frames.map { type(Array(out[$0])) } == [.confirm, .confirm, .entries, .entries])
        #expect(Set(frames).count == 3)
    }

    @Test("is requested again over a new link, if the old one has closed before the report")
    func reconnection() {
        var world = LinkWorld.settled(2)
        world.write(0, "one")
        for _ in 0..<2 { world.ask(0, for: vector((1, 2)), durableOnly: false) }
        #expect(world.frames(0, 1).map(type) == [.entries, .confirm])
        world.disconnect(0, 1)
        world.connect(0, 1)
        world.settle()
        #expect(world.readers(0, of: vector((1, 2))) == [2])
    }

    @Test("waits for an entry that has not arrived yet, from any peer, and then completes")
    func later() {
        var world = LinkWorld.settled(3)
        world.write(1, "from another")
        world.deliver(1, 0)
        world.ask(0, for: vector((2, 2)), durableOnly: false)
        world.deliver(0, 2)
        #expect(world.frames(2, 0).isEmpty)
        #expect(world.clusters[2].replication.links.filter(\.hasConfirmRequest).map(\.peer) == [ReplicaID(1)])
        world.deliver(1, 2)
        #expect(world.frames(2, 0).map(type) == [.have])
        #expect(world.frames(2, 1).isEmpty)
        world.deliver(2, 0)
        #expect(world.readers(0, of: vector((2, 2))) == [3])
        #expect(world.clusters[2].replication.links.allSatisfy { !$0.hasConfirmRequest })
        #expect(!world.clusters[2].replication.hasConfirmRequests)
    }

    @Test("is withheld while an entry waits for its cause, and covers all entries once that arrives")
    func heldBack() {
        var world = LinkWorld.settled(3)
        world.write(1, "cause")
        world.deliver(1, 0)
        world.write(0, "effect")
        world.ask(0, for: vector((1, 2)), durableOnly: false)
        world.deliver(0, 2)
        world.deliver(0, 2)
        #expect(world.clusters[2].replication.waitingBytes > 0 && world.frames(2, 0).isEmpty)
        world.deliver(1, 2)
        #expect(world.frames(2, 0).map(type) == [.have])
        world.deliver(2, 0)
        #expect(world.readers(0, of: vector((1, 2), (2, 2))) == [3])
    }

    @Test("is requested only from durable peers if only they count, and also over a link that opens later")
    func durable() {
        var world = LinkWorld.settled(3, durable: [1])
        world.disconnect(0, 1)
        world.write(0, "one")
        world.ask(0, for: vector((1, 2)), durableOnly: true)
        #expect(world.frames(0, 2).map(type) == [.entries])
        world.connect(0, 1)
        world.settle()
        let readers = world.clusters[0].replication.readers(of: vector((1, 2)))
        #expect(readers == [Replication.Reader(peer: ReplicaID(2), isDurable: true)])
        // After cancellation, a new link receives no request.
        world.cancelConfirmations(0)
        world.disconnect(0, 1)
        world.write(0, "two")
        world.connect(0, 1)
        world.settle()
        #expect(world.readers(0, of: vector((1, 3))).isEmpty)
    }

    @Test("of a durable peer stays valid after its link closes, until the peer reports again or is forgotten")
    func lastReport() {
        var world = LinkWorld.settled(3, durable: [1])
        #expect(world.readers(0, of: vector((1, 1))) == [2, 3])
        world.disconnect(0, 1)
        world.disconnect(0, 2)
        #expect(world.readers(0, of: vector((1, 1))) == [2])
        #expect(world.readers(0, of: vector((1, 2))).isEmpty)
        world.connect(0, 1)
        world.settle()
        #expect(world.clusters[0].replication.lastReported.isEmpty)
        #expect(world.readers(0, of: vector((1, 1))) == [2])
        // Another node replaces the peer at its address, so the peer's report no longer counts.
        world.disconnect(0, 1)
        world.restart(1, as: ReplicaID(20), isDurable: true)
        world.connect(0, 1)
        world.run(milliseconds: 2_000)
        #expect(world.readers(0, of: vector((1, 1))) == [20])
        #expect(world.clusters[0].replication.lastReported.isEmpty)
    }

    @Test("is remembered for a limited number of logs per link, and hostile requests are refused")
    func limits() throws {
        var world = LinkWorld.settled(2)
        let link = try #require(world.linkID(1, 0))
        var many = VersionVector()
        for i in 0..<2_000 { many.advance(ReplicaID(UInt64(1_000 + i)), to: 5) }
        var body: [UInt8] = []
        many.encode(into: &body)
        for _ in 0..<2 { world.give(.linkFrame(link), confirm(body), to: 1) }
        #expect(
            world.clusters[1].replication.links.map { $0.toConfirm.entries.count } == [Replication.maximumConfirmLogs])
        // A request for a log that is already tracked can still be raised.
        body = []
        vector((1_000, 7)).encode(into: &body)
        world.give(.linkFrame(link), confirm(body), to: 1)
        #expect(world.clusters[1].replication.links.map { $0.toConfirm[ReplicaID(1_000)] } == [7])
        #expect(world.clusters[1].replication.counters.badFrames == 0)
        for bad in [[], [1], [1, 0, 0, 0, 0, 0, 0, 0, 0, 0], [0xff, 0xff, 0xff, 0x7f]] as [[UInt8]] {
            var world = LinkWorld.settled(2)
            let link = try #require(world.linkID(1, 0))
            world.give(.linkFrame(link), confirm(bad), to: 1)
            #expect(world.clusters[1].replication.counters.badFrames == 1 && !world.isLinked(1, 0))
        }
    }

    @Test("changes no frame unless it is requested")
    func quiet() {
        var world = LinkWorld.settled(3)
        var seen: Set<UInt8> = []
        for round in 0..<20 {
            world.write(round % 3, "entry \(round)")
            for a in 0..<3 { for b in 0..<3 { seen.formUnion(world.frames(a, b).compactMap { type($0)?.rawValue }) } }
            world.run(milliseconds: 300)
        }
        #expect(seen == [Frame.FrameType.entries.rawValue])
        #expect(world.agrees)
    }

    @Test("counts the roster, without members that left or were replaced")
    func roster() {
        var world = LinkWorld(1, profile: .fast)
        world.hasNetwork = true
        for i in 1..<4 { world.add(ReplicaID(UInt64(i + 1)), isDurable: i == 3) }
        world.run(milliseconds: 2_000)
        func names(_ world: LinkWorld) -> [UInt64] { world.clusters[0].roster.members.map(\.replica.rawValue).sorted() }
        #expect(names(world) == [1, 2, 3, 4])
        world.give(.leave, to: 1)
        world.isDown = [3]
        world.run(milliseconds: 10_000)
        #expect(world.clusters[0].membership.member(ReplicaID(4))?.state == .dead)
        #expect(names(world) == [1, 3, 4], "the dead one comes back with its disk")
        world.restart(2, as: ReplicaID(30))
        world.run(milliseconds: 10_000)
        #expect(names(world) == [1, 4, 30])
        world.restart(3, as: ReplicaID(40), isDurable: true)
        world.run(milliseconds: 5_000)
        #expect(names(world) == [1, 30, 40], "a node with its name and address replaces it")
    }
}
