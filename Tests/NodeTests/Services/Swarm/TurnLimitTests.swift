import CRDT
import Gossip
import Testing

@testable import Engine
@testable import Events
@testable import JSON
@testable import NodeCore
@testable import Quarantine
@testable import ServiceKit
@testable import Work

extension NodeWorld {
    fileprivate mutating func run(_ body: String, at i: Int = 0) -> TestResponse {
        taskResponse(i, .post("/api/executions?wait_ms=0"), body)
    }
    fileprivate mutating func execution(_ id: String, at i: Int = 0) -> TestResponse {
        send(i, .get("/api/executions/\(id)"))
    }

    /// Gives every node a turn a millisecond later. Returns the most steps that one took.
    @discardableResult fileprivate mutating func turn(afterMs ms: UInt64 = 1) -> Int {
        now = now.advanced(milliseconds: ms)
        defer { deliver() }
        return nodes.indices.map { i in
            let before = nodes[i].engine.kernel.meter.total
            feed(.tick, [], to: i)
            return nodes[i].engine.kernel.meter.total - before
        }.max() ?? 0
    }
}

@Suite("Every turn has a limit")
struct TurnLimitTests {
    private func list(_ count: Int) -> String { "[" + (0..<count).map(String.init).joined(separator: ",") + "]" }

    @Test("Background work continues in later turns, and a list waits until it includes earlier writes")
    func yielding() {
        var world = NodeWorld(clocksAheadMs: [0])
        _ = world.send(0, .put("/api/workflows/child"), #"{"steps":[{"id":"a","wait":{"for_ms":100000}}]}"#)
        _ = world.run(
            #"{"input":\#(list(600)),"steps":[{"id":"each","for_each":"input","workflow":"child","input":1}]}"#)
        for _ in 0..<5 where world.nodes[0].core[Workflows.self].executions.documents.backlog == nil { world.turn() }
        #expect(world.nodes[0].core[Workflows.self].executions.documents.backlog != nil)
        #expect(world.run(#"{"id":"last","name":"other","steps":[{"id":"a","wait":{"for_ms":100000}}]}"#).status == 202)
        let request = Request.get("/api/executions?workflow=other&limit=9")
        #expect(world.feed(.request(RequestID(9), request, by: .local), [], to: 0) == nil)
        for _ in 0..<30 { #expect(world.turn() < 3 * Meter.backgroundStepsPerTurn) }
        #expect(world.replies[0].filter { $0.request == 9 }.map { $0.response.list.count } == [1])
        #expect(world.nodes[0].core[Workflows.self].executions.index.all.count == 602)
    }

    @Test(
        "A step beyond a limit fails, and nothing is written afterwards",
        arguments: [
            (#""approve":{"question":"\#(String(repeating: "{{input.text}}", count: 100))"}"#, "bytes"),
            (
                #""event":"e","input":[\#(Array(repeating: #""{{input.text}}""#, count: 100).joined(separator: ","))]"#,
                "bytes"
            ),
            (
                #""wait":{"for_ms":1},"when":"[\#(Array(repeating: "-1 in input.list", count: 200).joined(separator: ","))]""#,
                "steps of work"
            ),
            (#""wait":{"topic":"{{input.text}}"}"#, "bytes"), (#""workflow":"missing""#, "no workflow"),
        ])
    func limits(step: String, error: String) {
        var world = NodeWorld(clocksAheadMs: [0])
        let input = #"{"text":"\#(String(repeating: "x", count: 50_000))","list":\#(list(2_000))}"#
        _ = world.run(#"{"id":"e","input":\#(input),"steps":[{"id":"a",\#(step)}]}"#)
        for _ in 0..<3 { world.turn() }
        let (execution, written) = (world.execution("e").object, world.nodes[0].engine.kernel.ownHead)
        #expect(execution["status"] as? String == "failed")
        #expect((execution["error"] as? [String: String])?["message"]?.contains(error) == true)
        world.turn(afterMs: 5_000)
        #expect(
            world.nodes[0].engine.kernel.ownHead == written && world.lines[0].allSatisfy { !$0.contains("execution") })
    }

    @Test("A tree of executions is refused where it would exceed its allowance")
    func tree() {
        var world = NodeWorld(clocksAheadMs: [0])
        _ = world.send(
            0, .put("/api/workflows/wide"),
            #"{"steps":[{"id":"a","for_each":"input","workflow":"wide","input":"{{input}}","max_parallel":1}]}"#)
        _ = world.send(0, .post("/api/workflows/wide/execute?wait_ms=0"), #"{"id":"e","input":\#(list(100))}"#)
        for _ in 0..<10 { world.turn() }
        // 25,000 descendants leave 249 to a child, 1 to a grandchild, and none to that one's children.
        #expect(world.nodes[0].core[Workflows.self].executions.index.all.count == 3)
        #expect(world.execution("e").text.contains("a tree may have at most 25000 executions"))
    }

    @Test("The engine refuses to store JSON that it could not read again")
    func depth() {
        let world = NodeWorld(clocksAheadMs: [0])
        var effects = Effects()
        var reaction = Reaction(now: world.now, taking: &effects)
        for (levels, isStored) in [(JSONScanner.maximumStoredDepth, true), (JSONScanner.maximumStoredDepth + 1, false)]
        {
            let value = Array(
                (String(repeating: "[", count: levels) + "0" + String(repeating: "]", count: levels)).utf8)
            let stamp = try? world.nodes[0].core.engine.put("test/a", [.set(field: "f", value: value)], &reaction)
            #expect((stamp != nil) == isStored && ((try? JSONValue(value)) != nil) == isStored)
        }
    }
}

@Suite("Quarantine")
struct QuarantineTests {
    private final class Marker: DecisionMarker, @unchecked Sendable {
        var current: String?
        var marked: [String] = []
        func begin(_ document: String, version: UInt64) {
            current = document
            marked.append(document)
        }
        func end() { current = nil }
    }

    private static let pause = #"{"id":"e","steps":[{"id":"a","wait":{"for_ms":1000}}]}"#
    private static let document = #"{"document":"execution/e"}"#

    /// Two nodes with an execution that waits, after each has died deciding it as often as `deaths` says.
    private func world(deaths: [Int]) -> NodeWorld {
        var world = NodeWorld(clocksAheadMs: [0, 0])
        world.link(0, 1)
        _ = world.run(Self.pause)
        world.deliver()
        for (i, count) in deaths.enumerated() {
            world.nodes[i].core.engine.kernel.settings.deaths = (0..<count).map {
                CrashRecord(id: UInt64(10 * i + $0), document: "execution/e")
            }
            world.nodes[i].core.engine.noteEverything()
        }
        world.turn()
        return world
    }

    @Test("A decision is marked while it lasts")
    func marks() {
        var world = NodeWorld(clocksAheadMs: [0])
        let marker = Marker()
        world.nodes[0].core.engine.kernel.settings.marker = marker
        _ = world.run(Self.pause)
        #expect(marker.marked.contains("execution/e") && marker.current == nil)
    }

    @Test(
        "Two crashes quarantine a document at all nodes, and one does not",
        arguments: [[1, 0], [2, 0], [1, 1], [0, 2]])
    func deaths(counts: [Int]) {
        var world = world(deaths: counts)
        world.turn(afterMs: 1_000)
        let isAside = counts.reduce(0, +) == 2
        for i in 0..<2 {
            #expect(
                world.send(i, .get("/health")).object["quarantined"] as? [String]
                    == (isAside ? ["execution/e"] : []))
            #expect(world.execution("e", at: i).object["status"] as? String == (isAside ? "running" : "completed"))
            #expect(
                world.send(i, .get("/api/events/topic/hypha.cluster?limit=9")).text.contains("document.quarantined")
                    == isAside)
        }
    }

    @Test("A released document is decided again, and its earlier crashes no longer count")
    func release() {
        var world = world(deaths: [2, 0])
        #expect(world.send(1, .post("/api/quarantine/release"), Self.document).status == 204)
        world.deliver()
        world.turn(afterMs: 1_000)
        #expect(world.execution("e").object["status"] as? String == "completed")
        #expect(world.send(0, .post("/api/quarantine/release"), Self.document).status == 404)
    }

    @Test("A deleted document leaves no record")
    func delete() {
        var world = world(deaths: [1, 1])
        #expect(world.send(1, .post("/api/quarantine/delete"), Self.document).status == 204)
        world.deliver()
        #expect(
            world.nodes.allSatisfy { $0.engine.kernel.documents.count == 0 && $0.engine.kernel.quarantined.isEmpty })
    }
}
