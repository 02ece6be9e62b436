import CRDT
import Gossip
import Testing

@testable import Engine
@testable import JSON
@testable import NodeCore
@testable import ServiceKit
@testable import Work

@Suite("Finished executions")
struct FinishedExecutionTests {
    /// More than a 64th of the nodes' memory, so an execution with this input moves without a delay.
    private static let input = String(repeating: "x", count: 20_000)
    private static let step = #"{"id":"a","agent_id":"ada"}"#

    private var world = NodeWorld(clocksAheadMs: [])

    private mutating func launch(_ size: Int = 1, with change: (inout NodeSettings) -> Void = { _ in }) {
        world.hasNetwork = true
        for _ in 0..<size { world.add(profile: .fast, documentsBytes: 1 << 20, with: change) }
        world.run(milliseconds: 5_000)
    }

    /// Sends a request that may wait for a peer, and lets the background work finish.
    @discardableResult
    private mutating func send(_ request: Request, _ body: String = "", at i: Int = 0) throws -> TestResponse {
        world.forget(i, 7)
        world.begin(request, body, at: i)
        world.run(milliseconds: 300)
        return try #require(world.responses(i).last)
    }

    @discardableResult
    private mutating func start(_ id: String = "e", _ steps: String = step) throws -> TestResponse {
        let body = #"{"id":"\#(id)","input":"\#(Self.input)","labels":{"k":"v"},"steps":[\#(steps)]}"#
        return try send(.post("/api/executions?wait_ms=0"), body)
    }

    /// Returns the task's id, and the fields that identify its holder.
    private mutating func claim(by agent: String = "ada") throws -> (id: String, holder: String) {
        let tasks = try send(.post("/api/tasks/claim"), #"{"agent_id":"\#(agent)","wait_ms":200}"#).list
        let (id, token) = (try #require(tasks.first?["id"] as? String), try #require(tasks.first?["token"] as? Int))
        return (id, #""agent_id":"\#(agent)","token":\#(token)"#)
    }

    private mutating func work(by agent: String = "ada", result: String = "done") throws {
        let (id, holder) = try claim(by: agent)
        let response = try send(.post("/api/tasks/\(id)/complete"), #"{\#(holder),"result":"\#(result)"}"#)
        #expect(response.status == 200)
    }

    private func hasMoved(_ id: String = "e", at i: Int = 0) -> Bool {
        world.nodes[i].engine.kernel.documents.fields(of: "execution/\(id)").map { MovedDetails.isBookkeeping($0.name) }
            == [
                true
            ]
    }

    @Test("A list up to a time skips later executions, but not one whose stamp is ahead of its start")
    func listUpToATime() {
        var index = ExecutionIndex()
        let starts: [(id: Name, wallMs: UInt64, stampMs: UInt64)] = [("a", 10, 10), ("b", 20, 70), ("c", 71, 71)]
        for start in starts {
            var summary = ExecutionSummary()
            summary.createdMs = start.wallMs
            let created = HybridTimestamp(time: start.stampMs << 16 | 0xffff, replica: ReplicaID(1))
            index.note(start.id, summary, ExecutionIndex.Activity(), created: created, bytes: 1)
        }
        let tested = index.all.newest(.max, before: index.stamp(afterStartsThrough: 20)) { _, _ in true }
        #expect(tested == ["b", "a"])
        #expect(index.stamp(afterStartsThrough: .max) == nil)
    }

    @Test("All reads respond as before the move, also at a peer that has rebuilt its indexes")
    mutating func reads() throws {
        launch(2)
        world.nodes[0].blobs.isStalled = true
        try start()
        try work()
        try send(.post("/api/costs"), #"{"task_id":"e:a","model":"m","prompt_tokens":1}"#)
        let reads: [Request] = [
            .get("/api/executions/e"), .get("/api/executions?agent_id=ada&label=k&status=completed"),
            .get("/api/traces"),
            .get("/api/traces/e"), .get("/api/costs"), .get("/api/tasks/e:a"), .get("/api/activity/agents"),
        ]
        let before = try reads.map { try send($0, at: 1).text }
        #expect(!hasMoved() && !before.contains("[]"))
        world.nodes[0].blobs.isStalled = false
        world.run(milliseconds: 3_000)
        #expect(hasMoved(at: 1))
        world.rebuild(1)
        #expect(try reads.map { try send($0, at: 1).text } == before)
        #expect(try start().status == 200)
        #expect(try send(.post("/api/executions/e/fork"), #"{"from":"a"}"#).status == 201)
    }

    @Test("Without its blob, an execution is still listed, does not run again, and can be deleted")
    mutating func lostDetails() throws {
        launch()
        try start()
        try work()
        world.nodes[0].blobs.files = [:]
        #expect(try send(.get("/api/executions/e")).status == 503)
        #expect(try start().status == 503)
        let listed = try send(.get("/api/executions")).list.first
        #expect(listed?["status"] as? String == "completed" && listed?["details_error"] != nil)
        #expect(try send(.delete("/api/executions/e")).status == 200)
        #expect(try start().status == 202)
    }

    @Test("A late result of a moved execution is undone, and the execution moves again")
    mutating func lateResult() throws {
        launch()
        try start("e", #"{"id":"a","agent_id":"ada","undo":{"agent_id":"bob"}}"#)
        let (task, holder) = try claim()
        try send(.post("/api/executions/e/cancel"))
        world.run(milliseconds: 12_000)
        #expect(hasMoved())
        try send(.post("/api/tasks/\(task)/complete"), #"{\#(holder),"result":"paid"}"#)
        world.run(milliseconds: 3_000)
        world.rebuild(0)
        #expect(try send(.delete("/api/executions/e")).status == 409)
        try work(by: "bob")
        world.run(milliseconds: 35_000)
        #expect(hasMoved())
        #expect(try send(.get("/api/executions/e")).text.contains(#""undo_status":"completed""#))
    }

    @Test("A child moves while its parent runs, and is deleted only with it")
    mutating func child() throws {
        launch()
        try send(.put("/api/workflows/inner"), #"{"steps":[\#(Self.step)]}"#)
        try start(
            "e", #"{"id":"a","workflow":"inner","input":"{{input}}"},{"id":"b","agent_id":"bob","depends_on":["a"]}"#)
        try work()
        world.run(milliseconds: 2_000)
        let children = try send(.get("/api/executions?parent_id=e")).list
        let child = try #require(children.first?["id"] as? String)
        #expect(hasMoved(child) && !hasMoved())
        #expect(try send(.delete("/api/executions/\(child)")).status == 409)
        try work(by: "bob")
        #expect(try send(.get("/api/traces/e")).text.contains(child))
        #expect(try send(.delete("/api/executions/e")).text == #"{"deleted":2,"has_more":false}"#)
        #expect(world.metric(0, "executions_bytes") == 0)
    }

    @Test("A new execution does not receive the outcome of a call that has outlived an earlier one with its id")
    mutating func survivingCall() throws {
        launch()
        for result in ["old", "new"] {
            try start()
            let (task, holder) = try claim()
            let call = #"{"name":"c","kind":"call","status":"open","steps":[{"id":"s","agent_id":"bob"}]}"#
            let begun = try send(
                .post("/api/tasks/\(task)/journal"), #"{\#(holder),"after":null,"entries":[\#(call)]}"#)
            let head = try #require(begun.object["head"] as? String)
            try work(by: "bob", result: result)
            let ended = try send(
                .post("/api/tasks/\(task)/journal"), #"{\#(holder),"after":"\#(head)","collect":true}"#)
            #expect(ended.text.contains(#""value":"\#(result)""#))
            try send(.post("/api/tasks/\(task)/complete"), #"{\#(holder),"result":1}"#)
            world.put("execution/e", [.remove], at: 0)
        }
    }

    @Test("A call expires on time if the details of its posted task have to be read first")
    mutating func callOfTaskWithLateWrite() throws {
        launch { $0.keepFinishedMs = 60_000 }
        try send(.put("/api/agents/ada"), "{}")
        try send(.post("/api/tasks"), #"{"id":"t","created_by":"ada","description":"d","assigned_to":["ada"]}"#)
        let (_, holder) = try claim()
        let call = #"{"name":"c","kind":"call","status":"open","steps":[{"id":"s","agent_id":"bob"}]}"#
        try send(.post("/api/tasks/t/journal"), #"{\#(holder),"after":null,"entries":[\#(call)]}"#)
        try work(by: "bob")
        try send(.post("/api/tasks/t/complete"), #"{\#(holder),"result":1}"#)
        // The call is due after 60 s, and is deleted once that time is settled, some 20 s later.
        world.run(milliseconds: 65_000)
        #expect(world.nodes[0].engine.kernel.documents.fieldCount(of: "task/t") == 1)
        world.put("task/t", [.set(field: "late", value: Array("1".utf8))], at: 0)
        #expect(world.metric(0, "executions_bytes") != 0)
        world.run(milliseconds: 25_000)
        #expect(world.metric(0, "executions_bytes") == 0)
    }

    @Test("While details cannot move, new executions are refused and no id is forgotten")
    mutating func refusal() throws {
        launch()
        world.nodes[0].blobs.isStalled = true
        let pause = #"{"id":"a","wait":{"for_ms":1}}"#
        let last = try (0..<15).map { try start("e\($0)", pause) }[14]
        #expect(last.status == 507 && last.message.contains("hypha execution delete"))
        #expect(try start("e0", pause).status == 200)
        world.nodes[0].blobs.isStalled = false
        world.run(milliseconds: 3_000)
        #expect(try start("e14", pause).status == 202)
    }

    @Test("A moved execution is deleted when its retention ends", arguments: [60_000, 5 * 3_600_000] as [UInt64])
    mutating func retention(keptMs: UInt64) throws {
        launch { $0.keepFinishedMs = keptMs }
        try start()
        try work()
        world.tick(0, afterMs: keptMs - 20_000)
        world.run(milliseconds: 10_000)
        #expect(hasMoved())
        world.run(milliseconds: 120_000)
        #expect(try send(.get("/api/executions/e")).status == 404)
    }
}
