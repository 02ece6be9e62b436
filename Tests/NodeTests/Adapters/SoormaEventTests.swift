import CRDT
import Foundation
import Gossip
import Testing
@testable import Context
@testable import Graph
@testable import Mailboxes
@testable import ServiceKit
@testable import Soorma

@testable import Agents
@testable import Chats
@testable import Engine
@testable import Events
@testable import JSON
@testable import NodeCore
@testable import Queues
@testable import Replies
@testable import SoormaEvents
@testable import SoormaMemory
@testable import SoormaRegistry
@testable import SoormaTracker
@testable import Work

/// A connected cluster with clients of Soorma's event service.
private struct EnvelopeWorld {
    var world = NodeWorld(clocksAheadMs: [])
    private var published = 0

    init(nodes: Int = 2) {
        world.hasNetwork = true
        for _ in 0..<nodes { world.add(profile: .fast) }
        run(3_000)
    }

    mutating func run(_ milliseconds: UInt64) {
        for _ in 0..<max(1, milliseconds / 10) {
            world.run(milliseconds: min(10, milliseconds))
            world.deliver()
        }
    }

    @discardableResult
    mutating func listen(
        _ session: UInt64, at node: Int, as name: String, _ topics: [String] = ["action-requests", "action-results"],
        agent: String? = nil
    ) -> TestResponse? {
        let request = Request.get(
            "/v1/events/stream",
            query: [
                "topics": topics.joined(separator: ","), "agent_id": agent ?? "\(name)-\(session)", "agent_name": name,
            ])
        let response = world.feed(.request(RequestID(session), request, by: .local), [], to: node)
        run(50)
        return response
    }

    @discardableResult
    mutating func publish(_ members: String, at node: Int, by source: String = "p") -> TestResponse {
        let response = world.send(
            node, .post("/v1/events/publish"), #"{"event":{"source":"\#(source)",\#(members)}}"#)
        run(50)
        return response
    }

    /// Publishes an event that expects a response, and returns its id.
    mutating func ask(_ correlation: String, at node: Int) -> String {
        let response = publish(
            #""topic":"action-requests","type":"do","correlation_id":"\#(correlation)","response_event":"done""#,
            at: node)
        return response.object["event_id"] as? String ?? ""
    }

    /// The frames that a client has got, of one kind, as objects.
    func frames(_ session: UInt64, at node: Int, _ event: String = "message") -> [[String: Any]] {
        (world.received[node][SessionID(session)] ?? []).compactMap { frame in
            let lines = frame.split(separator: "\n")
            guard lines.count == 2, lines[0] == "event: \(event)", lines[1].hasPrefix("data: ") else { return nil }
            return try? JSONSerialization.jsonObject(with: Data(lines[1].dropFirst(6).utf8)) as? [String: Any]
        }
    }

    func ids(_ session: UInt64, at node: Int) -> [String] {
        frames(session, at: node).compactMap { $0["id"] as? String }
    }
}

@Suite("Soorma's event service")
struct SoormaEventTests {
    @Test("an envelope becomes a bus event: camel case is accepted, nulls are omitted, missing fields are added")
    func envelopes() {
        var it = EnvelopeWorld(nodes: 1)
        it.listen(9, at: 0, as: "w")
        let connected = it.frames(9, at: 0, "connected")
        #expect(connected.first?["topics"] as? [String] == ["action-requests", "action-results"])
        #expect(connected.first?["agent_id"] as? String == "w-9")
        let response = it.publish(
            #""id":"\#(id(1))","topic":"action-results","type":"t","correlationId":"c","planId":"p1","subject":null,"data":{"a":null},"time":"2026-01-01T00:00:00Z""#,
            at: 0)
        #expect(response.status == 200)
        #expect(response.object["success"] as? Bool == true)
        #expect(response.object["event_id"] as? String == id(1))
        #expect(
            it.publish(#""topic":"action-results","type":"plain","id":"order-7""#, at: 0).object["event_id"] as? String
                == "order-7")
        let got = it.frames(9, at: 0)
        #expect(got.count == 2)
        #expect(got[0]["correlation_id"] as? String == "c")
        #expect(got[0]["plan_id"] as? String == "p1")
        #expect(got[0]["time"] as? String == "2026-01-01T00:00:00Z")
        #expect(got[0].keys.contains("subject") == false)
        #expect((got[0]["data"] as? [String: Any])?.keys.contains("a") == true, "data are the client's own")
        #expect(got[1]["id"] as? String == "order-7")
        #expect(got[1]["correlation_id"] as? String == "order-7")
        #expect(got[1]["specversion"] as? String == "1.0")
        #expect((got[1]["time"] as? String)?.hasSuffix("Z") == true)
        // The event is an ordinary bus event.
        #expect(it.world.send(0, .get("/api/events/topic/action-results?limit=9")).list.count == 2)
        // Bus events from other clients also reach the SDKs.
        #expect(it.world.post(0, #"{"topic":"action-results","type":"b","source":"s"}"#).status == 201)
        it.run(50)
        #expect(it.frames(9, at: 0).last?["type"] as? String == "b")
    }

    @Test(
        "an invalid envelope is refused in both forms",
        arguments: [
            (#""topic":"plans","type":"t""#, "one of business-facts"), (#""type":"t""#, "event.topic"),
            (#""topic":"plan-events""#, "type"), (#""topic":"plan-events","type":"t","data":[1]"#, "event.data"),
            (#""topic":"plan-events","type":"t","planId":7"#, "plan_id"),
            (#""topic":"plan-events","type":"t","planId":"a","plan_id":"b""#, "twice"),
            (#""topic":"plan-events","type":"t","id":7"#, "event.id"),
        ])
    func refusals(members: String, word: String) {
        var it = EnvelopeWorld(nodes: 1)
        let response = it.publish(members, at: 0)
        #expect(response.status == 422)
        #expect(response.message.contains(word), "\(response.message)")
        #expect(response.object["detail"] as? String == response.message)
    }

    @Test("clients with one name share events across the cluster; each name gets every event once")
    func sharing() {
        var it = EnvelopeWorld()
        it.listen(1, at: 0, as: "w")
        it.listen(2, at: 1, as: "w")
        it.listen(3, at: 1, as: "other", ["*"])
        var asked: [String] = []
        for n in 0..<6 { asked.append(it.ask("c\(n)", at: n % 2)) }
        #expect((it.ids(1, at: 0) + it.ids(2, at: 1)).sorted() == asked.sorted())
        #expect(it.ids(1, at: 0).count == 3)
        #expect(it.ids(3, at: 1).sorted() == asked.sorted())
        // Again, at either node.
        let again =
            #""id":"\#(asked[0])","topic":"action-requests","type":"do","correlation_id":"c0","response_event":"done""#
        let (first, second) = (it.publish(again, at: 0), it.publish(again, at: 1))
        #expect(first.object["event_id"] as? String == asked[0])
        #expect(second.status == 200)
        #expect(it.ids(3, at: 1).count == 6)
    }

    @Test("the results of a task's sub-tasks reach one replica of its worker, from any node")
    func relatives() {
        var it = EnvelopeWorld()
        it.listen(1, at: 0, as: "w")
        it.listen(2, at: 1, as: "w")
        for task in 0..<6 {
            let subs = (0..<4).map { "t\(task)s\($0)" }
            let body = #"{"taskId":"t\#(task)","eventType":"e","subTasks":["\#(subs.joined(separator: #"",""#))"]}"#
            #expect(it.world.soorma(0, .storeTaskContext, body).status == 200)
            it.run(50)
            for (n, sub) in subs.enumerated() {
                it.publish(#""topic":"action-results","type":"done","correlation_id":"\#(sub)""#, at: n % 2)
            }
        }
        let (here, there) = (it.frames(1, at: 0), it.frames(2, at: 1))
        func tasks(_ frames: [[String: Any]]) -> Set<String> {
            Set(frames.compactMap { ($0["correlation_id"] as? String).map { String($0.prefix(2)) } })
        }
        #expect(here.count + there.count == 24)
        #expect(tasks(here).isDisjoint(with: tasks(there)))
        #expect(!here.isEmpty && !there.isEmpty)
    }

    @Test("a response reaches the replica that sent the request, as long as it is connected")
    func askers() {
        var it = EnvelopeWorld()
        it.listen(1, at: 0, as: "planner", ["action-results"])
        it.listen(2, at: 1, as: "planner", ["action-results"])
        for n in 0..<8 {
            it.publish(
                #""topic":"action-requests","type":"step","correlation_id":"p\#(n)","response_event":"done""#,
                at: n % 2,
                by: "planner")
            it.publish(#""topic":"action-results","type":"done","correlation_id":"p\#(n)""#, at: 0, by: "tool")
        }
        func plans(_ frames: [[String: Any]]) -> [String] { frames.compactMap { $0["correlation_id"] as? String } }
        #expect(plans(it.frames(1, at: 0)) == ["p0", "p2", "p4", "p6"])
        #expect(plans(it.frames(2, at: 1)) == ["p1", "p3", "p5", "p7"])
        // A response belongs to the latest request with its correlation id.
        it.publish(#""topic":"action-requests","type":"step","correlation_id":"p1""#, at: 0, by: "planner")
        it.publish(#""topic":"action-results","type":"done","correlation_id":"p1","id":"\#(id(1))""#, at: 1, by: "tool")
        #expect(it.ids(1, at: 0).last == id(1))
    }

    @Test("a lost client's unprocessed events go to another client with its name, and its answered ones do not")
    func losses() {
        var it = EnvelopeWorld()
        it.listen(1, at: 0, as: "w")
        let asked = (0..<4).map { it.ask("c\($0)", at: 1) }
        it.listen(2, at: 1, as: "w")
        #expect(it.ids(1, at: 0) == asked)
        // The client responds to the second event, which implies that it has finished the first.
        it.publish(#""topic":"action-results","type":"done","correlation_id":"c1""#, at: 0, by: "w")
        it.world.close(1, at: 0)
        it.run(100)
        #expect(it.ids(2, at: 1).filter { asked.contains($0) } == [asked[2], asked[3]])
        #expect(it.world.metric(0, "soorma_signed_total") == 2)
        #expect(it.world.metric(0, "soorma_streams") == 0)
        // Without a response, the event counts as finished after a minute.
        it.run(61_000)
        it.world.close(2, at: 1)
        it.listen(3, at: 0, as: "w")
        #expect(it.ids(3, at: 0).isEmpty)
    }

    @Test(
        "a request published at two nodes is sent once, and again if the client is lost before it answers",
        arguments: [false, true])
    func publishedTwice(hasResponse: Bool) {
        var it = EnvelopeWorld()
        it.listen(1, at: 1, as: "w")
        let request =
            #"{"event":{"id":"\#(id(1))","source":"p","topic":"action-requests","type":"do","correlation_id":"c","response_event":"done"}}"#
        for node in 0..<2 { #expect(it.world.send(node, .post("/v1/events/publish"), request).status == 200) }
        it.run(100)
        #expect(it.ids(1, at: 1) == [id(1)])
        if hasResponse { it.publish(#""topic":"action-results","type":"done","correlation_id":"c""#, at: 0, by: "w") }
        it.world.close(1, at: 1)
        it.listen(2, at: 0, as: "w")
        it.run(100)
        #expect(it.ids(2, at: 0).contains(id(1)) != hasResponse)
    }

    @Test("a late response to a request that others have answered does not settle the next request")
    func lateAnswers() {
        var it = EnvelopeWorld()
        it.listen(1, at: 0, as: "w", ["action-requests"])
        let asked = [it.ask("c0", at: 1), it.ask("c1", at: 1)]
        it.publish(#""topic":"action-results","type":"done","correlation_id":"c0""#, at: 1, by: "another")
        it.publish(#""topic":"action-results","type":"done","correlation_id":"c0""#, at: 0, by: "w")
        it.world.close(1, at: 0)
        it.listen(2, at: 1, as: "w", ["action-requests"])
        it.run(100)
        #expect(it.ids(2, at: 1).filter { asked.contains($0) } == [asked[1]])
    }

    @Test("a result that either of two clients may have published finishes no other request of theirs")
    func ambiguousEvidence() {
        var it = EnvelopeWorld()
        it.listen(1, at: 0, as: "w", ["action-requests"])
        let asked = [it.ask("c0", at: 1), it.ask("shared", at: 1)]
        it.listen(2, at: 0, as: "w", ["action-requests"])
        // The second client has more free capacity, so it gets an event with the same correlation id.
        let again = it.ask("shared", at: 1)
        #expect(it.ids(2, at: 0) == [again])
        it.publish(#""topic":"action-results","type":"started","correlation_id":"shared""#, at: 0, by: "w")
        it.world.close(1, at: 0)
        it.run(100)
        #expect(it.ids(2, at: 0).contains(asked[0]))
    }

    @Test("an agent that announces its shutdown keeps the events that it was sent")
    func stopping() {
        var it = EnvelopeWorld()
        let agent = #"{"agent":{"agentId":"w-a","name":"w","description":"","capabilities":[]}}"#
        #expect(it.world.soorma(1, .registerAgent, agent).status == 200)
        it.listen(1, at: 0, as: "w", agent: "w-a")
        _ = it.ask("c", at: 0)
        // At another node than its stream's.
        #expect(it.world.soorma(1, .removeAgent("w-a")).status == 204)
        it.run(100)
        #expect(it.world.closedSessions[0].isEmpty)
        it.world.close(1, at: 0)
        it.listen(2, at: 1, as: "w")
        #expect(it.ids(2, at: 1).isEmpty)
    }

    @Test("a leaving node lets its clients finish, notifies them, and ends their streams like lost connections")
    func leaving() {
        var it = EnvelopeWorld()
        it.listen(1, at: 0, as: "w")
        it.listen(2, at: 1, as: "x")
        let asked = [it.ask("c0", at: 1), it.ask("c1", at: 1)]
        #expect(it.ids(1, at: 0) == asked)
        it.world.feed(.leave, [], to: 0)
        it.run(500)
        #expect(it.world.closedSessions[0].isEmpty, "they have something in hand")
        let late = it.listen(5, at: 0, as: "w")
        #expect(late?.status == 503)
        // The client receives no more events, but its publications are still accepted.
        let more = it.ask("c2", at: 1)
        let heard = it.publish(#""topic":"action-results","type":"done","correlation_id":"c0""#, at: 0, by: "w")
        #expect(heard.status == 200)
        it.run(2_000)
        #expect(it.ids(1, at: 0) == asked)
        #expect(it.frames(1, at: 0, "disconnected").count == 1)
        #expect(it.world.closedSessions[0].map(\.code) == [1_006])
        it.run(3_000)
        it.listen(3, at: 1, as: "w")
        let later = it.frames(3, at: 1).filter { $0["topic"] as? String == "action-requests" }
        #expect(
            later.compactMap { $0["id"] as? String }.sorted() == [asked[1], more].sorted(), "what was not answered")
        #expect(it.ids(2, at: 1).filter { asked.contains($0) } == asked)
    }

    @Test("a node whose clients have no events in flight leaves at once")
    func leavingIdle() {
        var it = EnvelopeWorld()
        it.listen(1, at: 0, as: "w")
        it.world.feed(.leave, [], to: 0)
        #expect(it.frames(1, at: 0, "disconnected").count == 1)
    }

    @Test("a response at another node finishes only its own request, because another client may have sent it")
    func remoteAnswer() {
        var it = EnvelopeWorld()
        it.listen(1, at: 0, as: "w")
        let asked = (0..<3).map { it.ask("c\($0)", at: 1) }
        it.listen(2, at: 1, as: "w")
        it.publish(#""topic":"action-results","type":"done","correlation_id":"c1""#, at: 1, by: "w")
        it.world.close(1, at: 0)
        it.run(100)
        #expect(it.ids(2, at: 1).filter { asked.contains($0) } == [asked[0], asked[2]])
    }

    @Test("when a node leaves, its events are not redelivered to streams at other nodes")
    func undisturbed() {
        var it = EnvelopeWorld(nodes: 3)
        it.listen(1, at: 2, as: "w")
        it.listen(2, at: 1, as: "x")
        let asked = (0..<5).map { it.ask("c\($0)", at: 0) }
        it.publish(#""topic":"action-results","type":"done","correlation_id":"c1""#, at: 2, by: "w")
        it.world.feed(.leave, [], to: 0)
        it.run(5_000)
        let later = it.ask("later", at: 1)
        #expect(it.ids(1, at: 2).filter { asked.contains($0) } == asked)
        #expect(it.ids(2, at: 1).filter { asked.contains($0) } == asked)
        #expect(it.ids(1, at: 2).last == later)
        // Unfinished events still go to another client when this one disconnects.
        it.listen(3, at: 1, as: "w")
        it.world.close(1, at: 2)
        it.run(100)
        #expect(it.ids(3, at: 1).filter { asked.contains($0) }.count == 3)
    }

    @Test("a stream gets a keep-alive every fifteen seconds")
    func heartbeats() {
        var it = EnvelopeWorld(nodes: 1)
        it.listen(1, at: 0, as: "w")
        it.run(31_000)
        let beats = it.frames(1, at: 0, "heartbeat")
        #expect(beats.count == 2)
        #expect(beats[0]["connection_id"] as? String == it.frames(1, at: 0, "connected")[0]["connection_id"] as? String)
    }

    @Test("unused groups are deleted, and a group that is deleted under an open stream is re-created")
    func groups() {
        var it = EnvelopeWorld(nodes: 1)
        it.listen(1, at: 0, as: "w", ["action-requests"])
        it.listen(2, at: 0, as: "gone", ["action-requests"])
        it.world.close(2, at: 0)
        #expect(it.world.send(0, .delete("/api/groups/\("soorma/w/action-requests")")).status == 204)
        it.run(50)
        let asked = it.ask("c", at: 0)
        #expect(it.ids(1, at: 0) == [asked])
        for _ in 0..<70 {
            it.world.tick(0, afterMs: 60_000)
            it.run(10)
        }
        #expect(it.world.send(0, .get("/api/groups/\("soorma/gone/action-requests")")).status == 404)
        #expect(it.world.send(0, .get("/api/groups/\("soorma/w/action-requests")")).status == 200)
        #expect(it.world.metric(0, "soorma_idle_groups_total") == 1)
    }

    @Test("a group whose client connects only for moments is not idle")
    func briefVisits() {
        var it = EnvelopeWorld(nodes: 1)
        for minute: UInt64 in 0..<70 {
            if minute.isMultiple(of: 20) {
                it.listen(minute + 1, at: 0, as: "w", ["action-requests"])
                it.world.close(minute + 1, at: 0)
            }
            it.world.tick(0, afterMs: 60_000)
            it.run(10)
        }
        #expect(it.world.metric(0, "soorma_idle_groups_total") == 0)
    }

    @Test("at the limit of groups, the one that has been unused for longest is evicted")
    func room() {
        var it = EnvelopeWorld(nodes: 1)
        it.listen(1, at: 0, as: "stays", ["action-requests"])
        for n in 0..<(Queues.maximumGroups / 8) {
            let session = UInt64(n) + 10
            let request = Request.get("/v1/events/stream?topics=*&agent_id=run-\(n)")
            it.world.feed(.request(RequestID(session), request, by: .local), [], to: 0)
            it.world.close(session, at: 0)
        }
        it.world.deliver()
        it.listen(2, at: 0, as: "late", ["action-requests"])
        let asked = it.ask("c", at: 0)
        #expect(it.ids(1, at: 0) == [asked])
        #expect(it.ids(2, at: 0) == [asked])
        #expect(it.world.metric(0, "groups") == Queues.maximumGroups)
    }

    @Test("a client that does not read is sent at most a megabyte, and the rest after it reads")
    func backPressure() {
        var it = EnvelopeWorld(nodes: 1)
        it.listen(1, at: 0, as: "w")
        let data = String(repeating: "x", count: 200_000)
        // Nothing leaves the process before the world delivers.
        for n in 0..<12 {
            let event =
                #"{"event":{"source":"p","topic":"action-requests","type":"big","data":{"n":\#(n),"x":"\#(data)"}}}"#
            #expect(it.world.send(0, .post("/v1/events/publish"), event).status == 200)
        }
        #expect(it.frames(1, at: 0).count == 6)
        it.run(50)
        #expect(it.frames(1, at: 0).count == 12)
    }
}
