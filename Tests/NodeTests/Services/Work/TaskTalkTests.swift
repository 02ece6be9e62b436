import Foundation
import Testing

@testable import Engine
@testable import JSON
@testable import NodeCore
@testable import ServiceKit
@testable import Work

@Suite("Task conversations")
struct TaskTalkTests {
    private var world = NodeWorld.linked(3)

    init() {
        for agent in ["boss", "ada"] { world.registerAgent(agent, at: 0) }
        _ = world.postTask(1)
    }

    private mutating func wait(_ request: Request, as id: UInt64, at i: Int) {
        world.feed(.request(RequestID(id), request, by: .local), [], to: i)
    }

    private mutating func say(_ verb: String, _ members: String, at i: Int) -> TestResponse {
        world.taskResponse(i, .post("/api/tasks/t/\(verb)"), "{\"agent_id\":\"ada\",\(members)}")
    }

    @Test("A waiting client at any node is notified of a question and of the task's end")
    mutating func waiting() {
        let token =
            world.taskResponse(2, .post("/api/tasks/t/claim"), "{\"agent_id\":\"ada\"}").object["token"] as? Int ?? 0
        wait(.get("/api/tasks/t?wait_ms=60000"), as: 50, at: 0)
        world.run(milliseconds: 1_000)
        #expect(world.responses(0, to: 50).isEmpty)
        #expect(say("ask", "\"question\":\"which?\"", at: 2).status == 200)
        world.deliver()
        #expect(world.responses(0, to: 50).first?.object["question"] as? String == "which?")
        #expect(world.taskResponse(1, .post("/api/tasks/t/input"), "{\"text\":\"red\"}").status == 200)
        world.deliver()
        wait(.get("/api/tasks/t?wait_ms=60000"), as: 51, at: 0)
        #expect(world.responses(0, to: 51).isEmpty, "the question is answered")
        // Without a result, what was said is the result, also what was still held back.
        for text in ["one ", "two ", "three"] { _ = say("output", "\"text\":\"\(text)\"", at: 2) }
        world.forget(2, 7)
        world.feed(
            .request(RequestID(7), .post("/api/tasks/t/complete"), by: .local),
            Array("{\"agent_id\":\"ada\",\"token\":\(token)}".utf8),
            to: 2)
        world.run(milliseconds: 100)
        #expect(world.responses(0, to: 51).first?.object["result"] as? String == "one two three")
    }

    @Test("A task's events are read from a cursor, with long polling")
    mutating func following() {
        let first = world.send(0, .get("/api/tasks/t/events")).object
        #expect((first["events"] as? [Any])?.count == 1)
        let cursor = first["cursor"] as? String
        wait(.get("/api/tasks/t/events?wait_ms=500", query: ["cursor": cursor]), as: 50, at: 0)
        world.run(milliseconds: 499)
        #expect(world.responses(0, to: 50).isEmpty)
        world.run(milliseconds: 50)
        #expect((world.responses(0, to: 50).first?.object["events"] as? [Any])?.isEmpty == true)
        wait(.get("/api/tasks/t/events?wait_ms=60000", query: ["cursor": cursor]), as: 51, at: 0)
        _ = world.taskResponse(2, .post("/api/tasks/t/claim"), "{\"agent_id\":\"ada\"}")
        world.deliver()
        let events = world.responses(0, to: 51).first?.object["events"] as? [[String: Any]] ?? []
        #expect(events.map { $0["type"] as? String } == ["TaskClaimed"])
        #expect(world.send(0, .get("/api/tasks/t/events?cursor=x")).status == 400)
        #expect(world.send(0, .get("/api/tasks/u/events")).status == 404)
    }

    @Test("A client that closes its side of the connection is given no task or message")
    mutating func gone() {
        world.feed(
            .request(RequestID(50), .post("/api/tasks/claim"), by: .local),
            Array("{\"agent_id\":\"ada\",\"wait_ms\":60000}".utf8), to: 2)
        wait(.post("/api/bus/mailbox/ada/take?max=10&wait_ms=60000"), as: 51, at: 2)
        world.run(milliseconds: 100)
        // The task that was posted before has been given to it.
        #expect(world.responses(2, to: 50).first?.list.count == 1)
        world.feed(
            .request(RequestID(52), .post("/api/tasks/claim"), by: .local),
            Array("{\"agent_id\":\"ada\",\"wait_ms\":60000}".utf8), to: 2)
        for id: UInt64 in [51, 52] { world.feed(.requestClosing(RequestID(id)), [], to: 2) }
        world.run(milliseconds: 10)
        #expect(world.responses(2, to: 51).first?.text == "[]" && world.responses(2, to: 52).first?.text == "[]")
        _ = world.postTask(1, id: "u")
        world.run(milliseconds: 100)
        #expect(world.send(0, .get("/api/tasks/u")).object["status"] as? String == "open")
    }

    @Test("A long poll waits for messages, and the first waiting client takes them")
    mutating func mailbox() {
        for id: UInt64 in [50, 51] {
            wait(.post("/api/bus/mailbox/ada/take?max=10&wait_ms=1000"), as: id, at: Int(id) % 3)
        }
        world.run(milliseconds: 100)
        let body = "{\"sender\":\"boss\",\"receiver\":\"ada\",\"content\":\"hi\",\"message_type\":\"request\"}"
        #expect(world.send(0, .post("/api/bus/messages"), body).status == 201)
        world.run(milliseconds: 100)
        let first = (world.responses(2, to: 50) + world.responses(0, to: 51)).map(\.list)
        #expect(first.count == 1 && first[0].map { $0["content"] as? String } == ["hi"], "\(first)")
        world.run(milliseconds: 1_500)
        #expect((world.responses(2, to: 50) + world.responses(0, to: 51)).map(\.list.count).sorted() == [0, 1])
    }
}
