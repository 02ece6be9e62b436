import CRDT
import Testing

@testable import Engine
@testable import JSON
@testable import NodeCore
@testable import ServiceKit
@testable import Work

@Suite("Executions whose version of the workflow is missing")
struct MissingDefinitionTests {
    private var world = NodeWorld.linked(2)

    private var versions: [DocumentMap.Field] {
        world.nodes[0].engine.kernel.documents.fields(of: "workflow/w", prefix: "v/")
    }

    private mutating func define(version: Int, at node: Int = 0) {
        let definition = #"{"steps":[{"id":"s","agent_id":"ada","input":"v\#(version)"}]}"#
        #expect(world.send(node, .put("/api/workflows/w"), definition).status < 300)
    }

    @Test("The limit of versions keeps the one that a partitioned node uses")
    mutating func usedElsewhere() {
        define(version: 0)
        world.run(milliseconds: 100)
        world.silent = [1]
        #expect(world.taskResponse(1, .post("/api/workflows/w/execute?wait_ms=0"), #"{"id":"e"}"#).status == 202)
        for version in 1...100 { define(version: version) }
        world.silent = []
        world.run(milliseconds: 1_000)
        #expect(world.send(0, .get("/api/executions/e")).status == 200)
    }

    @Test("A revert wins over a concurrent deletion of the same version")
    mutating func revertedElsewhere() throws {
        define(version: 0)
        let first = try #require(versions.first)
        define(version: 1)
        world.run(milliseconds: 100)
        world.silent = [1]
        define(version: 0, at: 1)
        #expect(world.taskResponse(1, .post("/api/workflows/w/execute?wait_ms=0"), #"{"id":"e"}"#).status == 202)
        world.run(milliseconds: 100)
        world.put("workflow/w", [.unset(field: first.name)], at: 0)
        world.silent = []
        world.run(milliseconds: 1_000)
        #expect(world.send(0, .get("/api/executions/e")).status == 200)
    }

    @Test("Only unused versions are deleted, once all members have a later one")
    mutating func deletedWhenSettled() {
        world = GroupWorld(nodes: 1).world
        define(version: 0)
        #expect(world.send(0, .post("/api/workflows/w/execute?wait_ms=0"), #"{"id":"e"}"#).status == 202)
        let used = versions
        for version in 1...110 { define(version: version) }
        world.run(milliseconds: 120_000)
        define(version: 111)
        let kept = versions
        #expect(kept.count == 100)
        #expect(used.allSatisfy { kept.contains($0) })
    }

    @Test("An execution is listed once its version is defined again")
    mutating func definedAgain() {
        define(version: 0)
        world.run(milliseconds: 100)
        world.silent = [1]
        #expect(world.taskResponse(1, .post("/api/workflows/w/execute?wait_ms=0"), #"{"id":"e"}"#).status == 202)
        // Node 0 loses the version before it receives the execution.
        world.put("workflow/w", versions.map { .unset(field: $0.name) }, at: 0)
        world.silent = []
        world.run(milliseconds: 1_000)

        define(version: 0)
        world.run(milliseconds: 100)
        let ids = world.send(0, .get("/api/executions")).list.compactMap { $0["id"] as? String }
        #expect(ids == ["e"])
    }
}
