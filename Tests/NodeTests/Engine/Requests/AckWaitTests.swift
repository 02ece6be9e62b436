import CRDT
import Soak
import Testing
@testable import Events
@testable import Graph

@testable import Chats
@testable import Engine
@testable import Gossip
@testable import JSON
@testable import Mailboxes
@testable import NodeCore
@testable import ServiceKit

@Suite("Writes that wait for an acknowledgement level")
struct AckWaitTests {
    @Test("get the level reached so far from a node that takes a new id or leaves")
    func ending() throws {
        for leaves in [false, true] {
            var world = NodeWorld.linked(3)
            world.open(1, at: 0)
            world.silent = [2]
            #expect(world.write(0, "mem:3", event(1)) == nil)
            world.sendText(1, #"{"type":"publish","ref":"r","ack":"mem:3","event":\#(event(2))}"#, to: 0)
            world.deliver()
            if leaves {
                world.feed(.leave, [], to: 0)
                world.deliver()
                #expect(world.responses(0).isEmpty, "the write is not replicated yet")
                world.tick(0, afterMs: 2_500)
                world.tick(0, afterMs: 2_499)
            } else {
                world.takeNewID(0)
            }
            let response = try #require(world.responses(0).first)
            #expect(response.status == 504 && response.ack == "mem:2")
            #expect(response.message.contains(leaves ? "is leaving the cluster" : "has taken a new id"))
            #expect(response.message.contains("only 2 of 3 nodes held the write (n0, this node, n1)"))
            let sentTexts =
                world.sent[0].last { $0.session == SessionID(1) && $0.text.contains("\"error\"") }?.text ?? ""
            #expect(
                sentTexts.hasPrefix(
                    #"{"type":"error","ref":"r","id":"\#(id(2))","code":"ack_timeout","message":"written, but not"#))
            world.tick(0, afterMs: 60_000)
            #expect(world.responses(0).count == 1)
            #expect(world.metric(0, "ack_waiting") == 0)
        }
    }

    @Test("are forgotten when their client disconnects, and their data stays")
    func abandoned() {
        var world = NodeWorld.linked(2)
        world.open(1, at: 0)
        world.open(2, at: 0)
        #expect(world.write(0, as: 8, "mem:2") == nil)
        #expect(world.write(0, as: 9, "mem:2") == nil)
        for session in [1, 2] {
            world.sendText(UInt64(session), #"{"type":"publish","ref":1,"ack":"mem:2","event":\#(anyEvent)}"#, to: 0)
        }
        #expect(world.metric(0, "ack_waiting") == 4)
        world.feed(.requestAbandoned(RequestID(8)), [], to: 0)
        world.close(1, at: 0)
        #expect(world.metric(0, "ack_waiting") == 2)
        world.deliver()
        #expect(world.responses(0, to: 8).isEmpty && world.responses(0, to: 9).count == 1)
        #expect(world.sent[0].map(\.session) == [SessionID(2)])
        #expect(world.written(0) == 4)
    }

    @Test("on /ws are acknowledged one by one, in any order")
    func sessions() throws {
        var world = NodeWorld.linked(3)
        world.open(1, at: 0)
        world.silent = [2]
        for (ref, ack) in [("a", #""mem:3""#), ("b", #""mem:2""#), ("d", #""local""#), ("e", "1")] {
            world.sendText(1, #"{"type":"publish","ref":"\#(ref)","ack":\#(ack),"event":\#(anyEvent)}"#, to: 0)
        }
        world.sendText(1, #"{"type":"publish","ack":null,"event":\#(event(6))}"#, to: 0)
        func sentTexts(_ world: NodeWorld) -> [String] { world.sent[0].map(\.text) }
        #expect(
            sentTexts(world).count == 2 && sentTexts(world).allSatisfy { !$0.contains("ack") }, "d and e do not wait"
        )
        world.deliver()
        #expect(sentTexts(world).count == 4)
        #expect(sentTexts(world)[2].hasPrefix(#"{"type":"published","ref":"b","id":""#))
        #expect(sentTexts(world)[2].hasSuffix(#"","ack":"mem:2"}"#))
        #expect(sentTexts(world)[3] == #"{"type":"published","id":"\#(id(6))","ack":"mem:2"}"#)
        world.tick(0, afterMs: 5_000)
        let late = try #require(sentTexts(world).last)
        #expect(late.hasPrefix(#"{"type":"error","ref":"a","id":""#) && late.contains("only 2 of 3 nodes held"))
        for bad in [#""two""#, "0", "1.5", "true", "[2]", #""mem:0""#, #""mem:1025""#] {
            world.sendText(1, #"{"type":"publish","ref":"x","ack":\#(bad),"event":\#(anyEvent)}"#, to: 0)
            let refused = try #require(sentTexts(world).last)
            #expect(
                refused.hasPrefix(
                    #"{"type":"error","ref":"x","code":"invalid_request","message":"Validation error: ack"#))
        }
        #expect(world.written(0) == 5)
    }

    @Test("start to wait only when they are written, if they wait for their clock first")
    func afterClock() throws {
        var world = NodeWorld.linked(2)
        _ = world.send(1, .post("/api/events"), event(1))
        let seen = CompactVector(ReplicaID(0xa2), sequence: 1)
        #expect(world.write(0, "mem:2", after: seen, event(2)) == nil)
        #expect(world.metric(0, "clock_waiting") == 1 && world.metric(0, "ack_waiting") == 0)
        world.deliver()
        #expect(world.responses(0).map(\.ack) == ["mem:2"])
        // A write whose clock is not reached still proceeds, and then waits for its level. The response reports both.
        let far = CompactVector(ReplicaID(0xa2), sequence: 9)
        #expect(world.write(0, as: 8, "mem:2", after: far, event(3)) == nil)
        world.tick(0, afterMs: 2_000)
        #expect(world.metric(0, "clock_waiting") == 0 && world.metric(0, "ack_waiting") == 1)
        world.silent = [1]
        world.deliver()
        world.tick(0, afterMs: 4_999)
        #expect(world.responses(0, to: 8).isEmpty)
        world.tick(0, afterMs: 1)
        let late = try #require(world.responses(0, to: 8).first)
        #expect(late.status == 504 && late.behind == far.text)
        // If the level has become unreachable during the wait, nothing is written.
        #expect(world.write(0, as: 9, "mem:2", after: far) == nil)
        world.tamper(0) { $0.engine.kernel.settings.clusterSize = 9 }
        #expect(world.write(0, as: 10, "majority", after: far)?.status == 409)
    }

    @Test("are refused beyond the limit, before they are written", .enabled(if: Soak.isOn))
    func bound() throws {
        var world = NodeWorld.linked(2)
        world.silent = [1]
        for request in 0..<UInt64(AckWaits.maximumWaiters) {
            #expect(world.write(0, as: 100 + request, "mem:2") == nil)
        }
        let before = world.written(0)
        let response = world.write(0, as: 9, "mem:2")
        let refused = try #require(response)
        #expect(refused.status == 503 && refused.message.contains("too many writes (4096) are waiting"))
        #expect(world.written(0) == before && world.write(0, as: 10, "local")?.status == 201)
        #expect(world.metric(0, "ack_refused_total") == 1)
        world.silent = []
        world.deliver()
        #expect(world.metric(0, "ack_waiting") == 0)
        #expect(world.replies[0].count { $0.request >= 100 && $0.response.status == 201 } == AckWaits.maximumWaiters)

        world.silent = [1]
        let text = String(repeating: "x", count: 1 << 19)
        let long = #"{"type":"test","scope":"ui","trace_id":"t","agent_id":"a","payload":{"text":"\#(text)"}}"#
        var waiting: UInt64 = 0
        while waiting < 100, world.write(0, as: 10_000 + waiting, "mem:2", long) == nil { waiting += 1 }
        #expect(waiting == 64)
        #expect(world.responses(0, to: 10_000 + waiting).map(\.status) == [503])
        world.silent = []
        world.deliver()
        #expect(world.nodes[0].engine.acks.heldReplyBytes == 0)
        #expect(world.write(0, as: 20_000, "mem:2", long) == nil)
    }

    @Test("reach their levels in any order, and each gets one response")
    func anyOrder() {
        var world = NodeWorld.linked(4)
        _ = world.send(3, .post("/api/graph/nodes"), #"{"type":"idea","id":"\#(id(1))"}"#)
        _ = world.send(3, .post("/api/events"), event(2))
        world.deliver()
        world.silent = [1, 2, 3]
        var rng = SeededRandom(seed: 5)
        var asked: [UInt64] = []
        var gone: Set<UInt64> = []
        for request in 1_000..<1_400 as Range<UInt64> {
            let ack = "mem:\(2 + rng.below(3))"
            let response =
                switch rng.below(4) {
                case 0: world.write(0, as: request, .patch("/api/graph/nodes/\(id(1))"), ack, "{}")
                case 1: world.write(0, as: request, ack, event(2))
                default: world.write(0, as: request, ack)
                }
            if response == nil || world.responses(0, to: request).count == 1 { asked.append(request) }
            if rng.below(10) == 0 {
                world.feed(.requestAbandoned(RequestID(request)), [], to: 0)
                if response == nil { gone.insert(request) }
            }
            switch rng.below(8) {
            case 0:
                world.silent.remove(Int(1 + rng.below(3)))
                world.deliver()
                world.silent = [1, 2, 3]
            case 1: world.tick(0, afterMs: rng.below(400))
            default: break
            }
        }
        world.tick(0, afterMs: 5_000)
        #expect(world.metric(0, "ack_waiting") == 0 && world.nodes[0].engine.acks.heldReplyBytes == 0)
        let answered = world.replies[0].filter { $0.request >= 1_000 }.map(\.request)
        #expect(answered.sorted() == asked.filter { !gone.contains($0) })
        let statuses = Set(world.replies[0].filter { $0.request >= 1_000 }.map(\.response.status))
        #expect(statuses == [200, 201, 504])
    }

    private func worldWithStores() throws -> NodeWorld {
        var world = NodeWorld(clocksAheadMs: [])
        world.hasNetwork = true
        for _ in 0..<3 { try world.addWithStore(profile: .fast) }
        world.run(milliseconds: 2_000)
        return world
    }

    @Test("do not wait for the commit of later writes")
    func laterWrites() throws {
        var world = try worldWithStores()
        world.silent = [1, 2]
        #expect(world.write(0, "2", event(1)) == nil)
        world.deliver()
        world.stuckDisks = [0]
        #expect(world.write(0, as: 8, "local", event(2)) == nil)
        world.silent = []
        world.deliver()
        #expect(world.responses(0).map(\.status) == [201] && world.responses(0, to: 8).isEmpty)
    }

    @Test("wait for this node's disk, even if the peers have reported first")
    func ownDisk() throws {
        var world = try worldWithStores()
        (world.stuckDisks, world.silent) = ([0], [2])
        _ = world.write(1, "local", event(1))
        world.deliver()
        #expect(world.write(0, "3", event(1)) == nil && world.metric(0, "ack_waiting") == 1)
        world.silent = []
        world.run(milliseconds: 500)
        #expect(world.metric(0, "ack_waiting") == 0 && world.metric(0, "ack_timeouts_total") == 0)
        #expect(world.responses(0).isEmpty)
    }

    @Test("do not wait at all with a timeout of zero")
    func noWait() {
        var world = NodeWorld.linked(2)
        world.tamper(0) { $0.engine.kernel.settings.ackTimeoutMs = 0 }
        #expect(world.write(0, "mem:2", event(1))?.status == 504)
        world.deliver()
        #expect(world.write(0, "mem:2", event(1))?.status == 200)
    }

    @Test("accept only the known names of levels")
    func names() {
        let rows: [(String, AckLevel?)] = [
            ("local", .local), ("1", .local), ("2", .disks(2)), ("1024", .disks(1_024)), ("majority", .majority),
            ("mem:1", .memory(1)), ("mem:1024", .memory(1_024)), ("", nil), ("0", nil), ("-1", nil), ("+2", nil),
            ("1025", nil), ("mem:", nil), ("mem:0", nil), ("mem:x", nil), ("MAJORITY", nil), (" 2", nil), ("2,3", nil),
        ]
        for (text, level) in rows { #expect(AckLevel(text) == level, "\(text)") }
        for level in [AckLevel.local, .disks(3), .majority, .memory(2)] {
            #expect(AckLevel(level.description) == level)
        }
    }
}
