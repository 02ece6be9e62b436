import CRDT
import Testing

@testable import Gossip

/// Two peers of which the second has all of the first's log, and the first writes that log again from the start,
/// as a clone of its process would.
private func restored() -> LinkWorld {
    var world = LinkWorld(2)
    world.connect(0, 1)
    world.settle()
    for i in 1...5 { world.write(0, "entry \(i)") }
    world.settle()
    world.restart(0, as: ReplicaID(1))
    return world
}

/// Two copies of log 99, equal up to the third entry and then different; each is read by one peer that the writer of
/// the other copy never met. Peer 0 has id 1, peer 1 has id 2.
private func forkedThirdParty(lengths: [Int]) -> LinkWorld {
    var world = LinkWorld(2)
    world.add(ReplicaID(99))
    world.add(ReplicaID(99))
    world.connect(0, 2)
    world.connect(1, 3)
    world.settle()
    for (reader, writer) in [(0, 2), (1, 3)] {
        for i in 1...lengths[reader] { world.write(writer, i <= 3 ? "both \(i)" : "\(writer) wrote \(i)") }
        world.settle()
        world.disconnect(reader, writer)
    }
    return world
}

@Suite("A forked log")
struct ForkTests {
    @Test("makes its writer begin a new log, whose entries reach the peer", arguments: [0, 1, 5, 9])
    func ownLog(length: Int) {
        var world = restored()
        for i in 0..<length { world.write(0, "another \(i)") }
        world.connect(0, 1)
        world.run(milliseconds: 5_000)
        #expect(world.forks[0] == [ReplicaID(1)])
        #expect(world.clusters[0].log.me != ReplicaID(1))
        world.write(0, "after the fork")
        world.run(milliseconds: 5_000)
        #expect(world.states[1].contains("after the fork"))
        #expect(world.clusters[1].log.node(of: world.clusters[0].log.me) == ReplicaID(1))
        #expect(world.clusters[0].log.vector == world.clusters[1].log.vector)
    }

    @Test("is detected by its writer when a peer sends more of it")
    func entriesOfOwn() {
        var world = LinkWorld(2)
        let link = world.connect(0, 1)
        world.settle()
        world.write(0, "mine")
        world.settle()
        var body: [UInt8] = []
        LogEntry.encodeHeader(kind: .event, time: 1 << 16, dependencies: [], into: &body)
        var frame: [UInt8] = []
        let start = Frame.begin(.entries, into: &frame)
        frame.append(0)
        frame.append(replica: ReplicaID(1))
        frame.append(varint: 2)
        frame.append(1)
        frame.append(varint: UInt64(body.count))
        frame += body
        _ = Frame.end(start, into: &frame)
        world.give(.linkFrame(link), frame, to: 0)
        #expect(world.forks[0] == [ReplicaID(1)])
        #expect(world.clusters[0].log.head(of: 0) == 1)
    }

    @Test("is reported by both readers, and their contexts no longer cover it", arguments: [[5, 5], [4, 9], [9, 4]])
    func thirdParty(lengths: [Int]) {
        var world = forkedThirdParty(lengths: lengths)
        let first = HybridTimestamp(time: world.clusters[0].log.record(at: 0).time, replica: ReplicaID(99))
        #expect(world.clusters[0].log.heads.context.covers(first))
        world.hasNetwork = true
        world.isDown = [2, 3]
        world.connect(0, 1)
        world.run(milliseconds: 10_000)
        for i in 0...1 {
            #expect(world.forks[i] == [ReplicaID(99)])
            #expect(world.lines[i].count { $0.severity == .error && $0.text.contains("cloned") } == 1)
            #expect(!world.clusters[i].log.heads.context.covers(first), "a join must not drop the other branch")
        }
        #expect(world.clusters[0].log.digest == world.clusters[1].log.digest)
        #expect(world.comparisons[0] > 0, "a comparison of the states brings the writes of the other branch")
    }

    @Test("is not reported if the copies are equal as far as both have read")
    func noFork() {
        var world = forkedThirdParty(lengths: [3, 2])
        world.connect(0, 1)
        world.settle()
        #expect(world.forks.joined().isEmpty)
        #expect(world.clusters[1].log.head(of: ReplicaID(99)) == 3)
        #expect(world.clusters.prefix(2).map(\.replication.counters.forks) == [0, 0])
    }

    @Test("is detected on an open link when probes carry different digests")
    func whileLinked() {
        var world = LinkWorld(0, profile: .fast)
        world.hasNetwork = true
        for id in 1...2 as ClosedRange<UInt64> { world.add(ReplicaID(id)) }
        world.run(milliseconds: 1_000)
        // A faulty writer sends each reader a different entry under the same sequence number.
        for (reader, text) in [(0, "one"), (1, "another")] {
            let link = world.linkID(0, 1)!
            world.give(.linkFrame(link), Self.frame(of: ReplicaID(99), 1, text), to: reader)
        }
        #expect(world.states[0] == ["one"] && world.states[1] == ["another"])
        world.run(milliseconds: 1_000)
        #expect(world.forks == [[ReplicaID(99)], [ReplicaID(99)]])
    }

    private static func frame(of replica: ReplicaID, _ sequence: UInt64, _ text: String) -> [UInt8] {
        var entry: [UInt8] = []
        LogEntry.encodeHeader(kind: .event, time: LinkWorld.startMs << 16, dependencies: [], into: &entry)
        entry += Array(text.utf8)
        var frame: [UInt8] = []
        let start = Frame.begin(.entries, into: &frame)
        frame.append(0)
        frame.append(replica: replica)
        frame.append(varint: sequence)
        frame.append(1)
        frame.append(varint: UInt64(entry.count))
        frame += entry
        _ = Frame.end(start, into: &frame)
        return frame
    }
}

@Suite("Two processes with one node id")
struct CloneTests {
    @Test("find each other, and the one that started later takes another id")
    func later() {
        for order in [[0, 1], [1, 0]] {
            var world = LinkWorld(0)
            world.add(ReplicaID(7))
            world.run(milliseconds: 500)
            world.add(ReplicaID(7))
            world.run(milliseconds: 500)
            world.connect(order[0], order[1])
            world.settle()
            #expect(world.renamed == [1])
            world.connect(0, 1)
            world.settle()
            for i in 0...1 { world.write(i, "from \(i)") }
            world.settle()
            #expect(world.agrees && world.states.map(\.count) == [2, 2])
        }
    }

    @Test("that started at the same moment are distinguished by their nonces")
    func sameMoment() {
        var world = LinkWorld(0)
        for _ in 0..<2 { world.add(ReplicaID(7)) }
        world.connect(0, 1)
        world.settle()
        #expect(world.renamed == [1])
    }

    @Test("learn of each other through a third node, and check")
    func throughThird() {
        var world = LinkWorld(0, profile: .fast)
        world.hasNetwork = true
        world.add(ReplicaID(1))
        world.add(ReplicaID(7))
        world.run(milliseconds: 2_000)
        world.add(ReplicaID(7))
        world.run(milliseconds: 3_000)
        #expect(world.renamed == [2])
    }

    @Test("try again soon if the first dial between them fails")
    func failedDial() {
        for third: UInt64 in [1, 9] {
            var world = LinkWorld(0, profile: .fast)
            (world.hasNetwork, world.unreachable) = (true, [[1, 2]])
            world.add(ReplicaID(third))
            world.add(ReplicaID(7))
            world.run(milliseconds: 2_000)
            world.add(ReplicaID(7))
            world.run(milliseconds: 1_000)
            world.unreachable = []
            world.run(milliseconds: 1_500)
            #expect(world.renamed == [2])
        }
    }

    @Test("do not include a node that meets itself")
    func mirror() {
        var world = LinkWorld(1)
        world.connect(0, 0)
        world.settle()
        #expect(world.renamed.isEmpty)
    }
}
