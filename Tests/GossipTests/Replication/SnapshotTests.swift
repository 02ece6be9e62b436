import CRDT
import Testing

@testable import Gossip

extension Replication.Settings {
    /// Settings that retain only a few entries.
    fileprivate static func short(_ entries: Int = 40, bytesPerMs: Int = 32 << 10) -> Self {
        var settings = Replication.Settings(retention: .init(entries: entries))
        settings.snapshotBytesPerMs = bytesPerMs
        return settings
    }
}

@Suite("A snapshot")
struct SnapshotTests {
    /// Two peers that have written more than their logs hold.
    private static func old(_ settings: Replication.Settings = .short(), lines: Int = 300) -> LinkWorld {
        var world = LinkWorld(2, profile: .fast, replication: settings)
        world.linkAll()
        for i in 0..<lines {
            world.write(i % 2, "line \(i) of \(i % 2)")
            world.settle()
        }
        return world
    }

    @Test("gives a new node the state that the logs no longer hold, while writes continue")
    func newcomer() {
        var world = Self.old(.short(bytesPerMs: 1))
        world.hasNetwork = true
        #expect(world.clusters[0].log.dropped > 200)
        world.add(ReplicaID(3), replication: .short())
        var during = 0
        for i in 0..<120 {
            world.write(i % 2, "later \(i)")
            world.run(milliseconds: 50)
            if i == 20 { world.write(2, "the newcomer's own") }
            if world.clusters[0].replication.links.contains(where: { $0.phase.needsSnapshot }) { during += 1 }
        }
        world.run(milliseconds: 3_000)
        #expect(during > 20, "writes continue during the snapshot")
        #expect(world.clusters[2].replication.counters.adoptions == 1)
        #expect(world.states[2] == world.states[0] && world.states[1] == world.states[0])
        #expect(world.states[2].count == 421)
        #expect(world.agrees)
        for i in 0..<3 {
            #expect(world.effectsBeforeCauses(i) == [])
            #expect(world.clusters[i].replication.counters.faults == 0)
            #expect(!world.clusters[i].replication.isRepairing)
        }
    }

    @Test("does not let a pushed entry overtake a cause that only a skipped entry named")
    func skippedCause() {
        let (writer, sender, reader) = (0, 1, 2)
        var world = LinkWorld(1, profile: .fast, replication: .short())
        world.add(ReplicaID(2))
        world.add(ReplicaID(3))
        world.write(reader, "the reader is not empty")
        world.write(writer, "nor is the writer")
        world.write(sender, "cause")
        world.connect(writer, sender)
        world.settle()
        world.disconnect(writer, sender)
        // Only this entry records the dependency.
        world.write(writer, "effect 0")

        // The reader requests a repair from the sender, and that request is delayed.
        world.connect(reader, sender)
        for _ in 0..<100 where !world.clusters[reader].replication.isRepairing {
            if !world.deliver(sender, reader) { world.deliver(reader, sender) }
        }
        #expect(world.clusters[reader].replication.isRepairing)
        world.stalled = [[reader, sender]]
        world.connect(reader, writer)
        world.settle()
        for i in 1..<100 { world.write(writer, "effect \(i)") }
        // The sender skips the beginning of the writer's log, and still holds the cause.
        world.connect(writer, sender)
        world.run(milliseconds: 50)
        #expect(world.clusters[sender].replication.counters.adoptions == 1)
        world.stalled = []
        world.run(milliseconds: 50)

        #expect(world.clusters[reader].replication.counters.adoptions == 1)
        let order = world.texts(reader).filter { $0 == "cause" || $0.hasPrefix("effect") }
        #expect(order.first == "cause" && order.last == "effect 99")
    }

    @Test("is paced to the allowed rate")
    func pace() {
        var world = Self.old(.short(bytesPerMs: 1))
        let bytes = world.states[0].reduce(0) { $0 + $1.utf8.count }
        world.add(ReplicaID(3))
        world.connect(0, 2)
        world.settle()
        var elapsed = 0
        while world.clusters[2].replication.counters.adoptions == 0, elapsed < 60_000 {
            world.run(milliseconds: 100)
            elapsed += 100
        }
        #expect(elapsed >= bytes - 1_000 && elapsed <= bytes * 2)
    }

    @Test("is sent once, although the sender's log drops the entries that are written meanwhile")
    func overtakenByRetention() {
        var world = Self.old(.short(bytesPerMs: 1))
        world.add(ReplicaID(3))
        world.connect(0, 2)
        world.run(milliseconds: 100)
        for i in 0..<200 {
            world.write(0, "meanwhile \(i)")
            world.settle()
        }
        #expect(world.clusters[0].log.heldEntries <= 50)
        #expect(world.states[2].isEmpty, "an incomplete snapshot changes nothing")
        world.run(milliseconds: 20_000)
        #expect(world.clusters[0].replication.counters.snapshots == 1)
        #expect(world.states[2] == world.states[0])
        #expect(world.agrees)
    }

    @Test("is followed by another one if the receiver misses entries that are dropped meanwhile")
    func tooSlow() {
        var world = Self.old(.short(bytesPerMs: 1))
        world.add(ReplicaID(3))
        world.connect(0, 2)
        world.run(milliseconds: 500)
        for i in 0..<400 {
            world.write(i % 2, "flood \(i)")
            world.settle()
        }
        world.run(milliseconds: 60_000)
        #expect(world.clusters[2].replication.counters.adoptions == 2)
        #expect(world.states[2] == world.states[0])
        #expect(world.agrees)
    }

    @Test("is sent to two peers at once, and a third waits for its turn")
    func twoAtOnce() {
        var world = Self.old(.short(bytesPerMs: 1))
        world.hasNetwork = true
        for id in 3...5 as ClosedRange<UInt64> {
            world.add(ReplicaID(id))
            world.connect(0, world.clusters.count - 1)
        }
        world.settle()
        for _ in 0..<60 {
            world.run(milliseconds: 100)
            let active = world.clusters[0].replication.links.count { $0.phase.isSnapshotting }
            #expect(active <= 2)
        }
        world.run(milliseconds: 60_000)
        for i in 2...4 {
            #expect(world.states[i] == world.states[0])
            #expect(world.clusters[i].log.digest == world.clusters[0].log.digest)
        }
    }

    @Test("waits for a while if the sender's state covers entries that its disk has lost")
    func lackingHistory() throws {
        var absent = LinkWorld(3, profile: .fast, replication: .short())
        absent.write(2, "lost")
        var world = Self.old()
        try world.cover(absent.clusters[2].log.heads, at: 0)
        #expect(world.clusters[0].log.lacksHistory)
        world.add(ReplicaID(9))
        world.connect(0, 2)
        world.run(milliseconds: 200)
        #expect(world.clusters[0].replication.counters.snapshots == 0)
        world.run(milliseconds: 2_000)
        #expect(world.clusters[0].replication.counters.snapshots > 0)
    }

    @Test("that is interrupted ends at its sender, and another one is requested", arguments: [0, 300, 3_000])
    func brokenOff(afterMs: UInt64) {
        var world = Self.old(.short(bytesPerMs: 1))
        world.hasNetwork = true
        world.add(ReplicaID(3))
        world.connect(0, 2)
        world.run(milliseconds: afterMs)
        #expect(world.clusters[0].replication.links.contains { $0.phase.needsSnapshot })
        world.disconnect(0, 2)
        #expect(!world.clusters[0].replication.links.contains { $0.phase.needsSnapshot })
        #expect(world.clusters[2].replication.counters.adoptions == 0)
        world.run(milliseconds: 20_000)
        #expect(world.clusters[2].replication.counters.adoptions == 1)
        #expect(world.states[2] == world.states[0])
        #expect(world.agrees)
    }

    @Test("includes concurrent writes in the final state, even if they exceed the new node's log limit")
    func beside() {
        var world = Self.old(.short(bytesPerMs: 1))
        world.hasNetwork = true
        world.add(ReplicaID(3), replication: .short(8))
        world.run(milliseconds: 1_000)
        for i in 0..<100 { world.write(1, "pushed \(i)") }
        world.settle()
        #expect(world.clusters[2].replication.counters.adoptions == 0)
        world.run(milliseconds: 20_000)
        #expect(world.states[2] == world.states[0] && world.states[2].count == 400)
        #expect(world.clusters[2].log.heldEntries < 20)
        #expect(world.agrees)
    }

    @Test("lists retired logs for a node that never read them")
    func retired() {
        var settings = Replication.Settings.short()
        settings.retention.memoryMs = 600_000
        var world = LinkWorld(0, profile: .fast)
        world.hasNetwork = true
        for id in 1...3 as ClosedRange<UInt64> { world.add(ReplicaID(id), replication: settings) }
        world.run(milliseconds: 1_000)
        for i in 0..<300 { world.write(i % 3, "line \(i)") }
        world.run(milliseconds: 1_000)
        world.restart(2, as: ReplicaID(44), replication: settings)
        world.run(milliseconds: 8_000)
        #expect(world.clusters[0].replication.retiredCount == 1)
        #expect(world.clusters[2].replication.retiredCount == 1)
        #expect(world.clusters[2].log.vector[ReplicaID(3)] == 0)
        #expect(world.clusters[2].log.hasRead(ReplicaID(3), 100))
        #expect(world.states[2] == world.states[0])
        #expect(world.agrees)
    }
}
