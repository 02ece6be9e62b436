import CRDT
import ServiceKit
import Testing

@testable import Context
@testable import Engine
@testable import JSON
@testable import NodeCore

extension NodeWorld {
    /// Sends a request and runs the cluster until the coordinator has responded.
    fileprivate mutating func decided(_ i: Int, _ request: Request, _ body: String = "") -> TestResponse {
        forget(i, 7)
        feed(.request(RequestID(7), request, by: .local), Array(body.utf8), to: i)
        for _ in 0..<400 where responses(i).isEmpty { run(milliseconds: 20) }
        return responses(i).last ?? TestResponse(status: 0, text: "no answer", tick: nil)
    }

    fileprivate mutating func read(_ i: Int, _ key: String) -> TestResponse {
        send(i, .get("/api/context/a/\(key)"))
    }
}

@Suite("Conditional writes to shared context")
struct ContextConditionTests {
    private var world = NodeWorld.linked(3)

    private func conditional(_ method: Method, _ key: String, match: String? = nil, noneMatch: String? = nil) -> Request
    {
        let headers = ["If-Match": match, "If-None-Match": noneMatch].compactMapValues { $0 }
        return .make(method, "/api/context/a/\(key)", headers: headers)
    }

    @Test("Exactly one of several nodes creates a key")
    mutating func create() {
        for key in ["x", "y", "z"] {
            let made = (0..<3).map { i in
                world.decided(
                    i, conditional(.put, key, noneMatch: "*"), #"{"value":\#(i)}"#
                ).status
            }
            #expect(made == [201, 412, 412], "whichever node decides")
            for i in 0..<3 { #expect(world.read(i, key).object["value"] as? Int == 0) }
        }
    }

    @Test("A counter that all nodes increment loses no update")
    mutating func count() {
        var tag = world.decided(0, conditional(.put, "n", noneMatch: "*"), #"{"value":0}"#).tag
        for step in 1...9 {
            let request = conditional(.put, "n", match: "\"\(tag)\"")
            let written = world.decided(step % 3, request, #"{"value":\#(step)}"#)
            #expect(written.status == 200 && written.tag != tag)
            let late = world.decided((step + 1) % 3, request, #"{"value":-1}"#)
            #expect(late.status == 412 && late.message.contains(written.tag), "it names the tag to use")
            tag = written.tag
        }
        #expect(world.read(1, "n").object["value"] as? Int == 9)
        #expect(world.decided(2, conditional(.get, "n", noneMatch: "W/\"\(tag)\"")).status == 304)
        #expect(world.decided(2, conditional(.delete, "n", match: "\"x\"")).status == 412)
        #expect(world.decided(2, conditional(.delete, "n", match: "W/\"\(tag)\"")).status == 412, "a weak tag")
        #expect(world.decided(2, conditional(.delete, "n", match: "*")).status == 204)
        #expect(
            world.decided(1, conditional(.patch, "n", match: "*"), #"{"value":1}"#).status == 412)
        #expect(world.decided(1, conditional(.put, "n", match: "n"), #"{"value":1}"#).status == 400)
    }

    @Test("A key that expires is gone everywhere at once, and its removal is in the history")
    mutating func expiry() {
        let body = #"{"value":1,"ttl_ms":5000}"#
        let made = world.send(0, .put("/api/context/a/k"), body)
        #expect(made.object["expires_at"] is String)
        _ = world.send(1, .put("/api/context/a/kept"), body)
        _ = world.send(1, .put("/api/context/a/longer"), body)
        world.deliver()
        _ = world.send(2, .put("/api/context/a/kept"), #"{"value":2}"#)
        _ = world.send(2, .patch("/api/context/a/longer"), #"{"value":2,"ttl_ms":60000}"#)
        world.run(milliseconds: 4_000)
        #expect(world.read(1, "k").status == 200)
        world.run(milliseconds: 1_100)
        for i in 0..<3 {
            #expect(world.read(i, "k").status == 404)
            #expect(world.read(i, "kept").object["value"] as? Int == 2, "a write without ttl_ms makes it stay")
            #expect(world.read(i, "longer").status == 200)
        }
        world.run(milliseconds: 2_000)
        let told = world.send(0, .get("/api/context/a/history?key=k&limit=9")).list
        #expect(told.compactMap { $0["action"] as? String } == ["expire"], "one node removes it, and its value")
        #expect(world.nodes[1].engine.kernel.documents.fieldCount(of: "context/a") == 2)
        #expect(world.nodes[1].engine.kernel.documents.fieldCount(of: "context-expiry/a") == 1)
    }
}
