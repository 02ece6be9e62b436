import CRDT
import Soak
import Testing

@testable import Gossip

@Suite("A restart from the disk")
struct RestartTests {
    @Test("begins a log only with the first write, which names the node and retires the earlier log")
    func newLog() {
        var world = LinkWorld(2)
        let node = world.clusters[0].log.me
        world.write(0, "first start")
        for _ in 0..<3 { world.restartFromDisk(0) }
        world.linkAll()
        world.run(milliseconds: 30_000)
        #expect(world.clusters.map(\.log.heads.logs.count) == [1, 1])
        world.write(0, "fourth start")
        world.settle()
        let (current, log) = (world.clusters[0].log.me, world.clusters[1].log)
        #expect(current != node && log.node(of: current) == node)
        #expect(log.vector == VersionVector([current: 3]))
        #expect(log.isRetired(node) && !log.hasEnded(node: node))
        #expect(world.texts(1) == ["first start", "fourth start"])
    }

    @Test("pushes a new log from its first entry over a link whose handshake began under the old log")
    func newLogDuringHandshake() {
        var world = LinkWorld(2)
        for n in 0..<10 { world.write(0, "old \(n)") }
        world.connect(0, 1)
        world.beginLog(0)
        world.settle()
        world.write(0, "new")
        world.settle()
        #expect(world.texts(1).last == "new")
    }

    @Test("leaves vectors and cursors short, and a peer that missed all restarts catches up", arguments: [8, .max])
    func manyRestarts(entries: Int) {
        var settings = Replication.Settings(retention: .init(entries: entries))
        settings.retention.memoryMs = 1_000
        var world = LinkWorld(3, profile: .fast, replication: settings)
        world.linkAll()
        for i in 0..<3 { world.write(i, "first start of \(i)") }
        world.settle()
        world.partition([2])
        for start in 0..<100 {
            world.restartFromDisk(0)
            world.connect(0, 1)
            world.write(0, "start \(start)")
            world.run(milliseconds: 100)
            let log = world.clusters[1].log
            #expect(log.vector.entries.count <= 3)
            #expect(log.seen(through: log.end - 1).entries.count <= 3 + Retirements.maximumUnstable)
        }
        world.partition([])
        world.hasNetwork = true
        for i in 0..<2 { world.connect(i, 2) }
        world.run(milliseconds: 10_000)
        #expect(world.states.map(\.count) == [103, 103, 103])
        #expect(world.agrees)
        for cluster in world.clusters {
            let cursor = cluster.log.seen(through: cluster.log.end - 1)
            #expect(cursor.entries.count <= 3)
            #expect(cluster.log.expanded(cursor) == cluster.log.everKnown)
            #expect(cluster.replication.counters.faults == 0)
        }
    }

    @Test("from an old backup loses none of the entries written after the backup")
    func oldBackup() {
        var world = LinkWorld(2, profile: .fast)
        world.write(0, "in the backup")
        // A second process with the same id and log simulates the node's writes after the backup.
        world.add(ReplicaID(1))
        for text in ["in the backup", "after the backup"] { world.write(2, text) }
        world.connect(1, 2)
        world.settle()
        world.disconnect(1, 2)
        world.isDown = [2]
        world.restartFromDisk(0)
        world.write(0, "after the restore")
        world.connect(0, 1)
        world.run(milliseconds: 10_000)
        for i in 0...1 {
            #expect(world.states[i] == ["in the backup", "after the backup", "after the restore"])
            #expect(world.clusters[i].log.vector.entries.count == 1, "the earlier log is retired again at its true end")
        }
        #expect(world.forks.joined().isEmpty)
    }

    @Test(
        "converges and becomes idle after random writes, partitions, short logs and wrong clocks",
        arguments: UInt64(1)...Soak.share(2, of: 8))
    func randomRun(seed: UInt64) {
        var rng = SeededRandom(seed: seed)
        var settings = Replication.Settings(
            retention: .init(entries: seed % 3 == 0 ? .max : 16), operationsMs: 1_000, tombstonesMs: 2_000)
        settings.retention.memoryMs = 1_000
        settings.snapshotBytesPerMs = seed % 2 == 0 ? 1 : 1_000
        var limits = Membership.Limits()
        if seed % 7 < 2 { limits.forgetAfterMs = 2_000 }
        let size = seed % 4 == 0 ? 6 : 4
        var world = LinkWorld(0, profile: .fast)
        world.hasNetwork = true
        for id in 1...UInt64(size) {
            let aheadMs = seed % 5 == 0 ? rng.below(3) * 86_400_000 : 0
            world.add(ReplicaID(id), aheadMs: aheadMs, isDurable: true, replication: settings, limits: limits)
        }
        var written: Set<String> = []
        for step in 0..<200 {
            let i = Int(rng.below(UInt64(size)))
            switch rng.below(12) {
            case 0: world.restartFromDisk(i)
            case 1: world.partition(Set((0..<size).filter { _ in rng.below(2) == 0 }))
            case 2...5: world.run(milliseconds: rng.below(900))
            default:
                written.insert("step \(step)")
                world.write(i, "step \(step)")
            }
        }
        world.partition([])
        world.run(milliseconds: 30_000)
        #expect(world.states.flatMap(written.subtracting) == [])
        let agrees = world.agrees
        #expect(agrees)
        let settled = world.clusters.map(\.replication)
        world.run(milliseconds: 5_000)
        for (before, cluster) in zip(settled, world.clusters) {
            let (log, counters) = (cluster.log, cluster.replication.counters)
            #expect(log.heads.context == settled[0].log.heads.context)
            #expect(log.leads.changes == settled[0].log.leads.changes)
            #expect(log.vector.entries.count <= size)
            #expect(counters.repairs == before.counters.repairs && log.end == before.log.end)
            #expect(counters.faults == 0 && cluster.replication.waitingBytes == 0)
        }
    }
}
