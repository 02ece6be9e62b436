import CRDT
import Foundation
import Soak
import Testing
@testable import Events

@testable import Chats
@testable import Engine
@testable import Gossip
@testable import JSON
@testable import Mailboxes
@testable import NodeCore
@testable import Replies
@testable import ServiceKit

private let waiting = #"requests_waiting{route="request"}"#

private func request(_ number: Int, _ more: String = "") -> String {
    #"{"id":"\#(id(number))","topic":"jobs","type":"do","source":"ada","data":{"n":\#(number)}\#(more)}"#
}

private func reply(_ number: Int, to correlation: String, on topic: String, type: String = "done") -> String {
    #"{"id":"\#(id(number))","topic":"\#(topic)","type":"\#(type)","source":"bob","correlation_id":"\#(correlation)"}"#
}

@Suite("Request and reply")
struct ReplyTests {
    private func asked(
        _ world: inout NodeWorld, _ i: Int, as request: UInt64, _ event: String, timeoutMs: Int? = nil
    ) -> TestResponse? {
        world.feed(
            .request(RequestID(request), .post("/api/request", query: ["timeout_ms": timeoutMs]), by: .local),
            Array(event.utf8), to: i
        )
    }

    @Test("The first event on the topic with the correlation id is the reply, at whichever node it is accepted")
    func answered() {
        var world = NodeWorld.linked(3)
        #expect(asked(&world, 0, as: 50, request(1)) == nil)
        world.deliver()
        let published = world.send(2, .get("/api/events/\(id(1))")).object
        #expect(published["response_topic"] as? String == "hypha.replies.\(id(1))")
        #expect(published["correlation_id"] as? String == id(1))
        _ = world.post(1, reply(2, to: id(1), on: "elsewhere"))
        _ = world.post(1, reply(3, to: id(9), on: "hypha.replies.\(id(1))"))
        world.deliver()
        #expect(world.responses(0, to: 50).isEmpty)
        let response = world.post(2, reply(4, to: id(1), on: "hypha.replies.\(id(1))"))
        _ = world.post(2, reply(5, to: id(1), on: "hypha.replies.\(id(1))"))
        world.deliver()
        #expect(world.responses(0, to: 50).map(\.text) == [response.text])
        #expect(world.responses(0, to: 50)[0].status == 200 && !world.responses(0, to: 50)[0].clock.isEmpty)
        #expect(world.metric(0, waiting) == 0)
    }

    @Test("The client can choose the topic, correlation id and type of the reply")
    func named() {
        var world = NodeWorld.linked(2)
        let more = #","response_topic":"mine","correlation_id":"c","response_event":"done""#
        #expect(asked(&world, 0, as: 50, request(1, more)) == nil)
        #expect(asked(&world, 0, as: 51, request(2, #","response_topic":"mine","correlation_id":"c""#)) == nil)
        world.deliver()
        _ = world.post(1, reply(3, to: "c", on: "mine", type: "progress"))
        world.deliver()
        #expect(world.responses(0, to: 50).isEmpty && world.responses(0, to: 51).count == 1)
        _ = world.post(1, reply(4, to: "c", on: "mine"))
        world.deliver()
        #expect(world.responses(0, to: 50).map(\.id) == [id(4)])
    }

    @Test("A request without a reply times out, and the published event stays")
    func late() {
        var world = NodeWorld()
        #expect(asked(&world, 0, as: 50, request(1), timeoutMs: 700) == nil)
        #expect(asked(&world, 0, as: 51, request(2), timeoutMs: 90_000) == nil)
        world.tick(0, afterMs: 699)
        #expect(world.responses(0, to: 50).isEmpty)
        world.tick(0, afterMs: 1)
        let response = world.responses(0, to: 50)[0]
        #expect(response.status == 504 && response.object["id"] as? String == id(1))
        #expect(response.object["correlation_id"] as? String == id(1))
        #expect(response.object["response_topic"] as? String == "hypha.replies.\(id(1))")
        #expect(world.send(0, .get("/api/events/\(id(1))")).status == 200)
        #expect(world.metric(0, "wait_timeouts_total") == 1 && world.metric(0, waiting) == 1)
        // Retry the request after its reply has arrived.
        let done = world.post(0, reply(3, to: id(1), on: "hypha.replies.\(id(1))"))
        #expect(asked(&world, 0, as: 52, request(1))?.text == done.text)
        world.feed(.leave, [], to: 0)
        let left = world.responses(0, to: 51)[0]
        #expect(left.status == 503 && left.object["id"] as? String == id(2))
    }

    @Test("A disconnected client is forgotten, and an invalid request is refused before it is published")
    func refused() {
        var world = NodeWorld()
        #expect(asked(&world, 0, as: 50, request(1)) == nil)
        world.feed(.requestAbandoned(RequestID(50)), [], to: 0)
        #expect(world.metric(0, waiting) == 0 && world.nodes[0].engine.responses.deferrals.isEmpty)
        #expect(asked(&world, 0, as: 51, #"{"type":"do","source":"a"}"#)?.message.contains("topic") == true)
        #expect(asked(&world, 0, as: 52, request(2), timeoutMs: 600_001)?.status == 400)
        #expect(asked(&world, 0, as: 53, request(3, #","response_topic":"a.*""#))?.status == 400)
        for number in [2, 3] { #expect(world.send(0, .get("/api/events/\(id(number))")).status == 404) }
    }

    @Test("On /ws a request is answered under its ref")
    func session() {
        var world = NodeWorld.linked(2)
        world.open(1, at: 0)
        world.sendText(1, #"{"type":"unsubscribe"}"#, to: 0)
        world.sendText(1, #"{"type":"request","ref":"r","event":\#(request(1))}"#, to: 0)
        world.sendText(1, #"{"type":"request","ref":"s","timeout_ms":100,"event":\#(request(2))}"#, to: 0)
        world.deliver()
        let done = world.post(1, reply(3, to: id(1), on: "hypha.replies.\(id(1))"))
        world.deliver()
        #expect(world.sent[0].map(\.text) == [#"{"type":"reply","ref":"r","data":\#(done.text)}"#])
        world.tick(0, afterMs: 100)
        let last = world.sent[0].last?.text ?? ""
        #expect(last.hasPrefix(#"{"type":"error","ref":"s","code":"no_reply","message":"no reply within 100 ms"#))
        #expect(last.contains(#""id":"\#(id(2))""#))
    }

    @Test("A limited number of requests wait, and they end in the order of their deadlines", .enabled(if: Soak.isOn))
    func bounds() {
        var world = NodeWorld()
        let maximum = ParkedRequests.maximumPerLabel
        func timeoutMs(_ number: Int) -> Int { 1 + (number * 7_919) % 2_000 + number % 2 * 3_000 }
        // Bypass `feed`, which would check the invariants of the whole node after each request.
        let now = world.now
        world.tamper(0) { core in
            for number in 100..<100 + maximum {
                var effects = Effects()
                let asking = Request.post("/api/request", query: ["timeout_ms": timeoutMs(number)])
                let body = Array(request(number).utf8)
                core.handle(
                    .request(RequestID(UInt64(number)), asking, by: .local), body.span.bytes, now: now, into: &effects)
            }
        }
        #expect(world.metric(0, waiting) == maximum)
        #expect(asked(&world, 0, as: 50, request(1))?.status == 503)
        #expect(world.send(0, .get("/api/events/\(id(1))")).status == 404)
        world.feed(.requestAbandoned(RequestID(100)), [], to: 0)
        #expect(world.metric(0, waiting) == maximum - 1)
        #expect(asked(&world, 0, as: 51, request(1)) == nil)

        // So many responses take several turns.
        world.tick(0, afterMs: 2_000)
        world.run(milliseconds: 20)
        let late = world.replies[0].filter { $0.response.status == 504 }.map { timeoutMs(Int($0.request)) }
        #expect(late == (101..<100 + maximum).map(timeoutMs).filter { $0 <= 2_000 }.sorted())
        #expect(world.metric(0, waiting) == maximum - late.count)
        world.forget(0, 50)
        world.feed(.leave, [], to: 0)
        #expect(world.replies[0].count { $0.response.status == 503 } == maximum - late.count)
        #expect(world.metric(0, waiting) == 0)
    }
}
