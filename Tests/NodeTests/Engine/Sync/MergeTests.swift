import CRDT
import Testing
@testable import Graph

@testable import Chats
@testable import Engine
@testable import Events
@testable import Gossip
@testable import JSON
@testable import NodeCore
@testable import Queues
@testable import ServiceKit
@testable import SoormaMemory
@testable import SoormaRegistry
@testable import Work

extension NodeWorld {
    fileprivate mutating func events(_ i: Int) -> [String] {
        send(i, .get("/api/events/scope/ui?limit=1000")).list.compactMap { $0["id"] as? String }
    }

    fileprivate mutating func makeNode(_ i: Int, _ number: Int) -> TestResponse {
        send(i, .post("/api/graph/nodes"), #"{"id":"\#(id(number))","type":"idea","data":{"n":\#(number)}}"#)
    }
}

/// Three nodes with the fast profile, which compact signal operations after one second and tombstones after two.
private func trio() -> NodeWorld {
    var world = NodeWorld(clocksAheadMs: [], profile: .fast)
    world.hasNetwork = true
    for _ in 0..<3 { world.add(replication: .init(operationsMs: 1_000, tombstonesMs: 2_000), profile: .fast) }
    world.run(milliseconds: 2_000)
    return world
}

@Suite("Merging after a long absence")
struct MergeTests {
    /// Node 2 was away until the others had forgotten it. Both sides kept writing.
    private static func comeBack() -> NodeWorld {
        var world = trio()
        _ = world.post(0, id: id(1), "reward", #"{"pattern":"shared","value":0.5}"#)
        _ = world.post(2, id: id(2), "reward", #"{"pattern":"shared","value":0.1}"#)
        for number in 2...4 { _ = world.makeNode(2, number) }
        world.run(milliseconds: 2_000)
        world.cutOff = [2]
        world.run(milliseconds: 500)
        _ = world.post(0, id: id(10), "reward", #"{"pattern":"missed","value":0.5}"#)
        _ = world.post(1, id: id(11), "reward", #"{"pattern":"shared","value":0.2}"#)
        _ = world.makeNode(1, 11)
        for number in 20..<24 {
            _ = world.post(2, id: id(number), "reward", #"{"pattern":"own \#(number)","value":0.4}"#)
        }
        _ = world.makeNode(2, 20)
        for (i, number) in [(0, 3), (2, 4)] {
            #expect(world.send(i, .delete("/api/graph/nodes/\(id(number))")).status == 204)
        }
        world.run(milliseconds: 60_000)
        world.cutOff = []
        return world
    }

    @Test("keeps the writes and deletions of both sides, under their original stamps")
    func bothSides() {
        var world = Self.comeBack()
        let (old, written) = (world.nodes[2].engine.kernel.replica, world.send(2, .get("/api/events/\(id(20))")).text)
        #expect(world.metric(0, "tombstones") == 1, "a tombstone waits for every member of the roster")
        world.run(milliseconds: 20_000)
        #expect(world.nodes[2].engine.kernel.replica == old)
        for i in 0..<3 {
            #expect(world.events(i) == ([1, 2, 10, 11] + Array(20..<24)).map(id).reversed())
            for number in [2, 11, 20] { #expect(world.send(i, .get("/api/graph/nodes/\(id(number))")).status == 200) }
            for number in [3, 4] { #expect(world.send(i, .get("/api/graph/nodes/\(id(number))")).status == 404) }
            #expect(world.send(i, .get("/api/events/\(id(20))")).text == written)
            #expect(world.nodes[i].engine.kernel.documents.hash == world.nodes[0].engine.kernel.documents.hash)
        }
        #expect(world.strengths(2) == world.strengths(0) && world.strengths(1) == world.strengths(0))
        #expect(
            world.strengths(0).keys.sorted()
                == ["missed", "own 20", "own 21", "own 22", "own 23", "shared"].map { "ui/\($0)" })
    }

    @Test("serves reads, writes and sessions while a snapshot arrives, and loses nothing if it is interrupted")
    func meanwhile() {
        var settings = Replication.Settings(retention: .init(entries: 20))
        settings.snapshotBytesPerMs = 16
        var world = NodeWorld(clocksAheadMs: [], profile: .fast)
        world.hasNetwork = true
        for _ in 0..<2 { world.add(replication: settings, profile: .fast) }
        world.run(milliseconds: 1_000)
        #expect(world.makeNode(1, 1).status == 201)
        world.run(milliseconds: 2_000)
        world.cutOff = [1]
        #expect(world.send(0, .delete("/api/graph/nodes/\(id(1))")).status == 204)
        for number in 100..<200 { _ = world.makeNode(0, number) }
        world.run(milliseconds: 5_000)
        world.open(1, at: 1)
        for number in 2...3 {
            world.cutOff = []
            for _ in 0..<4_000 where world.nodes[1].engine.transfers.incoming == nil { world.run(milliseconds: 5) }
            #expect(world.lines[1].count { $0.contains("merging state") } == number - 1)
            #expect(world.send(1, .get("/health")).status == 200)
            #expect(world.makeNode(1, number).status == 201)
            if number == 2 { world.cutOff = [1] }
            #expect(world.send(1, .get("/api/graph/nodes/\(id(1))")).status == 200)
            #expect(world.closedSessions[1].isEmpty)
        }
        world.run(milliseconds: 10_000)
        // The subscriber has missed the events that the snapshot replaces.
        #expect(world.closedSessions[1].map(\.code) == [1_012])
        for i in 0..<2 {
            #expect(world.send(i, .get("/api/graph/nodes/\(id(1))")).status == 404)
            #expect(world.send(i, .get("/api/graph/nodes?limit=1000")).list.count == 102)
        }
    }

    @Test("joins the writes of both sides to one document")
    func document() {
        var world = trio()
        for number in 1...2 { _ = world.makeNode(2, number) }
        world.run(milliseconds: 2_000)
        world.cutOff = [2]
        world.run(milliseconds: 500)
        // Both sides add edges; node 2 does so first.
        _ = world.send(2, .post("/api/graph/nodes/\(id(1))/edges"), #"{"to":"\#(id(2))","type":"early"}"#)
        world.run(milliseconds: 1_000)
        _ = world.send(0, .post("/api/graph/nodes/\(id(1))/edges"), #"{"to":"\#(id(2))","type":"late"}"#)
        _ = world.post(0, id: id(10), "reward", #"{"pattern":"p","value":0.5}"#)
        world.run(milliseconds: 60_000)
        world.cutOff = []
        world.run(milliseconds: 20_000)
        let texts = (0..<3).map { world.send($0, .get("/api/graph/nodes/\(id(1))")).text }
        #expect(texts[0].contains("early") && texts[0].contains("late"))
        #expect(texts[1] == texts[0] && texts[2] == texts[0])
        #expect(world.nodes[0].engine.kernel.documents.hash == world.nodes[2].engine.kernel.documents.hash)
    }

    @Test("gives the later of two processes with one id a new id, and keeps the writes of both")
    func twins() {
        var world = NodeWorld(clocksAheadMs: [], profile: .fast)
        world.hasNetwork = true
        for _ in 0..<2 { world.add(profile: .fast) }
        world.run(milliseconds: 2_000)
        _ = world.post(0, id: id(1), "reward", #"{"pattern":"first","value":0.5}"#)
        // Simulate a copied data directory: a second process with node 0's id at another address.
        world.add(profile: .fast, replica: world.nodes[0].engine.kernel.replica) {
            $0.founding = .shared(ClusterID(origin: 1), isFounder: true)
        }
        world.tamper(2) { $0.engine.kernel.cluster.beginLog(ReplicaID(0xc1)) }
        _ = world.post(2, id: id(2), "reward", #"{"pattern":"second","value":0.5}"#)
        world.open(1, at: 2)
        world.run(milliseconds: 15_000)
        #expect(world.nodes[0].engine.kernel.replica == ReplicaID(0xa1))
        #expect(world.closedSessions[2].map(\.code) == [1_012])
        #expect(Set(world.nodes.map { $0.engine.kernel.replica }).count == 3)
        for i in 0..<3 { #expect(Set(world.events(i)) == [id(1), id(2)]) }
        #expect(world.strengths(2) == world.strengths(0))
        #expect(world.nodes[0].engine.kernel.cluster.log.digest == world.nodes[2].engine.kernel.cluster.log.digest)
    }
}

@Suite("Old signals")
struct ReadableTests {
    @Test("can be read back to the time up to which they are folded; an earlier read reports that time")
    func gone() throws {
        var world = NodeWorld(clocksAheadMs: [], profile: .fast)
        world.hasNetwork = true
        for _ in 0..<2 { world.add(replication: .init(operationsMs: 60_000, tombstonesMs: 120_000), profile: .fast) }
        world.run(milliseconds: 1_000)
        let startMs = NodeWorld.startMs
        for second in 0..<40 {
            _ = world.post(second % 2, "reward", #"{"pattern":"p","value":0.01}"#)
            world.run(milliseconds: 5_000)
        }
        let oldest = world.nodes[0].engine.learning.signals.map.oldestReadableMs
        #expect(oldest > startMs + 60_000 && oldest < startMs + 145_000)
        for request in [
            Request.get("/api/signals", query: ["at": oldest]),
            .get("/api/signals/ui/p", query: ["at": oldest]),
        ] {
            #expect(world.send(0, request).status == 200)
        }
        for request in [
            Request.get("/api/signals", query: ["at": oldest - 1]),
            .get("/api/signals/ui/p", query: ["at": startMs]),
            .get("/api/signals/ui/p?at=0"),
        ] {
            let response = world.send(0, request)
            #expect(response.status == 410 && response.message.contains("\(oldest)"), "\(response.text)")
        }
        // Compaction must not change signals: both nodes agree at all times that both can still evaluate.
        let at = max(oldest, world.nodes[1].engine.learning.signals.map.oldestReadableMs)
        for ms in [at, at + 30_000, at + 59_000] {
            #expect(world.strengths(0, at: ms) == world.strengths(1, at: ms))
        }
        #expect(world.metric(0, "operations")! < 40)
        #expect(world.metric(0, "signal_approximations_total") == 0)
    }
}
