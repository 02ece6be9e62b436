import CRDT
import Testing

@testable import Gossip

private let (ada, bob) = (ReplicaID(1), ReplicaID(2))

extension Heads {
    fileprivate var encoded: [UInt8] {
        var bytes: [UInt8] = []
        encode(into: &bytes)
        return bytes
    }
}

extension ReplicatedLog {
    fileprivate func stamp(at position: Int) -> HybridTimestamp {
        HybridTimestamp(time: record(at: position).time, replica: replica(in: Int(record(at: position).slot)))
    }
}

extension Cluster {
    /// Appends an entry that another node holds.
    fileprivate mutating func restore(_ position: Int, of log: ReplicatedLog, gaps: Gaps, now: Instant) throws
        -> Restored
    {
        try log.read(position) { entry throws(DecodeError) in
            try restore(log.stamp(at: position).replica, log.record(at: position).sequence, entry, gaps: gaps, now: now)
        }
    }
}

@Suite("The causal context")
struct CausalContextTests {
    /// The log of a node that has written five entries, and a node without entries.
    private let source: ReplicatedLog
    private var receiver: Cluster
    private let now: Instant

    init() {
        var world = LinkWorld(2)
        for i in 0..<5 { world.write(0, "entry \(i)") }
        (source, receiver, now) = (world.clusters[0].log, world.clusters[1], world.now)
    }

    private var coveredCount: Int { (0..<5).count { receiver.log.heads.context.covers(source.stamp(at: $0)) } }

    @Test("covers exactly the entries that were applied")
    mutating func prefix() throws {
        for position in 0..<5 {
            #expect(coveredCount == position)
            #expect(try receiver.restore(position, of: source, gaps: .block, now: now) == .at(position))
        }
        #expect(coveredCount == 5)
        #expect(try receiver.restore(2, of: source, gaps: .block, now: now) == .known)
    }

    @Test("stops at a hole, until a snapshot brings the effects of the lost entries")
    mutating func hole() throws {
        _ = try receiver.restore(0, of: source, gaps: .block, now: now)
        #expect(try receiver.restore(3, of: source, gaps: .block, now: now) == .blocked)
        for position in 3..<5 { _ = try receiver.restore(position, of: source, gaps: .close, now: now) }
        #expect(receiver.log.head(of: ada) == 5 && receiver.log.digest != source.digest)
        #expect(coveredCount == 1)
        try receiver.cover(source.heads, now: now)
        receiver.settleHistory()
        #expect(coveredCount == 5 && receiver.log.digest == source.digest)
    }

    @Test("of a snapshot marks its entries as history; missing history leaves a gap", arguments: [0, 2, 5])
    mutating func history(supplied: Int) throws {
        try receiver.cover(source.heads, now: now)
        #expect(coveredCount == 5 && receiver.log.isHistory(ada, 5) && !receiver.log.isHistory(ada, 6))
        for position in 0..<supplied { _ = try receiver.restore(position, of: source, gaps: .block, now: now) }
        #expect(receiver.log.lacksHistory == (supplied < 5))
        receiver.settleHistory()
        #expect(coveredCount == 5 && receiver.log.digest == source.digest)
        #expect(receiver.log.gaps(behind: VersionVector()).map { Int($0.from) } == (supplied < 5 ? [supplied + 1] : []))
        #expect(receiver.nextStamp(now: now) > source.stamp(at: 4))
    }

    @Test("of an older snapshot changes nothing")
    mutating func olderSnapshot() throws {
        var older = Heads()
        for position in 0..<5 {
            _ = try receiver.restore(position, of: source, gaps: .block, now: now)
            if position == 1 { older = receiver.log.heads }
        }
        try receiver.cover(older, now: now)
        receiver.settleHistory()
        #expect(receiver.log.heads.encoded == source.heads.encoded)
    }

    @Test("for a join leaves out a log that either side shows to be forked", arguments: [2, 5, 9])
    func forkInJoin(length: Int) {
        var clone = LinkWorld(1)
        for i in 0..<length { clone.write(0, "other \(i)") }
        var branch = clone.clusters[0].log
        // Tips at different numbers cannot reveal the fork, but one side may know of it.
        if length != 5 { branch.markForked(branch.mine) }
        for (mine, theirs) in [(source.heads, branch.heads), (branch.heads, source.heads)] {
            #expect(!mine.context(forJoinWith: theirs).covers(source.stamp(at: 0)))
        }
        for other in [source.heads, receiver.log.heads] {
            #expect(source.heads.context(forJoinWith: other) == source.heads.context)
        }
    }

    @Test("of a snapshot reveals a fork at the same number, and then covers neither branch")
    mutating func fork() throws {
        var clone = LinkWorld(1)
        for i in 0..<5 { clone.write(0, "other \(i)") }
        for heads in [source.heads, clone.clusters[0].log.heads, source.heads] {
            try receiver.cover(heads, now: now)
            receiver.settleHistory()
        }
        #expect(coveredCount == 0 && receiver.log.head(of: ada) == 5)
    }
}

@Suite("The heads of a snapshot")
struct HeadsTests {
    /// Heads with a lead, a retired log, and a log whose id is not that of its node.
    private static func sample() -> Heads {
        var world = LinkWorld(1)
        world.add(ReplicaID(9), aheadMs: 60_000)
        world.linkAll()
        for i in 0...1 { world.write(i, "first log") }
        world.settle()
        world.restartFromDisk(0)
        world.write(0, "second log")
        return world.clusters[0].log.heads
    }

    /// Sends heads to the node `bob`, which may have accepted the start of a snapshot.
    private static func deliver(_ body: [UInt8], isExpected: Bool = true) -> LinkWorld {
        var world = LinkWorld(2)
        let link = world.connect(0, 1)
        world.settle()
        for (type, body) in (isExpected ? [(.snapshot, [0])] : []) + [(Frame.FrameType.heads, body)] {
            var frame: [UInt8] = []
            let start = Frame.begin(type, into: &frame)
            frame += body
            _ = Frame.end(start, into: &frame)
            world.give(.linkFrame(link), frame, to: 1)
        }
        return world
    }

    @Test("carry the logs with their nodes, leads and retirements")
    func roundTrip() {
        let heads = Self.sample()
        let log = Self.deliver(heads.encoded).clusters[1].log
        #expect(log.heads.context == heads.context)
        #expect(log.leads == heads.leads && heads.leads != Leads())
        #expect(log.isRetired(ada) && log.vector[ada] == 0)
        #expect(log.allLogs(of: ada).count == 2 && log.namedLogs(of: ada).count == 1)
    }

    @Test("change nothing without the start of a snapshot")
    func unexpected() {
        let world = Self.deliver(Self.sample().encoded, isExpected: false)
        #expect(world.clusters[1].log.heads.logs.isEmpty)
        #expect(world.isLinked(0, 1), "they may belong to an aborted snapshot")
    }

    @Test("never advance the receiver's own log")
    func ownLog() {
        var clone = LinkWorld(2)
        clone.write(1, "written by a clone")
        let world = Self.deliver(clone.clusters[1].log.heads.encoded)
        #expect(world.clusters[1].replication.counters.adoptions == 1)
        #expect(world.clusters[1].log.head(of: bob) == 0)
    }

    @Test("close the link and change nothing if they are truncated or invalid")
    func malformed() {
        func body(_ logs: [ReplicaID] = [ada], sequence: UInt64 = 9, time: UInt64 = 1, floor: UInt64 = 4) -> [UInt8] {
            var heads = Heads()
            heads.logs = logs.map {
                Heads.Log(
                    replica: $0, node: $0, tip: .init(sequence: sequence, time: time, hash: 7), floor: floor,
                    floorHash: 7)
            }
            return heads.encoded
        }
        #expect(Self.deliver(body()).clusters[1].log.head(of: ada) == 9)
        let valid = Self.sample().encoded
        let invalid = [
            body(floor: 0), body(floor: 11), body(floor: .max), body(sequence: 0, floor: 1), body(sequence: .max),
            body(time: HybridTimestamp.endOfTime), body([ReplicaID(7), ada]), body([ada, ada]),
        ]
        for body in invalid + (0..<valid.count).map({ Array(valid[..<$0]) }) {
            let world = Self.deliver(body)
            #expect(world.clusters[1].replication.counters.badFrames == 1, "\(body)")
            #expect(world.clusters[1].log.heads.logs.isEmpty && world.clusters[1].replication.retiredCount == 0)
            #expect(!world.isLinked(1, 0))
        }
    }
}
