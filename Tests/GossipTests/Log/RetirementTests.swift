import CRDT
import Testing

@testable import Gossip

private let (ada, bob, cyd, dan) = (ReplicaID(1), ReplicaID(2), ReplicaID(3), ReplicaID(4))

private func at(_ replica: ReplicaID, _ sequence: UInt64) -> VersionVector.Entry {
    VersionVector.Entry(replica: replica, sequence: sequence)
}

private func vector(_ entries: VersionVector.Entry...) -> VersionVector {
    var vector = VersionVector()
    for entry in entries { vector.advance(entry.replica, to: entry.sequence) }
    return vector
}

extension ReplicatedLog {
    /// Notes a retirement as if its entry had been read.
    mutating func retire(_ log: ReplicaID, last: UInt64, by: VersionVector.Entry) {
        do {
            retire(try Retirement(Retirement.body(log, last: last).span.bytes, by: by))
        } catch {
            Issue.record(error)
        }
    }

    fileprivate mutating func adopt(_ replica: ReplicaID, ms: UInt64 = 1, count: Int = 1) {
        for _ in 0..<count {
            var bytes: [UInt8] = []
            LogEntry.encodeHeader(kind: .event, time: ms << 16, dependencies: [], into: &bytes)
            applyRetention()
            _ = append(slot: slot(of: replica), time: ms << 16, entry: bytes.span.bytes)
        }
    }

    /// The dependencies of an own entry written now.
    fileprivate mutating func dependenciesOfNext(ms: UInt64 = 1) -> [VersionVector.Entry] {
        applyRetention()
        let position = write(.event, time: ms << 16, body: [UInt8]().span.bytes)
        return read(position) { entry in
            guard let header = try? LogEntry(entry) else { return [] }
            var cursor = ByteCursor(header.dependencies)
            return (0..<header.dependencyCount).compactMap { _ in
                guard let replica = try? cursor.replica(entry), let sequence = try? cursor.varint(entry) else {
                    return nil
                }
                return VersionVector.Entry(replica: replica, sequence: sequence)
            }
        }
    }
}

@Suite("A retired log")
struct RetirementTests {

    @Test("is omitted from the vector if it ended as announced, and counts as read with its retirement")
    func compression() {
        var log = ReplicatedLog(me: ada, retention: .init())
        log.adopt(bob, count: 3)
        log.adopt(cyd, count: 2)
        log.retire(bob, last: 3, by: at(cyd, 2))
        #expect(log.vector == vector(at(cyd, 2)))
        #expect(log.hasRead(bob, 3) && log.head(of: bob) == 3)
        // A vector that omits bob covers his log only if it covers the retirement.
        #expect(log.head(of: bob, in: vector(at(cyd, 2))) == 3)
        #expect(log.head(of: bob, in: vector(at(cyd, 1))) == 0)
        #expect(log.head(of: bob, in: vector(at(bob, 2), at(cyd, 2))) == 3, "the retirement depends on the log")
        #expect(log.covers(vector(at(cyd, 2)), vector(at(bob, 3))))
        #expect(!log.covers(vector(at(cyd, 2)), vector(at(bob, 4))))
        #expect(!log.covers(vector(at(cyd, 1)), vector(at(bob, 1))))
    }

    @Test("appears neither in the digest nor in dependencies")
    func digest() {
        var (with, without) = (ReplicatedLog(me: ada, retention: .init()), ReplicatedLog(me: dan, retention: .init()))
        for _ in 0..<2 {
            with.adopt(cyd)
            without.adopt(cyd)
        }
        with.adopt(bob, count: 3)
        #expect(with.digest != without.digest)
        with.retire(bob, last: 3, by: at(cyd, 2))
        #expect(with.digest == without.digest)
        #expect(with.dependenciesOfNext() == [at(cyd, 2)])
    }

    @Test("returns to the vector if it has entries beyond its announced end")
    func beyond() {
        var log = ReplicatedLog(me: ada, retention: .init())
        log.adopt(bob, count: 3)
        log.retire(bob, last: 3, by: at(cyd, 1))
        #expect(log.vector[bob] == 0)
        log.adopt(bob)
        #expect(log.vector[bob] == 4)
        #expect(log.dependenciesOfNext() == [at(bob, 4)])
        log.retire(bob, last: 3, by: at(cyd, 2))
        #expect(log.vector[bob] == 4, "an earlier retirement changes nothing")
        log.retire(bob, last: 4, by: at(cyd, 3))
        #expect(log.vector[bob] == 0)
    }

    @Test("stays in the vector until it has been read to its end")
    func behind() {
        var log = ReplicatedLog(me: ada, retention: .init())
        log.adopt(bob, count: 2)
        log.retire(bob, last: 3, by: at(cyd, 1))
        #expect(log.vector[bob] == 2)
        #expect(!log.hasRead(bob, 3), "the entry itself is still to come")
        log.adopt(bob)
        #expect(log.vector[bob] == 0 && log.hasRead(bob, 3))
    }

    @Test("counts as read through a chain of retirements")
    func chain() {
        var log = ReplicatedLog(me: ada, retention: .init())
        log.adopt(bob, count: 3)
        log.adopt(cyd, count: 5)
        log.adopt(dan, count: 7)
        log.retire(bob, last: 3, by: at(cyd, 4))
        log.retire(cyd, last: 5, by: at(dan, 6))
        #expect(log.vector == vector(at(dan, 7)))
        #expect(log.head(of: bob, in: vector(at(dan, 6))) == 3)
        #expect(log.head(of: cyd, in: vector(at(dan, 6))) == 5)
        #expect(log.head(of: bob, in: vector(at(dan, 5))) == 0)
        log.retire(dan, last: 7, by: at(ada, 1))
        #expect(log.head(of: bob, in: vector(at(ada, 1))) == 3)
        #expect(log.expanded(vector(at(ada, 1))) == vector(at(ada, 1), at(bob, 3), at(cyd, 5), at(dan, 7)))
        #expect(log.expanded(vector(at(cyd, 4))) == vector(at(bob, 3), at(cyd, 4)))
    }

    @Test("is listed for a peer that lacks its retirement")
    func listedForPeer() {
        var log = ReplicatedLog(me: ada, retention: .init())
        for replica in [bob, cyd, dan] { log.adopt(replica, count: 3) }
        log.retire(bob, last: 3, by: at(cyd, 1))
        log.retire(cyd, last: 3, by: at(dan, 1))
        #expect(log.vector(forPeerAt: vector(at(dan, 1))) == vector(at(dan, 3)))
        #expect(log.vector(forPeerAt: vector(at(cyd, 2))) == vector(at(cyd, 3), at(dan, 3)))
        #expect(log.vector(forPeerAt: vector(at(bob, 3))) == vector(at(bob, 3), at(cyd, 3), at(dan, 3)))
    }

    @Test("frees its slot when no entry is remembered, and still counts as read")
    func slots() {
        var log = ReplicatedLog(me: ada, retention: .init(entries: 8))
        log.adopt(bob, ms: 1_000, count: 3)
        let slot = log.knownSlot(of: bob)
        log.retire(bob, last: 3, by: at(cyd, 1))
        #expect(log.knownSlot(of: bob) == slot, "its entries are still held")
        for i in 0..<20 as Range<UInt64> { log.adopt(dan, ms: 10_000 + i) }
        log.trim(clockMs: 700_000)
        #expect(log.knownSlot(of: bob) == nil)
        #expect(log.hasRead(bob, 3) && !log.hasRead(bob, 4))
        #expect(log.slot(of: ReplicaID(77)) == slot)
        #expect(log.head(of: ReplicaID(77)) == 0 && log.hash(of: slot!) == RunningHash.empty)
        #expect(log.slotCount == 3)
    }

    @Test("stays in the causal context, but a thousand of them in a row need only two dozen slots")
    func bounded() {
        var log = ReplicatedLog(me: ada, retention: .init(entries: 800))
        var (mostSlots, mostLogs, mostNamed) = (0, 0, 0)
        for life in 0..<1_000 as Range<UInt64> {
            let ms = 1_000_000 + life * 60_000
            let replica = ReplicaID(1_000 + life)
            log.adopt(replica, ms: ms, count: 5)
            log.retire(replica, last: 5, by: at(ada, log.head(of: 0) + 1))
            for _ in 0..<100 { _ = log.dependenciesOfNext(ms: ms) }
            log.trim(clockMs: ms)
            mostSlots = max(mostSlots, log.slotCount)
            mostLogs = max(mostLogs, log.logCount)
            mostNamed = max(mostNamed, log.vector.entries.count)
        }
        // Records are remembered for ten minutes, which is ten logs here. A slab or two hold a few more.
        #expect(mostSlots <= 24 && mostLogs <= 24)
        #expect(mostNamed == 1)
        #expect(log.heads.logs.count == 1_001 && log.hasRead(ReplicaID(1_000), 5))
    }

    @Test("is encoded and decoded; impossible numbers and a log that retires itself are refused")
    func wire() throws {
        let (body, by) = (Retirement.body(bob, last: 300), at(ada, 1))
        let read = try Retirement(body.span.bytes, by: by)
        #expect(read.log == bob && read.last == 300 && read.by == by)
        var malformed = (0..<body.count).map { Array(body[..<$0]) } + [Retirement.body(ada, last: 1)]
        for last in [0, 1 << 62, .max] as [UInt64] { malformed.append(Retirement.body(bob, last: last)) }
        for bytes in malformed {
            #expect(throws: DecodeError.self) { try Retirement(bytes.span.bytes, by: by) }
        }
    }

    @Test("is left by each run of an in-memory peer, and the cluster's state does not grow with restarts")
    func cluster() {
        var settings = Replication.Settings(retention: .init(entries: 40))
        settings.retention.memoryMs = 5_000
        var world = LinkWorld(0, profile: .fast)
        world.hasNetwork = true
        for id in 1...3 as ClosedRange<UInt64> { world.add(ReplicaID(id), replication: settings) }
        world.run(milliseconds: 2_000)
        var named: [Int] = []
        for life in 0..<25 as Range<UInt64> {
            for i in 0..<3 { for line in 0..<4 { world.write(i, "life \(life) line \(line) of \(i)") } }
            world.run(milliseconds: 500)
            world.restart(2, as: ReplicaID(100 + life), replication: settings)
            world.run(milliseconds: 3_500)
            named.append(world.clusters[0].log.vector.entries.count)
        }
        #expect(world.agrees)
        #expect(world.states[0] == world.states[1] && world.states[0] == world.states[2])
        #expect(world.clusters[0].replication.counters.retirements >= 24)
        #expect(named.max()! <= 4, "\(named)")
        for i in 0..<3 {
            #expect(world.clusters[i].log.logCount <= 12)
            #expect(world.clusters[i].replication.counters.faults == 0)
        }
    }
}
