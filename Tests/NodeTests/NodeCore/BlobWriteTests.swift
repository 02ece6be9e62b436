import Blobs
import CRDT
import Gossip
import JSON
import Testing

@testable import Engine
@testable import NodeCore

/// Node 0 has a blob, whose transfer to node 1 lasts until `finishTransfers`.
@Suite("Writes that refer to blobs")
struct BlobWriteTests {
    private var world = NodeWorld(clocksAheadMs: [])

    init() {
        world.hasNetwork = true
        for _ in 0..<2 { world.add(profile: .fast) }
        world.run(milliseconds: 3_000)
        world.nodes[1].blobs.isStalled = true
        upload(1, at: 0)
    }

    private mutating func upload(_ byte: UInt8, at i: Int) {
        let staged = world.nodes[i].blobs.stage([byte])
        #expect(world.send(i, Request.post("/api/blobs").attaching(BlobUpload.received(staged))).status == 201)
        world.run(milliseconds: 100)
    }

    private mutating func finishTransfers() {
        world.nodes[1].blobs.isStalled = false
        world.tick(1)
        world.run(milliseconds: 200)
    }

    private func event(_ number: Int, blob: UInt8? = nil) -> String {
        let file = blob.map { #"{"$blob":"\#(BlobFiles.file([$0], for: .operator).info.digest)"}"# } ?? "1"
        return #"{"id":"\#(id(number))","topic":"a","type":"t","source":"s","data":{"file":\#(file)}}"#
    }

    private mutating func batch(_ posts: [(connection: UInt64, body: String)]) {
        world.feed(
            batch: posts.map { (.request(RequestID($0.connection), .post("/api/events"), by: .local), $0.body) }, to: 1)
    }

    private func statuses(_ connection: UInt64 = 7) -> [UInt16] { world.responses(1, to: connection).map(\.status) }

    private func published() -> [Int] {
        world.sent[1].compactMap { message in (1...3).first { message.text.contains(#""ref":\#($0)"#) } }
    }

    @Test("Later commands of a session wait behind one that needs a blob")
    mutating func sessionOrder() {
        for session: UInt64 in [1, 2] { world.open(session, at: 1) }
        world.sendText(1, #"{"type":"publish","ref":1,"ack":"local","event":\#(event(1, blob: 1))}"#, to: 1)
        world.sendText(1, #"{"type":"publish","ref":2,"ack":"local","event":\#(event(2))}"#, to: 1)
        world.sendText(2, #"{"type":"publish","ref":3,"ack":"local","event":\#(event(3))}"#, to: 1)
        #expect(published() == [3])
        finishTransfers()
        #expect(published() == [3, 1, 2])
        #expect(!world.sent[1].contains { $0.text.contains(#""type":"error""#) })
    }

    @Test("A batch delays only the connections that need a blob, and keeps their order")
    mutating func batches() {
        batch([(7, event(1, blob: 1)), (8, event(2)), (7, "{"), (7, event(3, blob: 9)), (7, event(4))])
        #expect([statuses(7), statuses(8)] == [[], [201]])
        finishTransfers()
        #expect(statuses() == [201, 400, 422, 201])
    }

    @Test("A full gate refuses a write instead of holding it")
    mutating func overflow() {
        for connection in UInt64(100)..<132 {
            let held = BlobGate.Held(
                input: .tick, bytes: Array(repeating: 0, count: 1 << 20), since: world.now, missing: [])
            world.tamper(1) { _ = $0.gate.hold(held, of: .request(RequestID(connection)), for: .operator) }
        }
        batch([(7, event(1, blob: 1))])
        #expect(statuses() == [503])
    }

    @Test("Overlapping writes all learn that a blob is unknown, but a later one does not rely on that")
    mutating func unknownBlob() {
        for connection: UInt64 in [7, 8] {
            batch([(connection, event(1, blob: 9))])
            world.run(milliseconds: 10)
        }
        finishTransfers()
        #expect(statuses(7) + statuses(8) == [422, 422])
        world.nodes[1].blobs.isStalled = true
        batch([(9, event(1, blob: 9))])
        world.run(milliseconds: 31_000)
        #expect(statuses(9) == [503])
    }

    @Test("A peer counts towards a level only with the blob, which delays no other write", arguments: [true, false])
    mutating func acknowledgement(arrives: Bool) {
        for (connection, body) in [(RequestID(7), event(1, blob: 1)), (RequestID(8), event(2))] {
            world.feed(.request(connection, .post("/api/events"), by: .local, ack: .memory(2)), Array(body.utf8), to: 0)
        }
        world.run(milliseconds: 200)
        #expect(world.responses(0).isEmpty)
        #expect(world.responses(0, to: 8).map(\.status) == [201])
        if arrives { finishTransfers() }
        world.run(milliseconds: world.nodes[0].engine.kernel.settings.ackTimeoutMs + 10_000)
        #expect(world.responses(0).map(\.status) == [arrives ? 201 : 504])
        #expect(world.nodes.map { $0.engine.blobs.copies.isIdle } == [true, true])
    }

    @Test("A node leaves as soon as a peer has its blobs")
    mutating func departure() {
        world.feed(.leave, [], to: 0)
        world.run(milliseconds: 1_000)
        #expect(world.nodes.map { $0.engine.kernel.isLeaving } == [false, false])
        finishTransfers()
        #expect(world.nodes.map { $0.engine.kernel.isLeaving } == [true, false])
    }

    @Test("One node stays healthy while both copy the blobs of a partition")
    mutating func mutualBacklog() {
        finishTransfers()
        world.cutOff = [1]
        upload(2, at: 0)
        upload(3, at: 1)
        for node in world.nodes { node.blobs.isStalled = true }
        world.cutOff = []
        world.run(milliseconds: 10_000)
        #expect(world.nodes.map { $0.engine.problem } == [nil, .copyingBlobs])
        finishTransfers()
        world.run(milliseconds: 5_000)
        #expect(world.nodes.map { $0.engine.problem } == [.copyingBlobs, nil])
    }
}
