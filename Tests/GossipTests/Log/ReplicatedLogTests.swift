import CRDT
import Testing

@testable import Gossip

private let (ada, bob, cyd) = (ReplicaID(1), ReplicaID(2), ReplicaID(3))

extension ReplicatedLog {
    /// Writes an own entry of `count` bytes.
    fileprivate mutating func write(_ text: String, time: UInt64 = 1, count: Int = 0) -> Int {
        let body = Array(text.utf8) + Array(repeating: UInt8(ascii: "."), count: max(0, count - text.utf8.count))
        applyRetention()
        return write(.event, time: time, body: body.span.bytes)
    }

    /// Adopts the entry that another log holds at a position.
    fileprivate mutating func adopt(_ position: Int, from other: ReplicatedLog) -> Int {
        let record = other.record(at: position)
        let slot = slot(of: other.replica(in: Int(record.slot)))
        return other.read(position) { append(slot: slot, time: record.time, entry: $0) }
    }

    /// The dependencies recorded in an entry.
    fileprivate func dependencies(at position: Int) -> [VersionVector.Entry] {
        read(position) { entry in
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

    fileprivate func body(at position: Int) -> String {
        read(position) { entry in
            let body = (try? LogEntry(entry).body) ?? 0..<0
            return entry.extracting(body).withUnsafeBytes { String(decoding: $0, as: UTF8.self) }
        }
    }
}

@Suite("The logs")
struct ReplicatedLogTests {
    @Test("number entries by local position, and by sequence in each log")
    func numbering() {
        var mine = ReplicatedLog(me: ada, retention: .init(bytes: 1 << 20))
        var theirs = ReplicatedLog(me: bob, retention: .init(bytes: 1 << 20))
        #expect(mine.write("a1") == 0)
        #expect(theirs.write("b1") == 0)
        #expect(theirs.write("b2") == 1)
        #expect(mine.adopt(0, from: theirs) == 1)
        #expect(mine.write("a2") == 2)
        #expect(mine.adopt(1, from: theirs) == 3)

        #expect((0..<4).map { mine.body(at: $0) } == ["a1", "b1", "a2", "b2"])
        #expect(mine.head(of: ada) == 2)
        #expect(mine.head(of: bob) == 2)
        #expect(mine.head(of: cyd) == 0)
        #expect(mine.position(slot: 0, sequence: 2) == 2)
        #expect(mine.position(slot: 1, sequence: 2) == 3)
        #expect(mine.position(slot: 1, sequence: 3) == nil)
        #expect(mine.position(slot: 1, sequence: 0) == nil)
        #expect((mine.start, mine.end) == (0, 4))
    }

    @Test("have the same running hash at writer and reader, entry by entry")
    func hashChain() {
        var writer = ReplicatedLog(me: ada, retention: .init(bytes: 1 << 20))
        var reader = ReplicatedLog(me: bob, retention: .init(bytes: 1 << 20))
        var seen: Set<UInt64> = []
        for i in 0..<50 {
            let position = writer.write("entry \(i % 3)")
            _ = reader.adopt(position, from: writer)
            #expect(writer.hash(of: 0) == reader.hash(of: reader.slot(of: ada)))
            #expect(seen.insert(writer.hash(of: 0)).inserted, "the same text at another position gives another hash")
        }
    }

    @Test("record as dependencies exactly the entries read from other logs since the previous own entry")
    func dependencies() {
        var mine = ReplicatedLog(me: ada, retention: .init(bytes: 1 << 20))
        var (bobs, cyds) = (
            ReplicatedLog(me: bob, retention: .init(bytes: 1 << 20)),
            ReplicatedLog(me: cyd, retention: .init(bytes: 1 << 20))
        )
        for i in 1...3 { _ = (bobs.write("b\(i)"), cyds.write("c\(i)")) }
        let alone = mine.write("alone")
        #expect(mine.dependencies(at: alone) == [])
        _ = (mine.adopt(0, from: cyds), mine.adopt(0, from: bobs), mine.adopt(1, from: bobs))
        let both = mine.write("after three")
        #expect(
            Set(mine.dependencies(at: both)) == [
                VersionVector.Entry(replica: bob, sequence: 2), VersionVector.Entry(replica: cyd, sequence: 1),
            ])
        let idle = mine.write("nothing new")
        #expect(mine.dependencies(at: idle) == [])
        _ = mine.adopt(2, from: bobs)
        let more = mine.write("one more")
        #expect(mine.dependencies(at: more) == [VersionVector.Entry(replica: bob, sequence: 3)])
    }

    @Test("keep a digest of each log's head and contents, updated entry by entry")
    func digest() {
        func expected(_ log: ReplicatedLog) -> UInt64 {
            log.vector.entries.reduce(0) { sum, entry in
                let hash = log.knownSlot(of: entry.replica).map { log.hash(of: $0) } ?? 0
                return sum &+ XXH64.avalanche(entry.replica.rawValue ^ XXH64.avalanche(entry.sequence ^ hash))
            }
        }
        var rng = SeededRandom(seed: 5)
        var log = ReplicatedLog(me: ada, retention: .init(bytes: 1 << 20))
        #expect(log.digest == 0)
        var others = (2...5).map { ReplicatedLog(me: ReplicaID($0), retention: .init(bytes: 1 << 20)) }
        for i in 0..<300 {
            let other = Int(rng.below(4))
            switch rng.below(10) {
            case 0..<4: _ = log.write("mine")
            case 4..<9:
                let position = others[other].write("\(i)")
                // Only the next entry in sequence can be appended, so after a skip nothing is appended until the source
                // catches up.
                let slot = log.slot(of: others[other].me)
                if log.head(of: slot) == UInt64(position) { _ = log.adopt(position, from: others[other]) }
            default:
                let slot = log.slot(of: others[other].me)
                log.skip(slot: slot, to: log.head(of: slot) + rng.below(4), hash: rng.next())
            }
            #expect(log.digest == expected(log))
        }
        #expect(log.vector.entries.count == 5)
    }

    @Test("know the hash at each floor when a slab of many small entries is dropped")
    func floorHashes() {
        var log = ReplicatedLog(me: ada, retention: .init(entries: 400))
        var hashes: [UInt64] = [RunningHash.empty]
        for i in 0..<1_500 {
            _ = log.write("entry \(i)", count: 20)
            hashes.append(log.hash(of: 0))
            #expect(log.floorHash(of: 0) == hashes[Int(log.floor(of: 0)) - 1])
        }
        #expect(log.dropped > 1_000)
    }

    @Test("drop the oldest entries at their limit, and remember the hash at the floor")
    func limit() {
        let limit = 4 << 20
        var (log, whole) = (
            ReplicatedLog(me: ada, retention: .init(bytes: limit)),
            ReplicatedLog(me: ada, retention: .init(bytes: 1 << 30))
        )
        var hashes: [UInt64] = [RunningHash.empty]
        for i in 0..<60 {
            _ = (log.write("entry \(i)", count: 300_000), whole.write("entry \(i)", count: 300_000))
            hashes.append(whole.hash(of: 0))
            #expect(log.heldBytes <= limit + (2 << 20))
            #expect(log.end - log.start + log.dropped == i + 1)
        }
        let floor = log.floor(of: 0)
        #expect(floor > 1)
        #expect(UInt64(log.start) == floor - 1)
        #expect(log.floorHash(of: 0) == hashes[Int(floor) - 1])
        #expect(log.hash(of: 0) == whole.hash(of: 0))
        #expect(log.head(of: 0) == 60)
        #expect(log.position(slot: 0, sequence: floor - 1) == nil)
        #expect(log.body(at: log.position(slot: 0, sequence: floor)!).hasPrefix("entry \(floor - 1)."))
        #expect(log.body(at: log.end - 1).hasPrefix("entry 59."))
        #expect(whole.dropped == 0)
    }

    @Test("skip entries that no node holds any more, once and only forwards")
    func skip() {
        var log = ReplicatedLog(me: ada, retention: .init(bytes: 1 << 20))
        let slot = log.slot(of: bob)
        log.skip(slot: slot, to: 1, hash: 7)
        #expect(log.head(of: slot) == 0, "skipping to the first entry changes nothing")
        log.skip(slot: slot, to: 11, hash: 7)
        #expect(
            (log.head(of: slot), log.floor(of: slot), log.hash(of: slot), log.floorHash(of: slot)) == (10, 11, 7, 7))
        log.skip(slot: slot, to: 5, hash: 9)
        #expect((log.head(of: slot), log.hash(of: slot)) == (10, 7))
        #expect(log.position(slot: slot, sequence: 11) == nil)
    }

    @Test("keep the hash at the floor right when entries from before a skip are dropped later")
    func dropAfterSkip() {
        var source = ReplicatedLog(me: bob, retention: .init(bytes: 1 << 30))
        for i in 1...12 { _ = source.write("b\(i)", count: 10) }
        var hashes: [UInt64] = [RunningHash.empty]
        var replay = ReplicatedLog(me: cyd, retention: .init(bytes: 1 << 30))
        for position in 0..<12 {
            _ = replay.adopt(position, from: source)
            hashes.append(replay.hash(of: 1))
        }
        var log = ReplicatedLog(me: ada, retention: .init(bytes: 2 << 20))
        for position in 0..<3 { _ = log.adopt(position, from: source) }
        log.skip(slot: log.slot(of: bob), to: 8, hash: hashes[7])
        for position in 7..<12 { _ = log.adopt(position, from: source) }
        #expect(log.hash(of: 1) == hashes[12])
        #expect((0..<log.end).allSatisfy { log.holds($0) })
        #expect((0..<log.end).map { log.isServed($0) } == [false, false, false, true, true, true, true, true])
        for _ in 0..<2 where log.dropped == 0 { for _ in 0..<5 { _ = log.write("filler", count: 1 << 20) } }
        #expect(log.dropped >= 8)
        #expect(log.floor(of: 1) == 13)
        #expect(log.floorHash(of: 1) == hashes[12])
    }

    @Test("start with no log but their own")
    func empty() {
        let log = ReplicatedLog(me: ada, retention: .init(bytes: 1))
        #expect((0..<log.slotCount).map { log.replica(in: $0) } == [ada])
        #expect(log.vector == VersionVector())
        #expect(log.knownSlot(of: bob) == nil)
        #expect(log.floor(of: 0) == 1)
    }
}
