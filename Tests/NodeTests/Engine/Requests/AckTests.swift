import CRDT
import Testing
@testable import Events
@testable import Graph

@testable import Chats
@testable import Engine
@testable import Gossip
@testable import JSON
@testable import Mailboxes
@testable import NodeCore
@testable import Queues
@testable import ServiceKit
@testable import SoormaTracker
@testable import Work

@Suite("Acknowledgement levels")
struct AckTests {
    @Test("delay the response to a write until enough nodes hold it, and do not change the response")
    func memory() throws {
        var world = NodeWorld.linked(3)
        let plain = world.send(0, .post("/api/events"), event(1))
        #expect(plain.status == 201 && plain.ack.isEmpty)
        world.deliver()
        let began = world.now
        #expect(world.write(0, "mem:2", event(2)) == nil)
        #expect(world.write(0, as: 8, .post("/api/graph/nodes"), "mem:3", #"{"type":"idea","id":"\#(id(9))"}"#) == nil)
        #expect(world.metric(0, "ack_waiting") == 2)
        world.silent = [2]
        world.deliver()
        // The peer confirms immediately, without waiting for the next probe interval.
        let response = try #require(world.responses(0).first)
        #expect(response.status == 201 && response.id == id(2) && response.ack == "mem:2")
        #expect(response.clock == CompactVector(world.nodes[0].engine.kernel.replica, sequence: 2).text)
        #expect(world.responses(0, to: 8).isEmpty)
        world.silent = []
        world.deliver()
        let node = try #require(world.responses(0, to: 8).first)
        #expect(node.status == 201 && node.id == id(9) && node.ack == "mem:3" && !node.stamp.isEmpty)
        #expect(world.now == began)
        world.tick(0, afterMs: 60_000)
        #expect(world.responses(0).count == 1 && world.responses(0, to: 8).count == 1)
        #expect(world.metric(0, "ack_waiting") == 0 && world.metric(0, "ack_waits_total") == 2)
        #expect(world.metric(0, "ack_timeouts_total") == 0 && world.metric(0, "ack_refused_total") == 0)
        #expect(world.write(0, as: 9, "mem:1")?.ack == "mem:1", "this node holds it")
    }

    @Test("count only durable nodes for a number and a majority, including this one if it is durable")
    func disks() throws {
        var world = NodeWorld.linked(4, durable: [0, 1, 2])
        world.silent = [1, 2]
        #expect(world.write(0, "2") == nil)
        #expect(world.write(0, as: 8, "majority") == nil)
        #expect(world.write(3, as: 9, "2") == nil)
        world.deliver()
        #expect(world.responses(0).isEmpty && world.responses(3, to: 9).isEmpty, "the node in memory has no disk")
        world.silent = [1]
        world.deliver()
        #expect(world.responses(0).map(\.ack) == ["2"])
        #expect(world.responses(0, to: 8).map(\.ack) == ["2"], "the node in memory does not vote")
        #expect(world.responses(3, to: 9).map(\.ack) == ["2"], "the disks of two others will do")
        world.silent = []
        world.deliver()
        #expect(world.write(0, as: 10, "majority")?.status == nil)
        world.deliver()
        #expect(world.responses(0, to: 10).map(\.status) == [201])
    }

    @Test("keep a waiting write in the log, so that a snapshot cannot skip it")
    func eviction() {
        var world = NodeWorld(clocksAheadMs: [0, 0], logBytes: 16 << 10)
        world.link(0, 1)
        world.silent = [1]
        #expect(world.write(0, as: 8, "mem:2") == nil)
        let (log, sequence) = (world.nodes[0].engine.kernel.cluster.log.me, world.written(0))
        for _ in 0..<400 { _ = world.send(0, .post("/api/events"), anyEvent) }
        world.tick(0, afterMs: 100)
        let whileWaiting = world.nodes[0].engine.kernel.cluster.log.heldPosition(of: log, sequence)
        #expect(whileWaiting != nil)
        world.tick(0, afterMs: 5_000)
        world.tick(0, afterMs: 100)
        let afterTimeout = world.nodes[0].engine.kernel.cluster.log.heldPosition(of: log, sequence)
        #expect(afterTimeout == nil)
    }

    @Test("do not count a peer that has skipped the event by merging a third node's snapshot")
    func skipped() {
        var world = NodeWorld()
        world.add(replication: .init(retention: .init(bytes: 16 << 10)))
        world.add()
        for (a, b) in [(0, 1), (0, 2), (1, 2)] { world.link(a, b) }
        world.unlink(0, 2)
        world.unlink(1, 2)
        #expect(world.write(0, as: 8, "mem:3", event(1)) == nil)
        let (log, sequence) = (world.nodes[0].engine.kernel.cluster.log.me, world.written(0))
        for _ in 0..<400 { _ = world.send(0, .post("/api/events"), anyEvent) }
        world.run(milliseconds: 1_100)
        world.link(1, 2)
        world.run(milliseconds: 500)
        world.link(0, 2)
        let isCovered = world.nodes[2].engine.kernel.cluster.log.hasRead(log, sequence)
        let position = world.nodes[2].engine.kernel.cluster.log.heldPosition(of: log, sequence)
        #expect(isCovered && position == nil)
        #expect(world.responses(0, to: 8).isEmpty)
        // A later write does not wait behind it.
        #expect(world.write(0, as: 9, "mem:3") == nil)
        world.deliver()
        #expect(world.responses(0, to: 9).map(\.ack) == ["mem:3"])
        // A retry does not count that peer either.
        #expect(world.write(0, as: 10, "mem:2", event(1))?.ack == "mem:2")
        #expect(world.write(0, as: 11, .post("/api/events"), "mem:2", "[\(event(1))]")?.ack == "mem:2")
        world.tick(0, afterMs: 5_000)
        #expect(world.responses(0, to: 8).map(\.status) == [504])
    }

    @Test("count a peer for a retry of an evicted event only if its archive, if any, has the event")
    func evictedRetry() {
        var world = NodeWorld(clocksAheadMs: [0, 0], logBytes: 16 << 10)
        _ = world.send(0, .post("/api/events"), event(1))
        for _ in 0..<400 { _ = world.send(0, .post("/api/events"), anyEvent) }
        world.run(milliseconds: 1_100)
        world.link(0, 1)
        world.run(milliseconds: 1_500)
        #expect(world.write(0, as: 8, "mem:2", event(1))?.ack == "mem:2", "neither node would still have it")
        // Node 1 now reports as if it had an archive that lacks the event, and then as if it lacked only later ones.
        let log = world.nodes[0].engine.kernel.cluster.log.me
        world.tamper(1) { $0.engine.kernel.cluster.noteMissingHistory(EntrySet([(log, 1, 60)])) }
        world.run(milliseconds: 2_100)
        #expect(world.write(0, as: 9, "mem:2", event(1)) == nil)
        world.tamper(1) { $0.engine.kernel.cluster.noteMissingHistory(EntrySet([(log, 50, 60)])) }
        world.run(milliseconds: 2_100)
        #expect(world.responses(0, to: 9).map(\.status) == [200])
    }

    @Test("that the known members cannot reach are refused at once, and nothing is written")
    func unreachable() {
        var world = NodeWorld.linked(3, durable: [1])
        world.open(1, at: 0)
        let before = world.written(0)
        let requests: [(Request, String)] = [
            (.post("/api/events"), anyEvent), (.post("/api/graph/nodes"), #"{"type":"x"}"#),
            (.patch("/api/graph/nodes/\(id(1))"), "{}"),
            (.delete("/api/graph/nodes/\(id(1))"), ""), (.post("/api/graph/nodes/\(id(1))/edges"), "{}"),
            (.delete("/api/graph/nodes/\(id(1))/edges/\(id(2))"), ""),
        ]
        for (request, body) in requests {
            let response = world.write(0, request, "2", body)
            #expect(response?.status == 409 && response?.ack == "" && response?.clock == "")
            #expect(
                response?.message.contains("requires 2 nodes with a data directory, and this node knows 1 among 3")
                    == true)
            #expect(response?.message.contains("ack=mem:2") == true)
        }
        world.tamper(0) { $0.engine.kernel.settings.clusterSize = 3 }
        let majority = world.write(0, "majority")
        #expect(
            majority?.status == 409
                && majority?.message.contains("2 nodes with a data directory (more than half of 3)") == true)
        let more = world.write(0, "mem:4")
        #expect(more?.status == 409 && more?.message.contains("4 nodes, and this node knows 3 among 3") == true)
        #expect(more?.message.contains("at most ack=mem:3") == true)
        world.tamper(0) { $0.engine.kernel.settings.clusterSize = 7 }
        #expect(
            world.write(0, "majority")?.message.contains("4 nodes with a data directory (more than half of 7)") == true)
        world.sendText(1, #"{"type":"publish","ref":5,"ack":2,"event":\#(anyEvent)}"#, to: 0)
        #expect(
            world.sent[0].last?.text.hasPrefix(
                #"{"type":"error","ref":5,"code":"conflict","message":"ack=2 requires 2"#) == true)
        #expect(world.written(0) == before)
        #expect(world.metric(0, "ack_refused_total") == 10)
        // The write is rejected without waiting for its `Hypha-Clock`.
        let far = CompactVector(ReplicaID(0xa2), sequence: 1 << 40)
        #expect(world.write(0, "2", after: far)?.status == 409)
        // Reads ignore the acknowledgement level.
        #expect(world.write(0, .get("/api/graph/nodes?limit=1"), "2", "")?.status == 200)
    }

    @Test("get 503 at a joining node, which does not know the members yet", arguments: ["majority", "2", "mem:2"])
    func whileJoining(level: String) throws {
        var world = NodeWorld(clocksAheadMs: [], profile: .fast)
        world.hasNetwork = true
        for _ in 0..<2 { world.add(profile: .fast) }
        try #require(world.nodes[1].engine.kernel.mode == .joining)
        #expect(world.write(1, level)?.status == 503)
        #expect(world.write(1, .post("/api/graph/nodes"), level, #"{"type":"x"}"#)?.status == 503)
        #expect(world.write(1, level, after: CompactVector(ReplicaID(0xa1), sequence: 9))?.status == 503)
        let (body, ack) = (Array(anyEvent.utf8), try #require(AckLevel(level)))
        world.feed(.request(RequestID(9), .post("/api/events"), by: .local, ack: ack), body, to: 1)
        #expect(world.responses(1, to: 9).map(\.status) == [503])
        #expect(world.send(1, .delete("/api/cluster/members/n7")).status == 503)
        world.open(1, at: 1)
        for command in [
            #"{"type":"publish","ref":5,"ack":"\#(level)","event":\#(anyEvent)}"#,
            #"{"type":"ack","ref":6,"group":"g","id":"\#(id(1))"}"#,
        ] {
            world.sendText(1, command, to: 1)
            #expect(world.sent[1].last?.text.contains(#""code":"catching_up""#) == true)
        }
    }

    @Test("that a pending node cannot reach get 503 while it has no link to a member")
    func whilePending() {
        var world = NodeWorld()
        #expect(world.write(0, "mem:2")?.status == 409)
        world.act(0) { core, reaction in
            core.engine.receive(.declare(.pending, isImpaired: false), RawSpan(), &reaction)
        }
        let response = world.write(0, "mem:2")
        #expect(response?.status == 503 && response?.message.contains("not a voter yet") == true)
    }

    @Test("count dead members until they are removed, but not those that left")
    func members() {
        var world = NodeWorld(clocksAheadMs: [0], profile: .fast)
        world.hasNetwork = true
        world.add(profile: .fast)
        world.add(profile: .fast)
        world.run(milliseconds: 3_000)
        world.feed(.leave, [], to: 1)
        world.run(milliseconds: 3_000)
        #expect(world.write(0, "mem:3")?.status == 409, "one has left")
        world.cutOff = [2]
        world.run(milliseconds: 10_000)
        #expect(world.nodes[0].engine.kernel.cluster.membership.member(ReplicaID(0xa3))?.state == .dead)
        #expect(world.write(0, as: 8, "mem:2") == nil, "the dead one may come back")
        world.run(milliseconds: 5_000)
        #expect(world.responses(0, to: 8).map(\.status) == [504])
        world.run(milliseconds: 40_000)
        #expect(world.write(0, as: 9, "mem:2") == nil, "no timer takes it off the roster")
        #expect(world.send(0, .delete("/api/cluster/members/n2?force=true")).status == 204)
        #expect(world.write(0, as: 10, "mem:2")?.status == 409, "it is removed")
    }

    @Test("that are not reached in time report the level that was reached, and the write stays")
    func timeout() throws {
        var world = NodeWorld.linked(3, durable: [0, 1, 2])
        world.silent = [2]
        let began = world.now
        #expect(world.write(0, "3", event(1)) == nil)
        #expect(world.write(0, as: 8, .post("/api/graph/nodes"), "mem:3", #"{"type":"idea","id":"\#(id(9))"}"#) == nil)
        #expect(world.write(0, as: 9, .delete("/api/graph/nodes/\(id(9))"), "3", "") == nil)
        world.deliver()
        world.tick(0, afterMs: 4_999)
        #expect(world.responses(0).isEmpty)
        #expect(try #require(world.wakes[0]) <= began.advanced(milliseconds: 5_000))
        world.tick(0, afterMs: 1)
        let response = try #require(world.responses(0).first)
        #expect(response.status == 504 && response.ack == "2")
        #expect(response.clock == CompactVector(world.nodes[0].engine.kernel.replica, sequence: 1).text)
        #expect(response.object["reached"] as? Int == 2 && response.object["needed"] as? Int == 3)
        let nodes = try #require(response.object["nodes"] as? [[String: String]])
        #expect(nodes.map { $0["name"] } == ["n0", "n1"] && nodes[1]["replica"] == "00000000000000a2")
        #expect((response.object["written"] as? [String: Any])?["id"] as? String == id(1))
        #expect(response.message.contains("only 2 of 3 nodes had the write on disk (n0, this node, n1) within 5000 ms"))
        #expect(response.message.contains("do not send it again under another id"))
        let node = try #require(world.responses(0, to: 8).first)
        #expect(node.status == 504 && node.ack == "mem:2" && !node.stamp.isEmpty)
        #expect(node.message.contains("2 of 3 nodes held the write"))
        let removal = try #require(world.responses(0, to: 9).first)
        #expect(removal.status == 504 && !removal.stamp.isEmpty && removal.object["written"] == nil)
        #expect(world.metric(0, "ack_timeouts_total") == 3 && world.metric(0, "ack_waiting") == 0)
        // The event remains stored, and a retry waits for the level again.
        #expect(world.send(2, .get("/api/events/\(id(1))")).status == 200)
        #expect(world.write(0, as: 10, "3", event(1)) == nil)
        world.silent = []
        world.deliver()
        let again = try #require(world.responses(0, to: 10).first)
        #expect(again.status == 200 && again.ack == "3" && again.id == id(1) && again.clock == response.clock)
        #expect(world.responses(0).count == 1)
    }

    @Test("of a repeated write refer to the stored copy, whichever node wrote it")
    func repetition() throws {
        var world = NodeWorld.linked(3)
        _ = world.send(1, .post("/api/events"), event(1))
        world.deliver()
        let shown = world.send(0, .get("/api/events/\(id(1))"))
        let there = try #require(shown.object["seq"] as? Int)
        // Node 2 has the event but has not confirmed it. Requesting the confirmation writes no log entry.
        #expect(world.write(0, "mem:3", event(1)) == nil)
        world.deliver()
        let response = try #require(world.responses(0).first)
        #expect(response.status == 200 && response.ack == "mem:3")
        #expect(response.clock == CompactVector(ReplicaID(0xa2), sequence: UInt64(there)).text)
        // The confirmations are remembered, so a second retry returns at once.
        #expect(world.write(0, as: 8, "mem:3", event(1))?.ack == "mem:3")
        #expect(world.written(0) == 0)

        // This event reaches node 2 only later.
        world.unlink(1, 2)
        _ = world.send(1, .post("/api/events"), event(2))
        world.deliver()
        #expect(world.write(0, as: 9, "mem:3", event(2)) == nil)
        world.deliver()
        #expect(world.responses(0, to: 9).isEmpty)
        world.link(1, 2)
        world.deliver()
        #expect(world.responses(0, to: 9).map(\.ack) == ["mem:3"])
    }

    @Test("of a write that changes nothing refer to everything that this node has read")
    func nothingToWrite() throws {
        var world = NodeWorld.linked(3)
        _ = world.send(1, .post("/api/graph/nodes"), #"{"type":"idea","id":"\#(id(1))"}"#)
        _ = world.send(1, .post("/api/graph/nodes"), #"{"type":"idea","id":"\#(id(2))"}"#)
        world.deliver()
        world.unlink(1, 2)
        let edge = #"{"to":"\#(id(2))","type":"x"}"#
        _ = world.send(1, .post("/api/graph/nodes/\(id(1))/edges"), edge)
        _ = world.send(1, .patch("/api/graph/nodes/\(id(1))"), #"{"data":{"a":1}}"#)
        _ = world.send(1, .patch("/api/graph/nodes/\(id(1))"), #"{"data":{"a":null}}"#)
        world.deliver()
        let again: [(Request, String, UInt16)] = [
            (.post("/api/graph/nodes/\(id(1))/edges"), edge, 201),
            (.patch("/api/graph/nodes/\(id(1))"), #"{"data":{"a":null}}"#, 200),
            (.post("/api/graph/nodes"), #"{"type":"idea","id":"\#(id(2))"}"#, 200),
        ]
        for (i, (request, body, _)) in again.enumerated() {
            #expect(world.write(0, as: UInt64(20 + i), request, "mem:3", body) == nil)
            #expect(world.write(0, as: UInt64(30 + i), request, "mem:2", body) == nil)
        }
        world.deliver()
        for (i, (_, _, status)) in again.enumerated() {
            #expect(world.responses(0, to: UInt64(20 + i)).isEmpty)
            let response = try #require(world.responses(0, to: UInt64(30 + i)).first)
            #expect(response.status == status && response.ack == "mem:2")
        }
        #expect(world.written(0) == 0)
        world.link(1, 2)
        world.deliver()
        for i in again.indices { #expect(world.responses(0, to: UInt64(20 + i)).map(\.ack) == ["mem:3"]) }
    }

    @Test("do not count a peer that holds the entry back, and count it as soon as the cause has arrived")
    func causes() {
        var world = NodeWorld.linked(3)
        // Give node 2 an entry of its own, because an empty node would join the first peer that it meets.
        _ = world.send(2, .post("/api/events"), event(9))
        world.deliver()
        world.unlink(1, 2)
        // Node 0 reads an entry of node 1 that node 2 lacks, and writes one that depends on it.
        _ = world.send(1, .post("/api/events"), event(1))
        world.deliver()
        #expect(world.write(0, "mem:3", event(2)) == nil)
        world.deliver()
        #expect(world.responses(0).isEmpty)
        #expect(world.nodes[2].engine.kernel.cluster.replication.waitingBytes > 0)
        world.link(1, 2)
        world.deliver()
        #expect(world.responses(0).map(\.status) == [201])
    }

    @Test("also count a peer whose link opens during the wait")
    func newLink() {
        var world = NodeWorld.linked(3, durable: [0, 1, 2])
        world.unlink(0, 2)
        world.silent = [1]
        #expect(world.write(0, "2") == nil)
        #expect(world.write(0, as: 8, "3") == nil)
        world.deliver()
        #expect(world.responses(0).isEmpty)
        world.link(0, 2)
        world.deliver()
        #expect(world.responses(0).map(\.ack) == ["2"])
        world.silent = []
        world.deliver()
    }

    @Test("count a copy on the disk of a node that has since disconnected, but not a copy in its memory")
    func gone() throws {
        var world = NodeWorld.linked(3, durable: [0, 1, 2])
        world.silent = [2]
        #expect(world.write(0, "3") == nil)
        #expect(world.write(0, as: 8, "mem:3") == nil)
        world.deliver()
        world.unlink(0, 1)
        world.silent = []
        world.deliver()
        #expect(world.responses(0).map(\.ack) == ["3"])
        #expect(world.responses(0, to: 8).map(\.ack) == ["mem:3"], "what it has on disk it holds")

        var forgetful = NodeWorld.linked(3)
        forgetful.silent = [2]
        #expect(forgetful.write(0, "mem:3") == nil)
        forgetful.deliver()
        forgetful.unlink(0, 1)
        forgetful.silent = []
        forgetful.deliver()
        #expect(forgetful.responses(0).isEmpty)
        forgetful.tick(0, afterMs: 5_000)
        let response = try #require(forgetful.responses(0).first)
        #expect(response.status == 504 && response.ack == "mem:2")
        #expect(response.message.contains("(n0, this node, n2)"))
    }
}
