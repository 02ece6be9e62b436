import CRDT
import Gossip
import Testing

@testable import Engine
@testable import JSON
@testable import NodeCore
@testable import ServiceKit

/// More than a 64th of the nodes' memory, so a task with this result moves without a delay.
private let large = "\"" + String(repeating: "x", count: 20_000) + "\""

private func cluster(_ size: Int, with change: (inout NodeSettings) -> Void = { _ in }) -> NodeWorld {
    var world = NodeWorld(clocksAheadMs: [])
    world.hasNetwork = true
    for _ in 0..<size { world.add(profile: .fast, documentsBytes: 1 << 20, with: change) }
    world.run(milliseconds: 5_000)
    for agent in ["boss", "ada"] { world.registerAgent(agent, at: 0) }
    return world
}

extension NodeWorld {
    fileprivate mutating func finishTask(_ id: String = "t", at i: Int = 0, result: String = large) {
        #expect(postTask(i, id: id).status / 100 == 2)
        let token = taskResponse(i, .post("/api/tasks/\(id)/claim"), #"{"agent_id":"ada"}"#).object["token"] as? Int
        let body = #"{"agent_id":"ada","token":\#(token ?? 0),"result":\#(result)}"#
        #expect(taskResponse(i, .post("/api/tasks/\(id)/complete"), body).status == 200)
        run(milliseconds: 500)
    }

    fileprivate func hasMoved(_ id: String = "t", at i: Int = 0) -> Bool {
        nodes[i].engine.kernel.documents.fields(of: "task/\(id)").map { MovedDetails.isBookkeeping($0.name) } == [true]
    }

    fileprivate mutating func readTask(at i: Int = 0) -> TestResponse { taskResponse(i, .get("/api/tasks/t")) }

    fileprivate mutating func countCall(at i: Int, model: String) {
        let body = #"{"task_id":"t","model":"\#(model)","prompt_tokens":1}"#
        #expect(taskResponse(i, .post("/api/costs"), body).status == 201)
    }
}

@Suite("Finished tasks")
struct FinishedTaskTests {
    @Test("A task moves after half a minute, and reads, lists and repeated posts respond as before")
    func responses() {
        var world = cluster(2)
        world.finishTask(result: "1")
        let before = world.readTask().text
        #expect(!world.hasMoved())
        world.run(milliseconds: 33_000)
        for i in 0..<2 {
            #expect(world.hasMoved(at: i))
            #expect(world.readTask(at: i).text == before)
            #expect(world.taskResponse(i, .get("/api/tasks?status=completed&agent_id=ada")).text == "[\(before)]")
            #expect(world.postTask(i).text == before)
        }
    }

    @Test("The details stay in memory until every member has stored them", arguments: [0, 1])
    func fullDisk(node: Int) {
        var world = cluster(2)
        world.fullDisks = [node]
        world.finishTask()
        let before = world.readTask().text
        world.run(milliseconds: 3_000)
        #expect(!world.hasMoved() && before.contains(large))
        world.fullDisks = []
        world.run(milliseconds: 20_000)
        #expect(world.hasMoved())
        #expect(world.readTask(at: 1).text == before)
    }

    @Test("Writes during and after a move are kept")
    func lateWrites() {
        var world = cluster(2)
        world.nodes[1].blobs.isStalled = true
        world.finishTask()
        world.countCall(at: 1, model: "during")
        world.nodes[1].blobs.isStalled = false
        world.run(milliseconds: 3_000)
        #expect(world.hasMoved())
        world.countCall(at: 1, model: "afterwards")
        world.run(milliseconds: 33_000)
        let text = world.readTask().text
        #expect(world.hasMoved() && [large, "during", "afterwards"].allSatisfy { text.contains($0) })
    }

    @Test("A move without an absent member keeps that member's earlier writes")
    func absentWriter() {
        var world = cluster(3)
        world.finishTask(result: "1")
        world.cutOff = [2]
        world.countCall(at: 2, model: "cut-off")
        world.run(milliseconds: 90_000)
        #expect(world.hasMoved(at: 0) && world.hasMoved(at: 2))
        world.cutOff = []
        world.run(milliseconds: 70_000)
        for i in 0..<3 {
            #expect(world.hasMoved(at: i))
            #expect(world.readTask(at: i).text.contains("cut-off"))
        }
    }

    @Test("A majority stops waiting for an absent member before the memory is full", arguments: [2, 3])
    func absentMember(size: Int) {
        var world = cluster(size)
        world.cutOff = [1]
        world.run(milliseconds: 10_000)
        world.finishTask()
        #expect(!world.hasMoved())
        for id in ["u", "v", "w"] { world.finishTask(id) }
        #expect(world.hasMoved() == (size == 3))
        world.cutOff = []
        world.run(milliseconds: 45_000)
        #expect(world.hasMoved(at: 1))
        #expect(world.readTask(at: 1).text.contains(large))
    }

    @Test("Equal terms from an absent member do not conflict with those that have moved")
    func equalTerms() {
        var world = cluster(3)
        world.cutOff = [2]
        world.run(milliseconds: 10_000)
        for id in ["t", "u", "v", "w"] { world.finishTask(id) }
        #expect(world.hasMoved())
        #expect(world.postTask(2).status == 201)
        world.cutOff = []
        world.run(milliseconds: 20_000)
        let reports = world.taskResponse(0, .get("/api/events/topic/\(SystemTopic.cluster)")).text
        #expect(reports.contains("cluster.healed") && !reports.contains("overwritten_field"))
    }

    @Test("A move neither brings back a deleted task, nor ends a new one with its id", arguments: [false, true])
    func concurrentDeletion(isPostedAgain: Bool) {
        var world = cluster(3)
        world.finishTask(result: "1")
        world.cutOff = [2]
        world.run(milliseconds: 10_000)
        #expect(world.taskResponse(2, .delete("/api/tasks?id=t")).status == 200)
        if isPostedAgain { #expect(world.postTask(2).status == 201) }
        world.run(milliseconds: 80_000)
        #expect(world.hasMoved())
        world.cutOff = []
        world.run(milliseconds: 30_000)
        for i in 0..<3 {
            let response = world.readTask(at: i)
            #expect(isPostedAgain ? response.object["status"] as? String == "open" : response.status == 404)
            #expect(world.nodes[i].engine.kernel.documents.fields(of: "task/t", prefix: MovedDetails.prefix).isEmpty)
        }
    }

    @Test("A task with lost details is listed, does not run again, and can be deleted")
    func lostDetails() {
        var world = cluster(1)
        world.finishTask()
        world.nodes[0].blobs.files = [:]
        world.finishTask("u")
        let listed = world.taskResponse(0, .get("/api/tasks")).list
        #expect(listed.map { $0["details_error"] != nil } == [false, true])
        #expect(listed.allSatisfy { $0["status"] as? String == "completed" })
        #expect(world.postTask(0).status == 503)
        #expect(world.taskResponse(0, .delete("/api/tasks?id=t")).status == 200)
        #expect(world.readTask().status == 404)
    }

    @Test("Retention counts from the end of a task, whether or not it can move", arguments: [false, true])
    func retention(isStalled: Bool) {
        var world = cluster(1) { ($0.keepFinishedMs, $0.replication.operationsMs) = (60_000, 16_000) }
        world.nodes[0].blobs.isStalled = isStalled
        world.finishTask(result: "1")
        world.run(milliseconds: 58_000)
        #expect(world.hasMoved() != isStalled)
        #expect(world.readTask().status == 200)
        world.run(milliseconds: 27_000)
        #expect(world.readTask().status == 404)
    }

    @Test("A task is deleted only when every member has the writes of its move")
    func retentionAfterMissedMove() {
        var world = cluster(3) { ($0.keepFinishedMs, $0.replication.operationsMs) = (100_000, 4_000) }
        world.finishTask(result: "1")
        world.run(milliseconds: 25_000)
        world.cutOff = [2]
        world.run(milliseconds: 90_000)
        #expect(world.hasMoved())
        #expect(world.nodes[0].engine.kernel.counters.compactedEarly == 0)
        world.cutOff = []
        world.run(milliseconds: 40_000)
        for i in 0..<3 { #expect(world.readTask(at: i).status == 404) }
    }
}
