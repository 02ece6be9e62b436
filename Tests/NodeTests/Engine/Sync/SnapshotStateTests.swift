import CRDT
import Soak
import Testing
@testable import Events
@testable import Graph

@testable import Chats
@testable import Engine
@testable import Gossip
@testable import JSON
@testable import NodeCore
@testable import Queues
@testable import ServiceKit
@testable import SoormaMemory
@testable import Work

extension Replication.Settings {
    /// Logs of a few entries, whose ids are remembered for ten minutes.
    fileprivate static func short(_ entries: Int = 40, bytesPerMs: Int = 32 << 10) -> Self {
        var settings = Replication.Settings(retention: .init(entries: entries))
        settings.snapshotBytesPerMs = bytesPerMs
        return settings
    }
}

extension NodeWorld {
    /// Everything about a node's state that peers with equal logs must share.
    fileprivate func state(_ i: Int) -> [UInt64] {
        let node = nodes[i]
        let minutes = node.engine.learning.signals.map.hashes(after: 0).flatMap { [$0.minute, $0.hash] }
        return [
            node.engine.kernel.cluster.log.digest, node.engine.kernel.documents.hash,
            UInt64(node.engine.learning.signals.map.operationCount),
        ] + minutes
    }

    /// Events, rewards and documents, written at the nodes in turn.
    fileprivate mutating func work(_ numbers: Range<Int>, at nodes: [Int], everyMs: UInt64 = 20) {
        for number in numbers {
            let node = nodes[number % nodes.count]
            switch number % 3 {
            case 0: _ = post(node, id: id(number), "reward", #"{"pattern":"p\#(number % 7)","value":0.2}"#)
            case 1: _ = post(node, id: id(number), "proposal", #"{"action":"p\#(number % 7)"}"#)
            default:
                _ = send(
                    node, .post("/api/graph/nodes"), #"{"id":"\#(id(5_000 + number))","type":"idea","data":{"n":"x"}}"#)
            }
            run(milliseconds: everyMs)
        }
    }
}

@Suite("A snapshot of a node's state")
struct SnapshotStateTests {
    /// Two nodes that have written more entries than their logs retain.
    private static func old(bytesPerMs: Int = 32 << 10, count: Int = 300) -> NodeWorld {
        var world = NodeWorld(clocksAheadMs: [], profile: .fast)
        world.hasNetwork = true
        for _ in 0..<2 { world.add(replication: .short(bytesPerMs: bytesPerMs), profile: .fast) }
        world.run(milliseconds: 1_000)
        world.work(0..<count, at: [0, 1])
        return world
    }

    @Test("gives a new node the state below the floor while writes continue; reads get 503 until it is complete")
    func newcomer() {
        var world = Self.old(bytesPerMs: 64)
        #expect(world.nodes[0].engine.kernel.cluster.log.dropped > 200)
        world.add(replication: .short(), profile: .fast)
        var (refused, answered) = (0, 0)
        for number in 300..<450 {
            world.work(number..<number + 1, at: [0, 1])
            let status = world.send(2, .get("/api/signals")).status
            if world.nodes[2].isCatchingUp {
                #expect(status == 503)
                #expect(world.send(2, .get("/health")).object["status"] as? String == "joining")
                refused += 1
            } else {
                #expect(status == 200)
                answered += 1
            }
        }
        #expect(refused > 5 && answered > 5)
        world.run(milliseconds: 2_000)
        #expect(world.state(2) == world.state(0) && world.state(1) == world.state(0))
        #expect(world.strengths(2) == world.strengths(0) && world.strengths(0).count == 7)
        #expect(
            world.send(2, .get("/api/graph/nodes?limit=100")).text
                == world.send(0, .get("/api/graph/nodes?limit=100")).text)
        #expect(world.metric(2, "snapshots_read_total") == 1)
        for i in 0..<3 {
            #expect(world.metric(i, "state_mismatches_total") == 0)
            #expect(world.metric(i, "state_malformed_total") == 0)
            #expect(world.metric(i, "bad_frames_total") == 0)
        }
        #expect(world.metric(0, "state_comparisons_total")! + world.metric(1, "state_comparisons_total")! > 0)
    }

    @Test("delivers no event to the new node's subscribers that arrived only as part of the state, and tells them")
    func quiet() {
        var world = Self.old()
        world.add(replication: .short(), profile: .fast)
        world.tick(2)
        world.open(1, at: 2)
        world.run(milliseconds: 2_000)
        #expect(world.nodes[2].engine.kernel.index.eventCount > 10)
        #expect(world.delivered(1, at: 2) == [] && world.closedSessions[2].map(\.code) == [1_012])
        world.open(2, at: 2)
        world.work(300..<301, at: [0, 1])
        world.run(milliseconds: 1_000)
        #expect(world.delivered(2, at: 2) == [id(300)])
    }

    @Test("from nodes with a clock a day ahead is served at once, and a later write wins and is dated by its own clock")
    func ahead() {
        var world = NodeWorld(clocksAheadMs: [], profile: .fast)
        world.hasNetwork = true
        world.add(aheadMs: 86_400_000, replication: .short(), profile: .fast)
        world.work(0..<90, at: [0])
        world.add(replication: .short(), profile: .fast)
        world.run(milliseconds: 2_000)
        #expect(world.metric(1, "snapshots_read_total") == 1 && world.state(1) == world.state(0))
        #expect(world.send(1, .patch("/api/graph/nodes/\(id(5_002))"), #"{"data":{"n":"later"}}"#).status == 200)
        #expect(world.nodes[1].engine.kernel.cluster.nowMs(world.now) < NodeWorld.startMs + 60_000)
        world.run(milliseconds: 1_000)
        for i in 0..<2 { #expect(world.send(i, .get("/api/graph/nodes/\(id(5_002))")).text.contains("later")) }
    }

    @Test("carries the ids of dropped events, so the sender and the new node recognise them when posted again")
    func ids() {
        var world = Self.old()
        world.add(replication: .short(), profile: .fast)
        world.run(milliseconds: 2_000)
        let strengths = world.strengths(0)
        for number in [0, 1, 3, 100, 298] where number % 3 != 2 {
            let known =
                number % 3 == 0 ? #"{"pattern":"p\#(number % 7)","value":0.2}"# : #"{"action":"p\#(number % 7)"}"#
            for node in 0..<3 {
                let response = world.post(node, id: id(number), number % 3 == 0 ? "reward" : "proposal", known)
                #expect(response.status == 200 && response.id == id(number), "\(number) at \(node)")
                #expect(
                    response.object["replica"] as? String == world.nodes[number % 2].engine.kernel.replica.description)
            }
        }
        #expect(world.send(0, .get("/api/events/\(id(0))")).status == 404, "the event has left the log")
        #expect(world.strengths(0) == strengths, "and it acts once")
        guard Soak.isOn else { return }
        // After ten minutes the id is free again.
        world.run(milliseconds: 700_000)
        world.work(300..<380, at: [0, 1])
        #expect(world.post(0, id: id(0), "reward", #"{"pattern":"p0","value":0.2}"#).status == 201)
    }

    @Test(
        "that is interrupted leaves no partial state, and another peer's completes",
        arguments: Soak.share([60], of: [20, 60, 150]))
    func brokenOff(afterMs: UInt64) {
        var world = Self.old(bytesPerMs: 64)
        world.add(replication: .short(), profile: .fast)
        world.run(milliseconds: afterMs)
        #expect(world.nodes[2].isCatchingUp || afterMs < 60)
        for i in 0..<2 { world.unlink(i, 2) }
        #expect(world.nodes[2].engine.transfers.incoming == nil)
        #expect(world.nodes[0].engine.transfers.outgoing.isEmpty && world.nodes[1].engine.transfers.outgoing.isEmpty)
        if afterMs >= 60 {
            #expect(
                world.nodes[2].engine.kernel.documents.count == 0
                    && world.nodes[2].engine.learning.signals.map.count == 0)
        }
        #expect(world.post(2, id: id(900), "proposal", #"{"action":"own"}"#).status == 503, "it is still joining")
        world.run(milliseconds: 6_000)
        #expect(world.state(2) == world.state(0) && world.state(1) == world.state(0))
        #expect(world.strengths(2) == world.strengths(0))
        #expect(!world.nodes[2].isCatchingUp)
    }

    @Test("that is malformed closes the link, and is counted")
    func malformed() {
        for parts in [[[]], [[9]], [[0], [1, 0xff]], [[0], [2], [1]]] as [[[UInt8]]] {
            var world = NodeWorld(clocksAheadMs: [0, 0])
            let link = world.link(0, 1)
            _ = world.post(0, "test", "{}")
            world.deliver()
            for part in parts {
                var frame: [UInt8] = []
                let start = Frame.begin(.snapshot, into: &frame)
                frame += part
                _ = Frame.end(start, into: &frame)
                world.feed(.linkFrame(link), frame, to: 1)
            }
            #expect(world.metric(1, "state_malformed_total") == 1, "\(parts)")
            #expect(world.metric(1, "peers_linked") == 0)
            #expect(!world.nodes[1].isCatchingUp)
        }
    }
}

@Suite("States that differ although the logs are equal")
struct StateComparisonTests {
    private static func pair() -> NodeWorld {
        var world = NodeWorld(clocksAheadMs: [], profile: .fast)
        world.hasNetwork = true
        for _ in 0..<2 { world.add(profile: .fast) }
        world.run(milliseconds: 1_000)
        world.work(0..<90, at: [0, 1])
        world.run(milliseconds: 1_000)
        return world
    }

    @Test("are found by the next comparison and made equal", arguments: ["documents", "operations"], [0, 1])
    func repaired(what: String, broken: Int) {
        var world = Self.pair()
        let sound = world.state(0)
        #expect(world.state(1) == sound)
        world.tamper(broken) { node in
            let stamp = HybridTimestamp(time: node.engine.kernel.cluster.hybrid.last, replica: ReplicaID(0xdead))
            guard what == "documents" else {
                let name = Array("foreign".utf8)
                var signals = node.engine.learning.signals
                signals.map.insert(.touch, scope: name.span.bytes, pattern: name.span.bytes, at: stamp)
                return node.engine.learning = Learning(signals, node.engine.learning.rankings)
            }
            var put: [UInt8] = []
            DocumentMap.encode("node/\(id(5_020))", [.set(field: "data/n", value: Array("1".utf8))], into: &put)
            try? node.engine.kernel.documents.apply(put.span.bytes, at: stamp)
        }
        #expect(world.state(broken) != sound)
        // Something is written, so that the digests are compared again.
        _ = world.post(0, "test", "{}")
        world.run(milliseconds: 2_000)
        #expect(world.state(0) == world.state(1))
        #expect(
            world.nodes[1 - broken].engine.learning.signals.map.operationCount >= Int(sound[2])
                + (what == "operations" ? 1 : 0))
        let shown = world.send(1 - broken, .get("/api/graph/nodes/\(id(5_020))")).object["data"] as? [String: Any]
        #expect(what == "operations" ? world.state(0)[1] == sound[1] : shown?["n"] as? Int == 1)
        #expect(world.strengths(0) == world.strengths(1))
        #expect(world.metric(0, "state_mismatches_total")! + world.metric(1, "state_mismatches_total")! > 0)
        #expect(world.lines.joined().contains { $0.contains("equal logs but different states") })
        // Further writes report no new mismatch.
        let mismatches = (0..<2).map { world.metric($0, "state_mismatches_total") }
        _ = world.post(1, "test", "{}")
        world.run(milliseconds: 2_000)
        #expect((0..<2).map { world.metric($0, "state_mismatches_total") } == mismatches)
    }

    @Test("are compared once for each state of the logs, by one of the two")
    func thrift() {
        var world = Self.pair()
        let before = (0..<2).map { world.metric($0, "state_comparisons_total")! }
        world.run(milliseconds: 20_000)
        #expect((0..<2).map { world.metric($0, "state_comparisons_total")! } == before)
        #expect(before[0] == 0 && before[1] > 0, "only the node with the higher id compares")
    }
}
