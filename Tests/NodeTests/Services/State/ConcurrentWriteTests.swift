import Testing

@testable import Context
@testable import Engine
@testable import JSON
@testable import NodeCore

@Suite("Concurrent writes to shared context") struct ConcurrentWriteTests {
    private static let path: URLText = "/api/context/a/k"
    private var world = NodeWorld.networked()

    @discardableResult
    private mutating func write(
        _ method: Method, _ value: String, at i: Int, by agent: Name = "ada", if condition: [String: String] = [:]
    ) -> TestResponse {
        defer { world.run(milliseconds: 10) }
        let request = Request.make(method, "/api/context/a/k?ack=local", headers: condition)
        return world.sendAndWait(i, request, by: agent, method == .delete ? "" : #"{"value":\#(value)}"#)
    }

    private mutating func isEverywhere(_ value: String) throws -> Bool {
        let expected = try JSONValue(Array(value.utf8))
        return try (0..<3).allSatisfy {
            try JSONValue(Array(world.send($0, .get(Self.path)).text.utf8))["value"]?.means(expected) == true
        }
    }

    @Test(
        "Patches on both sides keep each other's fields, and the later one wins a shared field",
        arguments: [false, true])
    mutating func patches(mergesStates: Bool) throws {
        write(.put, #"{"old":0,"deep":{"x":0}}"#, at: 0)
        world.cutLastNode()
        write(.patch, #"{"a":1,"both":"first","deep":{"a":1}}"#, at: 0)
        write(.patch, #"{"b":2,"both":"second","deep":{"b":2},"old":null}"#, at: 2, by: "bob")
        let tag = write(.patch, #"{"c":3}"#, at: 0).tag
        world.rejoin(byMerging: mergesStates)
        let merged = #"{"a":1,"b":2,"c":3,"both":"second","deep":{"x":0,"a":1,"b":2}"#
        #expect(try isEverywhere(merged + "}"))
        #expect(world.send(0, .get(Self.path)).tag != tag)
        #expect(world.send(1, .get("/api/context/a?q=second")).list.count == 1)
        #expect(world.lostWrites(1) == [#"ada key/k {"both":"first"}"#])

        write(.patch, #"{"d":4}"#, at: 1)
        world.awaitRemoval(of: .contextPatches)
        #expect(try isEverywhere(merged + #","d":4}"#))
    }

    @Test("A later value replaces the patches of the earlier one, whose writer is told")
    mutating func replaced() throws {
        write(.put, "{}", at: 0)
        world.cutLastNode()
        write(.patch, #"{"b":2}"#, at: 2, by: "bob")
        write(.put, #"{"new":0}"#, at: 0)
        write(.patch, #"{"a":1}"#, at: 0)
        world.rejoin()
        #expect(try isEverywhere(#"{"new":0,"a":1}"#))
        #expect(world.lostWrites(0) == [#"bob key/k {"b":2}"#])
    }

    @Test(
        "A lost write is reported once, however short the partition",
        arguments: [(UInt64(0), false), (10_000, false), (10_000, true)])
    mutating func lost(afterMs: UInt64, mergesStates: Bool) {
        world.cutLastNode(forMs: afterMs)
        write(.put, #""friday""#, at: 2)
        write(.put, #""monday""#, at: 0, by: "bob")
        world.rejoin(byMerging: mergesStates)
        for i in 0..<3 { #expect(world.lostWrites(i) == [#"ada key/k "friday""#]) }
        let reports = world.send(0, .get("/api/events/topic/hypha.cluster")).text
        for method in [Method.put, .delete] {
            _ = world.sendAndWait(0, .make(method, "/api/context/a/other"), method == .put ? #"{"value":0}"# : "")
        }
        world.run(milliseconds: 3_000)
        #expect(world.send(0, .get("/api/events/topic/hypha.cluster")).text == reports, "another key changes no report")
        write(.delete, "", at: 1)
        world.run(milliseconds: 3_000)
        #expect(world.lostWrites(0) == ["ada key/k erased"])
    }

    @Test("Writes that follow each other, or have one value, lose nothing")
    mutating func notLost() {
        for number in 0..<9 {
            write(.put, "\(number)", at: number % 3)
            world.run(milliseconds: 300)
        }
        world.cutLastNode(forMs: 0)
        for i in [0, 2] { write(.put, "7", at: i) }
        world.rejoin()
        #expect(world.lostWrites(0).isEmpty)
    }

    @Test("Only a majority accepts a condition, even just after the cut", arguments: [UInt64(0), 10_000], 0..<3)
    mutating func conditions(afterMs: UInt64, lone: Int) throws {
        let condition = ["If-Match": "\"\(write(.put, "1", at: lone, if: ["If-None-Match": "*"]).tag)\""]
        world.cutOff = [lone]
        world.run(milliseconds: afterMs)
        #expect(write(.put, #""minority""#, at: lone, if: condition).status == 503)
        world.run(milliseconds: 10_000)
        #expect(write(.put, #""majority""#, at: (lone + 1) % 3, if: condition).status == 200)
        world.rejoin()
        #expect(try isEverywhere(#""majority""#))
    }
}
