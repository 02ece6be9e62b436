import CRDT
import Testing

@testable import Gossip

/// A hello with every field set.
private func sampleHello() -> Hello {
    var log = ReplicatedLog(me: ReplicaID(3), retention: .init(bytes: 1 << 20))
    for text in ["one", "two"] { _ = log.write(.event, time: 5, body: Array(text.utf8).span.bytes) }
    let slot = log.slot(of: ReplicaID(1))
    log.skip(slot: slot, to: 300, hash: 0xfeed)
    let member = Member(
        replica: ReplicaID(3), name: "adä", gossip: Address(ipv4: 0x7f00_0001, port: 7946), http: "127.0.0.1:5000",
        incarnation: Incarnation(epoch: 300, counter: 2), isDurable: true, nonce: 0xabcd)
    let greeting = Mesh.Greeting(
        member: member, clockMs: 1_740_000_000_000, lastTime: 77 << 16, startedMs: 1_739_999_000_000)
    return Hello(cluster: "garden", greeting: greeting, log: log)
}

private func encoded(_ hello: Hello) -> [UInt8] {
    var bytes: [UInt8] = []
    hello.encode(into: &bytes)
    return bytes
}

private func frame(_ type: Frame.FrameType, _ body: [UInt8]) -> [UInt8] {
    var bytes: [UInt8] = []
    let start = Frame.begin(type, into: &bytes)
    bytes += body
    _ = Frame.end(start, into: &bytes)
    return bytes
}

/// Decodes the body of an `entries` frame into "replica/sequence:entry" strings.
private func entries(_ body: [UInt8]) throws(DecodeError) -> [String] {
    var cursor = ByteCursor(body.span.bytes)
    var reader = EntryReader()
    var found: [String] = []
    while let entry = try reader.next(&cursor, body.span.bytes) {
        let bytes = body.span.bytes.extracting(entry.range).withUnsafeBytes { Array($0) }
        found.append("\(entry.replica.rawValue)/\(entry.sequence):\(bytes)")
    }
    return found
}

@Suite("Link encoding")
struct LinkWireTests {
    @Test("A hello is encoded and decoded, and trailing fields of a newer version are skipped")
    func hello() throws {
        let hello = sampleHello()
        for bytes in [encoded(hello), encoded(hello) + [1, 2, 3]] {
            var cursor = ByteCursor(bytes.span.bytes)
            let read = try Hello(&cursor, bytes.span.bytes)
            #expect(read.protocols == Frame.protocols)
            #expect(read.cluster == "garden")
            #expect(read.member == hello.member)
            #expect(read.clockMs == hello.clockMs)
            #expect(read.lastTime == hello.lastTime)
            #expect(read.startedMs == 1_739_999_000_000)
            #expect(read.head == 2)
            #expect(read.vector == hello.vector)
            #expect(read.hashes == hello.hashes)
            #expect(read.hashes.first == 0xfeed)
            #expect(read.hashes.count == 2)
            #expect(read.evicted == VersionVector([ReplicaID(1): 299]))
        }
    }

    @Test("A truncated hello is refused")
    func helloCut() {
        let bytes = encoded(sampleHello())
        for cut in 0..<bytes.count {
            var cursor = ByteCursor(0..<cut)
            #expect(throws: DecodeError.truncated) { try Hello(&cursor, bytes.span.bytes) }
        }
    }

    @Test("A hello with another magic number or an inverted protocol range is refused")
    func helloRefused() {
        for (at, value) in [(0, 0x41), (3, 0x51), (4, 0xff)] as [(Int, UInt8)] {
            var bytes = encoded(sampleHello())
            bytes[at] = value
            var cursor = ByteCursor(bytes.span.bytes)
            #expect(throws: DecodeError.self) { try Hello(&cursor, bytes.span.bytes) }
        }
    }

    @Test("A frame carries its type and body, and a flipped bit at any position is detected")
    func frames() throws {
        let bytes = frame(.have, [9, 8, 7])
        let (type, cursor) = try Frame.open(bytes.span.bytes)
        #expect(type == .have)
        #expect(Array(bytes[cursor.offset..<cursor.end]) == [9, 8, 7])
        for bit in 0..<bytes.count * 8 {
            var flipped = bytes
            flipped[bit / 8] ^= 1 << UInt8(bit % 8)
            #expect(throws: DecodeError.badChecksum) { try Frame.open(flipped.span.bytes) }
        }
        for cut in 0..<bytes.count {
            #expect(throws: DecodeError.self) { try Frame.open(Array(bytes[..<cut]).span.bytes) }
        }
    }

    @Test("Entries are encoded and decoded: each log in order, interleaved as they were applied")
    func entriesRoundTrip() throws {
        var log = ReplicatedLog(me: ReplicaID(1), retention: .init(bytes: 1 << 20))
        var other = ReplicatedLog(me: ReplicaID(2), retention: .init(bytes: 1 << 20))
        var rng = SeededRandom(seed: 4)
        var expected: [String] = []
        for i in 0..<60 {
            var position = i
            if rng.below(3) == 0 {
                let theirs = other.write(.other, time: UInt64(i), body: Array("b\(i)".utf8).span.bytes)
                let slot = log.slot(of: other.me)
                position = other.read(theirs) { log.append(slot: slot, time: UInt64(i), entry: $0) }
            } else {
                position = log.write(.event, time: UInt64(i), body: Array("a\(i)".utf8).span.bytes)
            }
            let record = log.record(at: position)
            let bytes = log.read(position) { $0.withUnsafeBytes { Array($0) } }
            expected.append("\(log.replica(in: Int(record.slot)).rawValue)/\(record.sequence):\(bytes)")
        }
        var body: [UInt8] = []
        var writer = EntryWriter()
        #expect(writer.isEmpty)
        for position in 0..<60 { writer.append(position, of: log, into: &body) }
        #expect(!writer.isEmpty)
        #expect(try entries(body) == expected)

        // A cut between two items decodes as a shorter frame, which the checksum would reject. Any other cut fails to
        // decode.
        for cut in 0..<body.count {
            let read = try? entries(Array(body[..<cut]))
            #expect(read.map { expected.starts(with: $0) } ?? true)
        }
    }

    @Test(
        "Invalid entries are refused",
        arguments: [
            [1, 0], [2], [0], [0, 1, 0, 0, 0, 0, 0, 0, 0], [0, 1, 0, 0, 0, 0, 0, 0, 0, 0],
            [0, 1, 0, 0, 0, 0, 0, 0, 0, 1, 1, 5, 0],
            [0, 1, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1, 1, 0],
            [0, 1, 0, 0, 0, 0, 0, 0, 0, 1, 1, 0xff, 0xff, 0xff, 0xff, 0x7f],
        ] as [[UInt8]])
    func invalidEntries(body: [UInt8]) {
        #expect(throws: DecodeError.self) { try entries(body) }
    }

    @Test("The header of an entry of any kind is decoded, and the rest is its body")
    func entry() throws {
        var bytes: [UInt8] = []
        let causes = [
            VersionVector.Entry(replica: ReplicaID(5), sequence: 1), .init(replica: ReplicaID(4), sequence: 1 << 40),
        ]
        LogEntry.encodeHeader(kind: .init(rawValue: 60), time: 0x1234_5678, dependencies: causes, into: &bytes)
        let header = bytes.count
        bytes += [1, 2, 3]
        let entry = try LogEntry(bytes.span.bytes)
        #expect(entry.kind == EntryKind(rawValue: 60))
        #expect(entry.time == 0x1234_5678)
        #expect(entry.dependencyCount == 2)
        #expect(entry.body == header..<header + 3)
        for cut in 0..<header {
            #expect(throws: DecodeError.truncated) { try LogEntry(Array(bytes[..<cut]).span.bytes) }
        }
        var many: [UInt8] = Array(repeating: 0, count: 9)
        many.append(varint: UInt64(LogEntry.maximumDependencies) + 1)
        #expect(throws: DecodeError.tooLong(limit: LogEntry.maximumDependencies)) { try LogEntry(many.span.bytes) }
    }
}
