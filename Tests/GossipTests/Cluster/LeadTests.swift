import CRDT
import Testing

@testable import Gossip

@Suite("An entry from the future")
struct LeadTests {
    private static let tenYearsMs: UInt64 = 10 * 365 * 86_400_000

    /// Two linked nodes. The clock of the second one is ahead.
    private static func world(aheadMs: UInt64) -> LinkWorld {
        var world = LinkWorld(1)
        world.add(ReplicaID(9), aheadMs: aheadMs)
        world.linkAll()
        return world
    }

    private static func lastStamp(_ world: LinkWorld, at i: Int) -> HybridTimestamp {
        let log = world.clusters[i].log
        let record = log.record(at: log.end - 1)
        return HybridTimestamp(time: record.time, replica: log.replica(in: Int(record.slot)))
    }

    @Test("is applied at once, and the reply sorts after it but keeps its wall time", arguments: [10_000, tenYearsMs])
    func applied(aheadMs: UInt64) {
        var world = Self.world(aheadMs: aheadMs)
        #expect(world.clusters[0].leadMs == 0, "a peer's clock alone causes no lead")
        world.write(1, "question")
        world.settle()
        let question = Self.lastStamp(world, at: 0)
        #expect(world.texts(0) == ["question"])
        #expect(world.clusters.map(\.leadMs) == [aheadMs, 0])
        world.run(milliseconds: 700)
        #expect(world.clusters[0].nowMs(world.now) == LinkWorld.startMs + 700)
        world.write(0, "reply")
        world.settle()
        for i in 0...1 {
            let reply = Self.lastStamp(world, at: i)
            #expect(reply.milliseconds == question.milliseconds + 700)
            #expect(world.clusters[i].log.leads.wallMs(of: reply) == LinkWorld.startMs + 700)
        }
        #expect(world.clusters.map(\.leadMs) == [aheadMs, 0])
    }

    @Test("causes no lead within the allowed skew")
    func withinSkew() {
        var world = Self.world(aheadMs: Replication.Settings().maxSkewMs)
        world.write(1, "question")
        world.settle()
        world.write(0, "reply")
        #expect(world.clusters[0].log.end == 2 && world.clusters[0].leadMs == 0)
        #expect(Self.lastStamp(world, at: 0).time > world.clusters[0].log.record(at: 0).time)
    }

    @Test("leaves the wall time of earlier entries unchanged, also after a restart")
    func restart() {
        var world = Self.world(aheadMs: Self.tenYearsMs)
        var stamps: [HybridTimestamp] = []
        for round in 0..<3 {
            if round == 1 { world.write(1, "from the future") }
            if round == 2 { world.restartFromDisk(0) }
            world.run(milliseconds: 1_000)
            world.write(0, "round \(round)")
            stamps.append(Self.lastStamp(world, at: 0))
        }
        #expect(stamps == stamps.sorted())
        #expect(stamps.map { world.clusters[0].log.leads.wallMs(of: $0) - LinkWorld.startMs } == [1_000, 2_000, 3_000])
    }

    @Test("gives the same stamp clock to a node that joins long after the last write")
    func lateJoiner() {
        var world = Self.world(aheadMs: Self.tenYearsMs)
        world.write(1, "from the future")
        world.run(milliseconds: 120_000)
        world.add(ReplicaID(10))
        world.connect(2, 0)
        world.run(milliseconds: 5_000)
        #expect(world.clusters[2].stampMs(world.now) + 10_000 > world.clusters[0].stampMs(world.now))
    }

    @Test("does not expire older entries by age")
    func retention() {
        var world = LinkWorld(1, replication: .init(retention: .init(ageMs: 60_000)))
        world.add(ReplicaID(9), aheadMs: Self.tenYearsMs)
        world.linkAll()
        world.write(0, "earlier")
        world.write(1, "from the future")
        world.run(milliseconds: 5_000)
        world.write(0, "later")
        world.run(milliseconds: 5_000)
        #expect(world.texts(0) == ["earlier", "from the future", "later"])
    }
}
