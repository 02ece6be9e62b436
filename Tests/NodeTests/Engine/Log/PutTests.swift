import CRDT
import Testing

@testable import Engine
@testable import JSON
@testable import ServiceKit

@Suite("A put")
struct PutTests {
    @Test("has one stamp, so of several changes of one field the last is written")
    func lastOfEachField() throws {
        var world = NodeWorld()
        let changes: [DocumentMap.Change] = [
            .create, .set(field: "a", value: [1]), .set(field: "b", value: [1]), .unset(field: "a"),
            .unset(field: "c"), .set(field: "b", value: [2]), .set(field: "c", value: [3]),
        ]
        world.put("node/x", changes, at: 0)
        let values = ["a", "b", "c"].map { world.nodes[0].engine.kernel.documents.value(of: $0, in: "node/x") }
        #expect(values == [nil, [2], [3]])
    }
}
