import CRDT
import Testing

@testable import Gossip

@Suite("Clusters larger than a full mesh")
struct NeighbourTests {
    static let size = 12

    /// A cluster that has formed a partial mesh.
    private static func world(size: Int = size, operationsMs: UInt64 = 600_000) -> LinkWorld {
        var world = LinkWorld(0)
        (world.hasNetwork, world.meshLimit) = (true, 4)
        let replication = Replication.Settings(operationsMs: operationsMs, tombstonesMs: operationsMs)
        for id in 1...UInt64(size) { world.add(ReplicaID(id), replication: replication) }
        world.run(milliseconds: 10_000)
        return world
    }

    private static func duplicates(_ world: LinkWorld) -> Int {
        world.clusters.reduce(0) { $0 + $1.replication.counters.duplicates }
    }

    @Test("An entry reaches all nodes over a partial mesh, without duplicates once its tree is built")
    func spreads() {
        var world = Self.world()
        for cluster in world.clusters {
            #expect(!cluster.mesh.isFull && cluster.neighbourCount >= 3)
            #expect(cluster.mesh.linkedPeers.count < Self.size - 1)
            #expect(cluster.membership.presentCount == Self.size)
        }
        _ = world.write(5, "first")
        world.run(milliseconds: 1_000)
        let first = Self.duplicates(world)
        #expect(first > 0, "it went to all neighbours")
        for number in 0..<20 {
            _ = world.write(5, "entry \(number)")
            world.run(milliseconds: 20)
        }
        #expect(world.states.allSatisfy { $0.count == 21 })
        #expect(Self.duplicates(world) == first)
        #expect(world.agrees)
    }

    @Test("A frame that waits for a link is dropped at its deadline, and the others keep their order")
    func expiredFrames() {
        var outbox = Cluster.Outbox()
        let peer = ReplicaID(2)
        _ = outbox.add([1], to: peer, until: Instant(milliseconds: 700))
        _ = outbox.add([2], to: peer, until: nil)
        _ = outbox.add([3], to: peer, until: Instant(milliseconds: 701))
        let taken = outbox.take(peer, now: Instant(milliseconds: 700))
        #expect(taken == [[2], [3]])
        #expect(outbox.bytes == 0 && !outbox.holds(peer))
    }

    @Test("When nodes die, others take their places in the trees")
    func treeRepair() {
        var world = Self.world()
        for writer in 0..<Self.size { _ = world.write(writer, "from \(writer)") }
        world.run(milliseconds: 2_000)
        world.isDown = [1, 4, 7]
        let living = world.clusters.indices.filter { !world.isDown.contains($0) }
        for dead in world.isDown { for other in living { world.disconnect(dead, other) } }
        _ = world.write(0, "after it")
        world.run(milliseconds: 5_000)
        for i in living { #expect(world.states[i].contains("after it")) }
        world.run(milliseconds: 60_000)
        for i in living { #expect(world.clusters[i].neighbourCount >= 2) }
    }

    @Test("The sides of a healed partition become neighbours again, although each has enough of its own")
    func heals() {
        var world = Self.world(size: 2 * Self.size)
        world.partition(Set(0..<Self.size))
        world.run(milliseconds: 60_000)
        world.partition([])
        world.run(milliseconds: 60_000)
        #expect(world.clusters.allSatisfy { $0.membership.presentCount == 2 * Self.size })
        _ = world.write(0, "after it")
        world.run(milliseconds: 5_000)
        #expect(world.states.allSatisfy { $0.contains("after it") })
    }

    @Test("All nodes learn how far every member has read, and then surveys stop")
    func settles() {
        var world = Self.world(operationsMs: 10_000)
        _ = world.write(8, "old")
        let written = world.clusters[8].hybrid.last
        world.run(milliseconds: 40_000)
        let collected = (0..<Self.size).map { world.collect($0, .operations) ?? 0 }
        #expect(collected.allSatisfy { $0 >= written }, "\(collected) reach \(written)")
        #expect(Set(collected).count == 1)
        let entries = world.clusters[0].log.end
        world.run(milliseconds: 60_000)
        #expect(world.clusters[0].log.end == entries)
    }

    @Test("Members form a full mesh again when the cluster shrinks")
    func shrinks() {
        var world = Self.world()
        world.isDown = Set(3..<Self.size)
        for dead in world.isDown { for other in 0..<3 { world.disconnect(dead, other) } }
        world.run(milliseconds: 60_000)
        for i in 0..<3 {
            #expect(world.clusters[i].mesh.isFull && world.clusters[i].mesh.linkedPeers.count == 2)
        }
    }

    @Test("A leaving node keeps its links until its last entry has passed them")
    func leaves() {
        var world = Self.world()
        let peers = (0..<Self.size).filter { world.isLinked(5, $0) }
        world.stalled = Set(peers.map { [5, $0] })
        _ = world.write(5, "last")
        world.give(.leave, to: 5)
        world.run(milliseconds: 3_000)
        #expect(peers.allSatisfy { world.isLinked(5, $0) && world.isLinked($0, 5) })
        world.stalled = []
        world.run(milliseconds: 3_000)
        #expect(world.states.allSatisfy { $0.contains("last") })
    }

    @Test("A peer that lacks one of three members is sent the member table")
    func table() throws {
        var world = LinkWorld(0)
        world.meshLimit = 1
        for id in 1...3 as ClosedRange<UInt64> { world.add(ReplicaID(id)) }
        for (a, b) in [(0, 1), (1, 2)] {
            world.connect(a, b)
            world.settle()
        }
        try #require(world.clusters[0].membership.presentCount == 2 && !world.clusters[1].mesh.isFull)
        world.disconnect(0, 1)
        world.connect(0, 1)
        world.settle()
        #expect(world.clusters[0].membership.presentCount == 3)
    }

    // MARK: - Notices

    private static let key = Notices.Key(origin: ReplicaID(7), type: 16)
    private static func member(epoch: UInt64 = 1) -> Member {
        Member(
            replica: key.origin, name: "n", gossip: LinkWorld.address(6), incarnation: Incarnation(epoch: epoch),
            nonce: epoch)
    }

    @Test("Notices apply in order, and a full state replaces earlier notices")
    func notices() {
        var (teller, listener, late) = (Notices(), Notices(), Notices())
        let first = teller.add(Self.key, [[1]], isComplete: false, of: Self.member())
        let second = teller.add(Self.key, [[2]], isComplete: false, of: Self.member())
        // The second notice is rejected before the first, and each is accepted only once.
        let taken = [second, first, second, second].map { listener.take($0) }
        #expect(taken == [false, true, true, false])
        #expect(listener.notices(of: Self.key.origin).map(\.bodies) == [[[1]], [[2]]])
        let whole = teller.add(Self.key, [[3], [4]], isComplete: true, of: Self.member())
        let isTaken = [late.take(whole), listener.take(whole)]
        #expect(isTaken == [true, true])
        #expect(late.notices(of: Self.key.origin).map(\.bodies) == [[[3], [4]]])
        // A restart of the node begins a new series.
        var again = Notices()
        let fresh = again.add(Self.key, [[5]], isComplete: false, of: Self.member(epoch: 2))
        let isFresh = [listener.take(fresh), listener.take(whole)]
        #expect(isFresh == [true, false])
    }

    @Test("A member that is forgotten just before the news of its return keeps its notices", arguments: [true, false])
    func forgottenOnReturn(isLinked: Bool) throws {
        var world = Self.world()
        let other = try #require((1..<Self.size).first { world.isLinked(0, $0) == isLinked })
        let member = world.clusters[other].membership.me
        world.announce(other, 1)
        world.run(milliseconds: 1_000)
        world.expireNotices(of: member.replica, at: 0)
        // A new incarnation, as in a refutation.
        if !isLinked { world.give(.declare(member.admission, isImpaired: true), to: other) }
        world.announce(other, 2)
        world.run(milliseconds: 5_000)
        #expect(world.clusters[0].notices.notices(of: member.replica).map(\.bodies) == [[[1]], [[2]]])
    }

    @Test("The notices of two starts in one epoch do not replace each other forever")
    func rivalStarts() {
        let original = Notices.Notice(key: Self.key, epoch: 1, nonce: 1, number: 1, isComplete: true, bodies: [])
        let image = Notices.Notice(key: Self.key, epoch: 1, nonce: 2, number: 1, isComplete: true, bodies: [])
        var listener = Notices()
        let taken = [original, image, original, image].map { listener.take($0) }
        #expect(taken == [true, true, false, false])
        let whenPresent = [listener.take(original, isPresent: true), listener.take(image)]
        #expect(whenPresent == [true, false])
    }

    @Test("A peer that has missed notices is sent exactly those")
    func comparing() throws {
        var (teller, listener) = (Notices(), Notices())
        for body in 1...5 as ClosedRange<UInt8> {
            let notice = teller.add(Self.key, [[body]], isComplete: false, of: Self.member())
            if body < 4 { _ = listener.take(notice) }
        }
        var counts: [UInt8] = []
        listener.encodeCounts(into: &counts)
        var cursor = ByteCursor(counts.span.bytes)
        let lacking = try teller.lacking(&cursor, counts.span.bytes)
        #expect(lacking.map(\.number) == [4, 5])
        for notice in lacking {
            var bytes: [UInt8] = []
            notice.encode(into: &bytes)
            var cursor = ByteCursor(bytes.span.bytes)
            let isTaken = listener.take(try Notices.Notice(&cursor, bytes.span.bytes))
            #expect(isTaken)
        }
        #expect(listener.notices(of: Self.key.origin).map(\.bodies) == (1...5).map { [[$0]] })
    }
}
