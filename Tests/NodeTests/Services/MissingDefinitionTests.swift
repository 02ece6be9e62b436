import CRDT
import Testing

@testable import Engine
@testable import JSON
@testable import Kit
@testable import NodeCore
@testable import Workflows

@Suite("Executions whose version of the workflow is missing")
struct MissingDefinitionTests {
    private var world = NodeWorld.linked(2)

    private mutating func define(version: Int) {
        let definition = #"{"steps":[{"id":"s","agent_id":"ada","input":"v\#(version)"}]}"#
        #expect(world.send(0, .put("/api/workflows/w"), definition).status < 300)
    }

    @Test("An execution is listed once its version is defined again")
    mutating func definedAgain() {
        define(version: 0)
        world.run(milliseconds: 100)
        world.silent = [1]
        #expect(world.send(1, .post("/api/workflows/w/execute?wait_ms=0"), #"{"id":"e"}"#).status == 202)
        // Node 0 does not know the execution, so it deletes the first version at the limit.
        for version in 1...100 { define(version: version) }
        world.silent = []
        world.run(milliseconds: 1_000)

        define(version: 0)
        world.run(milliseconds: 100)
        let ids = world.send(0, .get("/api/executions")).list.compactMap { $0["id"] as? String }
        #expect(ids == ["e"])
    }
}
