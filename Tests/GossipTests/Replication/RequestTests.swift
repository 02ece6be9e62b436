import CRDT
import Soak
import Testing

@testable import Gossip

/// A frame of entries of one log, from any number on. The last of them depends on `causes`.
private func frame(
    of replica: ReplicaID, from first: UInt64, _ entries: [(text: String, joins: Bool)],
    after causes: [VersionVector.Entry] = []
) -> [UInt8] {
    var frame: [UInt8] = []
    let start = Frame.begin(.entries, into: &frame)
    frame.append(0)
    frame.append(replica: replica)
    frame.append(varint: first)
    for (i, (text, joins)) in entries.enumerated() {
        var entry: [UInt8] = []
        LogEntry.encodeHeader(
            kind: .event, joinsPrevious: joins, time: LinkWorld.startMs << 16,
            dependencies: i == entries.count - 1 ? causes : [], into: &entry)
        entry += Array(text.utf8)
        frame.append(1)
        frame.append(varint: UInt64(entry.count))
        frame += entry
    }
    _ = Frame.end(start, into: &frame)
    return frame
}

/// Counts the `entries` frames.
private func entryFrames(_ frames: [[UInt8]]) -> Int {
    frames.count { (try? Frame.open($0.span.bytes).0) == .entries }
}

@Suite("A request")
struct RequestTests {
    // MARK: - Honest peers

    @Test("is sent in one frame, however large it is", arguments: [1, 2, 1_000])
    func oneFrame(count: Int) {
        var world = LinkWorld(2)
        world.linkAll()
        world.beginRequest(0)
        for i in 0..<count {
            world.write(0, Array("\(i) ".utf8) + Array(repeating: 46, count: 4_000))
            #expect(world.frames(0, 1).isEmpty)
        }
        world.endRequest(0)
        #expect(entryFrames(world.frames(0, 1)) == 1)
        world.write(0, "another")
        #expect(entryFrames(world.frames(0, 1)) == 2)
        world.deliver(0, 1)
        #expect(world.texts(1).count == count)
        world.settle()
        #expect(world.agrees)
    }

    @Test("may be empty or nested, and an unmatched end is ignored")
    func nested() {
        var world = LinkWorld(2)
        world.linkAll()
        world.endRequest(0)
        world.request(0, [])
        #expect(world.frames(0, 1).isEmpty)
        world.beginRequest(0)
        world.request(0, [])
        world.write(0, "a")
        world.request(0, ["b", "c"])
        #expect(world.frames(0, 1).isEmpty, "the outer request is still open")
        world.write(0, "d")
        world.endRequest(0)
        #expect(entryFrames(world.frames(0, 1)) == 1)
        world.write(0, "e")
        world.request(0, ["f", "g"])
        world.settle()
        let log = world.clusters[1].log
        #expect(world.texts(1) == ["a", "b", "c", "d", "e", "f", "g"])
        #expect((0..<7).map(log.joinsPrevious) == [false, true, true, true, false, false, true])
    }

    @Test("is applied atomically, for any arrival order")
    func everyOrder() {
        var world = LinkWorld(3)
        world.linkAll()
        world.write(0, "cause")
        world.deliver(0, 1)
        world.request(1, ["x1", "x2", "x3"])
        world.request(0, ["y1", "y2"])
        world.deliver(0, 1)
        world.request(1, ["z1", "z2"])
        world.watchesRequests = true
        let count = world.everyInterleaving(of: [0, 1], to: 2) { world in
            let texts = world.texts(2)
            for (letter, size) in [("x", 3), ("y", 2), ("z", 2)] {
                #expect([0, size].contains(texts.count { $0.hasPrefix(letter) }), "\(texts)")
            }
        } end: { world in
            #expect(world.texts(2).count == 8)
            #expect(world.clusters[2].replication.waitingBytes == 0)
            #expect(world.tornRequests == 0)
        }
        #expect(count == 6)
    }

    @Test(
        "stays whole through repairs, restarts, short logs and snapshots", arguments: UInt64(1)...Soak.share(2, of: 4))
    func randomFaults(seed: UInt64) {
        var rng = SeededRandom(seed: seed)
        let settings = Replication.Settings(retention: .init(entries: seed % 2 == 0 ? 60 : .max))
        var world = LinkWorld(3, profile: .fast, replication: settings)
        world.hasNetwork = true
        world.linkAll()
        world.watchesRequests = true
        var nextID: UInt64 = 4
        for round in 0..<150 {
            let i = Int(rng.below(3))
            switch rng.below(12) {
            case 0..<6:
                // Some requests exceed the target size of a frame.
                let size = rng.below(8) == 0 ? 30_000 : 10
                world.beginRequest(i)
                for part in 0..<rng.below(12) {
                    world.write(i, Array("\(round)/\(part) ".utf8) + Array(repeating: 46, count: size))
                }
                world.endRequest(i)
            case 6: world.write(i, "alone \(round)")
            case 7: world.disconnect(i, (i + 1) % 3)
            case 8 where round % 5 == 0:
                world.run(milliseconds: 2_000)
                world.restart(i, as: ReplicaID(nextID), replication: settings)
                world.run(milliseconds: 2_000)
                nextID += 1
            default: world.run(milliseconds: rng.below(300))
            }
        }
        world.run(milliseconds: 10_000)
        #expect(world.tornRequests == 0)
        let agrees = world.agrees
        #expect(agrees)
        #expect(world.clusters.allSatisfy { $0.replication.counters.faults == 0 })
    }

    @Test("is dropped whole by the retention")
    func retention() {
        var log = ReplicatedLog(me: ReplicaID(1), retention: .init(bytes: 40_000, entries: 100))
        var starts: Set<Int> = []
        for request in 0..<200 {
            for part in 0..<30 {
                log.applyRetention()
                _ = log.write(
                    .event, joinsPrevious: part > 0, time: UInt64(request) << 16, body: Array("entry".utf8).span.bytes)
            }
            starts.insert(log.start)
            #expect(!log.joinsPrevious(log.start))
            #expect(log.heldEntries < 200)
        }
        #expect(starts.count > 20)
    }

    @Test("stays whole at a node that receives a snapshot while writes continue")
    func snapshot() {
        var settings = Replication.Settings(retention: .init(entries: 40))
        settings.snapshotBytesPerMs = 1
        var world = LinkWorld(1, profile: .fast, replication: settings)
        for i in 0..<100 { world.request(0, ["\(i) a", "\(i) b"]) }
        world.add(ReplicaID(2), replication: settings)
        world.connect(0, 1)
        world.run(milliseconds: 100)
        #expect(world.clusters[0].replication.links[0].phase.needsSnapshot)
        world.watchesRequests = true
        var count = 100
        while world.clusters[1].replication.counters.adoptions == 0, count < 10_000 {
            // Some are so large that each is a frame of its own.
            let size = count % 20 == 0 ? 60_000 : 10
            world.beginRequest(0)
            for part in ["a", "b"] {
                world.write(0, Array("\(count) \(part) ".utf8) + Array(repeating: 46, count: size))
            }
            world.endRequest(0)
            world.run(milliseconds: 1)
            count += 1
        }
        #expect(count > 150)
        #expect(world.tornRequests == 0 && world.states[1].count.isMultiple(of: 2))
        world.run(milliseconds: 1_000)
        let agrees = world.agrees
        #expect(agrees)
    }

    @Test("stays atomic after its node restores the log from disk")
    func restored() throws {
        var world = LinkWorld(1)
        world.write(0, "alone", by: "ada")
        world.request(0, ["one", "two", "three"])
        let log = world.clusters[0].log
        world.add(ReplicaID(1))
        var cluster = world.clusters[1]
        cluster.beginLog(ReplicaID(2))
        for position in log.start..<log.end {
            let restored = try log.read(position) { entry throws(DecodeError) in
                try cluster.restore(log.me, log.record(at: position).sequence, entry, gaps: .block, now: world.now)
            }
            #expect(restored == .at(position))
        }
        #expect((0..<4).map(cluster.log.joinsPrevious) == [false, false, true, true])
        #expect(cluster.log.digest == log.digest)
    }

    // MARK: - Faulty peers

    /// Frames of log 99 that split a request, and the number of entries that must be visible after each.
    struct Cut: Sendable, CustomTestStringConvertible {
        let testDescription: String
        let frames: [[UInt8]]
        let seen: [Int]
    }

    private static let faulty = ReplicaID(99)
    private static let cause = VersionVector.Entry(replica: ReplicaID(98), sequence: 1)
    private static let cuts = [
        Cut(
            testDescription: "a join bit on the first entry of a log",
            frames: [frame(of: faulty, from: 1, [("a", true), ("b", true)])], seen: [2]),
        Cut(
            testDescription: "a request cut by the end of a frame",
            frames: [
                frame(of: faulty, from: 1, [("a", false), ("b", true)]),
                frame(of: faulty, from: 3, [("c", true), ("d", false)]),
            ], seen: [2, 4]),
        Cut(
            testDescription: "the second part before the first",
            frames: [
                frame(of: faulty, from: 3, [("c", true), ("d", true)]),
                frame(of: faulty, from: 1, [("a", false), ("b", true)]),
            ], seen: [0, 4]),
        Cut(
            testDescription: "a part again, and more",
            frames: [
                frame(of: faulty, from: 1, [("a", false), ("b", true)]),
                frame(of: faulty, from: 1, [("a", false), ("b", true), ("c", true)]),
            ], seen: [2, 3]),
        Cut(
            testDescription: "a part that waits, and the rest of it",
            frames: [
                frame(of: faulty, from: 1, [("a", false), ("b", true)], after: [cause]),
                frame(of: faulty, from: 3, [("c", true)]),
                frame(of: ReplicaID(98), from: 1, [("cause", false)]),
            ], seen: [0, 0, 4]),
        Cut(
            testDescription: "a part that is there, and a rest that waits",
            frames: [
                frame(of: faulty, from: 1, [("a", false)]),
                frame(of: faulty, from: 2, [("b", true), ("c", true)], after: [cause]),
                frame(of: ReplicaID(98), from: 1, [("cause", false)]),
            ], seen: [1, 1, 4]),
    ]

    @Test("that a faulty peer splits in two blocks no node", arguments: cuts)
    func cut(_ cut: Cut) {
        var world = LinkWorld(3)
        world.linkAll()
        let link = world.linkID(0, 1)!
        for (frame, seen) in zip(cut.frames, cut.seen) {
            world.give(.linkFrame(link), frame, to: 0)
            #expect(world.texts(0).count == seen)
        }
        #expect(world.clusters[0].replication.waitingBytes == 0)
        #expect(world.isLinked(0, 1))
        // A repair delivers all of the entries.
        world.run(milliseconds: 30_000)
        #expect(world.agrees)
        #expect(world.texts(2).count == cut.seen.last)
    }

    @Test("with a malformed entry is refused as a whole")
    func malformed() {
        var world = LinkWorld(2)
        world.linkAll()
        var frame = frame(of: Self.faulty, from: 1, [("a", false), ("b", true)])
        // Truncate the last entry inside its header.
        frame.removeLast(6)
        let length = frame.lastIndex(of: 11)!
        frame[length] -= 6
        _ = Frame.end(0, into: &frame)
        world.give(.linkFrame(world.linkID(0, 1)!), frame, to: 0)
        #expect(world.texts(0).isEmpty)
        #expect(world.clusters[0].replication.counters.badFrames == 1)
        #expect(!world.isLinked(0, 1))
    }

    @Test("is buffered entirely or not at all")
    func buffer() {
        var buffer = ReorderBuffer(limitBytes: 1_000)
        let frame = Array(repeating: UInt8(0x80), count: 600)
        func request(_ numbers: ClosedRange<UInt64>, each bytes: Int) -> [ReceivedEntry] {
            numbers.map { .sample($0, 0..<bytes) }
        }
        buffer.keep(slot: 0, request(5...7, each: 200), of: frame.span.bytes)
        #expect(buffer.heldBytes > 600 && buffer.request(slot: 0, after: 4) == 5..<8)
        buffer.keep(slot: 0, request(8...9, each: 10), of: frame.span.bytes)
        #expect(buffer.dropped == 2 && buffer.request(slot: 0, after: 4) == 5..<8)
        buffer.keep(slot: 0, request(5...7, each: 200), of: frame.span.bytes)
        #expect(buffer.dropped == 2, "a duplicate needs no space")
        #expect(buffer.request(slot: 0, after: 7).isEmpty && buffer.request(slot: 1, after: 4).isEmpty)
    }
}

@Suite("The writer of an entry")
struct EntryWriterNameTests {
    @Test(
        "is decoded together with the request flag",
        arguments: ["", "ada", "Jürgen", String(repeating: "x", count: 255)])
    func roundTrip(name: String) throws {
        for joins in [false, true] {
            var bytes: [UInt8] = []
            LogEntry.encodeHeader(
                kind: .init(rawValue: 63), joinsPrevious: joins, time: 9,
                dependencies: [VersionVector.Entry(replica: ReplicaID(5), sequence: 300)], by: name, into: &bytes)
            let header = bytes.count
            bytes += [1, 2, 3]
            let entry = try LogEntry(bytes.span.bytes)
            #expect(entry.kind.rawValue == 63 && entry.joinsPrevious == joins && entry.time == 9)
            #expect(String(decoding: bytes[entry.by], as: UTF8.self) == name)
            #expect(entry.body == header..<header + 3)
            for cut in 0..<header {
                #expect(throws: DecodeError.truncated) { try LogEntry(Array(bytes[..<cut]).span.bytes) }
            }
        }
    }

    @Test(
        "is refused if it is too long, empty or not valid text",
        arguments: [
            ([0x80, 0x02] + Array(repeating: 65, count: 256), .tooLong(limit: 255)),
            ([0], .badValue(field: "by")),
            ([1, 0xff], .badValue(field: "by")),
            ([2, 0xc3], .truncated),
            ([0x83, 0x00, 65, 65, 65], .badInteger),
            ([], .truncated),
        ] as [([UInt8], DecodeError)])
    func hostile(by: [UInt8], error: DecodeError) {
        let bytes: [UInt8] = [0x41] + Array(repeating: 0, count: 9) + by
        #expect(throws: error) { try LogEntry(bytes.span.bytes) }
    }

    @Test("is replicated to every peer")
    func travels() throws {
        var world = LinkWorld(2)
        world.linkAll()
        world.write(0, "said", by: "ada")
        world.write(0, "done")
        world.settle()
        let log = world.clusters[1].log
        let names = try (0..<2).map { position in
            try log.read(position) { entry throws(DecodeError) in
                let by = try LogEntry(entry).by
                return entry.extracting(by).withUnsafeBytes { String(decoding: $0, as: UTF8.self) }
            }
        }
        #expect(names == ["ada", ""])
        #expect(world.texts(1) == ["said", "done"] && world.agrees)
    }
}
