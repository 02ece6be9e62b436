import Gossip
import Testing

@testable import Engine
@testable import Graph
@testable import JSON
@testable import NodeCore
@testable import ServiceKit

@Suite("The graph")
struct GraphTests {
    private var world = NodeWorld(clocksAheadMs: [0, 0])

    private mutating func add(_ i: Int, _ number: Int, type: String = "task") -> TestResponse {
        world.send(i, .post("/api/graph/nodes"), #"{"id":"\#(id(number))","type":"\#(type)","data":{"n":\#(number)}}"#)
    }

    private mutating func edge(_ i: Int, _ from: Int, _ to: Int, _ type: String) -> TestResponse {
        world.send(i, .post("/api/graph/nodes/\(id(from))/edges"), #"{"to":"\#(id(to))","type":"\#(type)"}"#)
    }

    @Test("returns a node and its edges byte for byte")
    mutating func layout() {
        #expect(add(0, 1).text == #"{"id":"\#(id(1))","type":"task","data":{"n":1},"edges":[]}"#)
        let response = edge(0, 1, 2, #"depends \"on\""#)
        #expect(response.status == 201)
        #expect(
            response.text
                == #"{"id":"\#(id(1))","type":"task","data":{"n":1},"edges":[{"to":"\#(id(2))","type":"depends \"on\""}]}"#
        )
        #expect(world.send(0, .get("/api/graph/nodes/\(id(1).uppercased())")).text == response.text)
        #expect(
            world.send(0, .post("/api/graph/nodes"), #"{ "type" : "t" }"#).text.contains(
                #""type":"t","data":{},"edges":[]"#))
    }

    @Test("keeps edges that two sides added concurrently, in one order")
    mutating func concurrent() {
        world.link(0, 1)
        _ = add(0, 1)
        world.deliver()
        // Both sides write before either hears of the other.
        for (i, to, type) in [(0, 2, "a"), (1, 3, "b"), (1, 2, "a"), (0, 2, "c"), (0, 4, "d")] {
            world.now = world.now.advanced(milliseconds: 1)
            _ = edge(i, 1, to, type)
        }
        world.deliver()
        let left = world.send(0, .get("/api/graph/nodes/\(id(1))"))
        #expect(left.text == world.send(1, .get("/api/graph/nodes/\(id(1))")).text)
        let edges = (left.object["edges"] as? [[String: String]] ?? []).map { "\($0["type"]!)\($0["to"]!.suffix(1))" }
        #expect(edges == ["b3", "a2", "c2", "d4"], "by the stamp of the write that won")
        #expect(edge(1, 1, 4, "d").text == left.text, "an edge that is there is not written again")
        #expect(world.nodes[0].engine.kernel.counters.malformedPuts == 0)
    }

    @Test("merges a node that both sides created under one id")
    mutating func sameNode() {
        _ = (add(0, 1, type: "here"), edge(0, 1, 2, "a"))
        world.now = world.now.advanced(milliseconds: 1)
        _ = (add(1, 1, type: "there"), edge(1, 1, 3, "b"))
        world.link(0, 1)
        let answers = [
            world.send(0, .get("/api/graph/nodes/\(id(1))")), world.send(1, .get("/api/graph/nodes/\(id(1))")),
        ]
        #expect(answers[0].text == answers[1].text)
        #expect(answers[0].object["type"] as? String == "there", "the last writer wins per field")
        #expect((answers[0].object["edges"] as? [Any])?.count == 2)
    }

    @Test("creates a node once per id: a repetition is accepted, and different content is refused")
    mutating func repeats() {
        let first = add(0, 1)
        #expect(first.status == 201)
        let spelt = world.send(
            0, .post("/api/graph/nodes"), #"{"data":{"n":1.0},"type":"t\u0061sk","id":"\#(id(1).uppercased())"}"#)
        #expect((spelt.status, spelt.text) == (200, first.text))
        #expect(add(0, 1, type: "other").status == 409)
        #expect(world.send(0, .post("/api/graph/nodes"), #"{"id":"\#(id(1))","type":"task"}"#).status == 409)
    }

    private mutating func patch(_ i: Int, _ number: Int, _ body: String) -> TestResponse {
        world.send(i, .patch("/api/graph/nodes/\(id(number))"), body)
    }

    private mutating func cut(_ i: Int, _ from: Int, _ to: Int, _ type: String?) -> TestResponse {
        world.send(i, .delete("/api/graph/nodes/\(id(from))/edges/\(id(to))", query: ["type": type]))
    }

    @Test("changes the fields that a patch names, following RFC 7396, and keeps the rest")
    mutating func patches() {
        _ = world.send(
            0, .post("/api/graph/nodes"), #"{"id":"\#(id(1))","type":"t","data":{"a":{"x":1,"y":[1]},"b":2,"é":"e"}}"#)
        func data(_ response: TestResponse) -> String {
            response.text.split(separator: #""data":"#).last?.split(separator: #","edges""#).first.map(String.init)
                ?? ""
        }
        #expect(patch(0, 1, #"{"type":"u"}"#).text.contains(#""type":"u","data":{"a""#))
        let merged = patch(0, 1, #"{ "data": { "a" : {"y":null,"z":{"w":null,"v":1.50}}, "b":null, "c":[null] } }"#)
        #expect(merged.status == 200 && !merged.stamp.isEmpty)
        #expect(data(merged) == #"{"a":{"x":1,"z":{"v":1.50}},"c":[null],"é":"e"}"#)
        #expect(data(patch(0, 1, #"{"data":{"a":3,"nothing":null}}"#)) == #"{"a":3,"c":[null],"é":"e"}"#)
        #expect(data(patch(0, 1, #"{"data":null}"#)) == "{}")
        let before = world.nodes[0].engine.kernel.cluster.log.end
        let nothing = patch(0, 1, #"{"data":{"nothing":null}}"#)
        #expect((nothing.status, nothing.stamp) == (200, ""))
        #expect(world.nodes[0].engine.kernel.cluster.log.end == before, "what changes nothing is not written")
    }

    @Test("keeps concurrent patches of different fields, and the later patch of one field")
    mutating func concurrentPatches() {
        world.link(0, 1)
        _ = add(0, 1)
        world.deliver()
        _ = patch(0, 1, #"{"data":{"left":1,"both":"first"}}"#)
        world.now = world.now.advanced(milliseconds: 1)
        _ = patch(1, 1, #"{"type":"u","data":{"right":2,"both":"second","n":null}}"#)
        world.deliver()
        let answers = [
            world.send(0, .get("/api/graph/nodes/\(id(1))")), world.send(1, .get("/api/graph/nodes/\(id(1))")),
        ]
        #expect(answers[0].text == answers[1].text)
        #expect(answers[0].text.contains(#""type":"u","data":{"both":"second","left":1,"right":2}"#))
    }

    @Test("removes a node everywhere with its earlier writes, and a re-created node is empty")
    mutating func removal() {
        world.link(0, 1)
        _ = (add(0, 1), edge(0, 1, 2, "a"), add(0, 2))
        world.deliver()
        // One side removes it while the other still writes to it, with a lower stamp.
        _ = patch(1, 1, #"{"data":{"late":1}}"#)
        world.now = world.now.advanced(milliseconds: 1)
        let removed = world.send(0, .delete("/api/graph/nodes/\(id(1).uppercased())"))
        #expect((removed.status, removed.text) == (204, ""))
        #expect(!removed.stamp.isEmpty && !removed.clock.isEmpty)
        world.deliver()
        for i in 0...1 {
            #expect(world.send(i, .get("/api/graph/nodes/\(id(1))")).status == 404)
            #expect(world.send(i, .get("/api/graph/nodes?limit=9")).list.count == 1)
            #expect(
                world.send(i, .delete("/api/graph/nodes/\(id(1))")).message
                    == "no graph node \(id(1)) exists at this node")
            #expect(
                patch(i, 1, "{}").status == 404 && edge(i, 1, 2, "b").status == 404 && cut(i, 1, 2, nil).status == 404)
        }
        world.now = world.now.advanced(milliseconds: 1)
        #expect(add(1, 1, type: "new").status == 201)
        world.deliver()
        let text = #"{"id":"\#(id(1))","type":"new","data":{"n":1},"edges":[]}"#
        #expect(world.send(0, .get("/api/graph/nodes/\(id(1))")).text == text)
    }

    @Test("removes an edge by its target and type, or all edges to a target")
    mutating func edgeRemoval() {
        world.link(0, 1)
        _ = (add(0, 1), edge(0, 1, 2, "a"), edge(0, 1, 2, #"b \"x\""#), edge(0, 1, 2, "ab"), edge(0, 1, 3, "a"))
        world.deliver()
        func edges(_ response: TestResponse) -> [String] {
            (response.object["edges"] as? [[String: String]] ?? []).map { "\($0["type"]!)\($0["to"]!.suffix(1))" }
                .sorted()
        }
        #expect(cut(1, 1, 2, "a").status == 204)
        #expect(cut(1, 1, 2, #"b "x""#).status == 204)
        world.deliver()
        for i in 0...1 { #expect(edges(world.send(i, .get("/api/graph/nodes/\(id(1))"))) == ["a3", "ab2"]) }
        #expect(
            cut(0, 1, 2, "a").message
                == #"no edge of type "a" from graph node \#(id(1)) to \#(id(2)) exists at this node"#)
        #expect(
            cut(0, 1, 4, nil).status == 404
                && world.send(0, .delete("/api/graph/nodes/\(id(1))/edges/x")).status == 404
        )
        _ = edge(0, 1, 2, "a")
        #expect(cut(0, 1, 2, nil).status == 204)
        world.deliver()
        for i in 0...1 { #expect(edges(world.send(i, .get("/api/graph/nodes/\(id(1))"))) == ["a3"]) }
    }

    @Test("returns the stamp of each write, and the original stamp for a repeated write")
    mutating func stamps() {
        world.link(0, 1)
        let made = add(0, 1)
        let drawn = edge(0, 1, 2, "a")
        #expect(made.stamp.hasSuffix("-00000000000000a1") && made.stamp < drawn.stamp)
        world.deliver()
        #expect(add(1, 1).stamp == made.stamp && edge(1, 1, 2, "a").stamp == drawn.stamp)
        #expect(world.send(1, .get("/api/graph/nodes/\(id(1))")).stamp == "")
    }

    @Test(
        "refuses an invalid patch with the reason",
        arguments: [
            ("3", "the body must be one JSON object, not the number 3"),
            (#"{"type":null}"#, "type: expected a string of 1 to 1024 bytes, found null"),
            (#"{"type":3}"#, "type: expected a string of 1 to 1024 bytes, found the number 3"),
            (#"{"data":[]}"#, "data: expected an object with at most 4000 fields, found an array of 0 values"),
            (#"{"links":[]}"#, "links: unknown field; the known ones are type, data"),
            (#"{"data":{"a":1,"a":2}}"#, "data.a: appears twice; send it once"),
        ])
    mutating func badPatches(body: String, message: String) {
        _ = add(0, 1)
        let response = patch(0, 1, body)
        #expect((response.status, response.message) == (400, "Validation error: \(message)"))
    }

    @Test("limits the number of fields in a node's data")
    mutating func bounds() {
        func members(_ range: Range<Int>) -> String { range.map { #""m\#($0)":1"# }.joined(separator: ",") }
        let full = #"{"id":"\#(id(1))","type":"t","data":{\#(members(0..<4_000))}}"#
        #expect(world.send(0, .post("/api/graph/nodes"), full).status == 201)
        #expect(patch(0, 1, #"{"data":{"one more":1}}"#).message.contains("at most 4000 fields"))
        #expect(patch(0, 1, #"{"data":{"one more":1,"m1":null}}"#).status == 200)
        #expect(
            world.send(0, .post("/api/graph/nodes"), #"{"type":"t","data":{\#(members(0..<4_001))}}"#).status == 400)
        let name = String(repeating: "x", count: 1_025)
        #expect(
            world.send(0, .post("/api/graph/nodes"), #"{"type":"t","data":{"\#(name)":1}}"#).message.contains(
                "1024 bytes"))
    }

    @Test("lists the newest nodes first")
    mutating func listing() {
        for number in 1...5 {
            _ = add(0, number)
            world.now = world.now.advanced(milliseconds: 1)
        }
        _ = edge(0, 1, 2, "late")
        let listed = world.send(0, .get("/api/graph/nodes?limit=3")).list.compactMap { $0["id"] as? String }
        #expect(listed == [5, 4, 3].map(id))
        #expect(world.send(0, .get("/api/graph/nodes?limit=100")).list.count == 5)
        #expect(world.send(1, .get("/api/graph/nodes?limit=100")).text == "[]")
    }

    @Test(
        "refuses an invalid node with the reason",
        arguments: [
            ("{}", "type: required, a string of 1 to 1024 bytes"),
            (#"{"type":""}"#, "type: expected a string of 1 to 1024 bytes, found \"\""),
            (#"{"type":3}"#, "type: expected a string of 1 to 1024 bytes, found the number 3"),
            (
                #"{"type":"t","data":[]}"#,
                "data: expected an object with at most 4000 fields, found an array of 0 values"
            ),
            (#"{"type":"t","id":"x"}"#, #"id: expected a UUID, found "x""#),
            (#"{"type":"t","type":"t"}"#, "type: appears twice; send it once"),
            ("3", "the body must be one JSON object, not the number 3"),
        ])
    mutating func badNodes(body: String, message: String) {
        let response = world.send(0, .post("/api/graph/nodes"), body)
        #expect((response.status, response.message) == (400, "Validation error: \(message)"))
    }

    @Test("refuses an invalid edge with the reason")
    mutating func badEdges() {
        #expect(edge(0, 1, 2, "a").status == 404)
        #expect(world.send(0, .get("/api/graph/nodes/x")).status == 404)
        _ = add(0, 1)
        for (body, message) in [
            (#"{"type":"t"}"#, "to: required, a UUID"),
            (#"{"to":"x","type":"t"}"#, #"to: expected a UUID, found "x""#),
            (#"{"to":"\#(id(2))"}"#, "type: required, a string of 1 to 1024 bytes"),
        ] {
            let response = world.send(0, .post("/api/graph/nodes/\(id(1))/edges"), body)
            #expect((response.status, response.message) == (400, "Validation error: \(message)"))
        }
    }
}
