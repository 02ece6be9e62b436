import CRDT
import Foundation
import Gossip
import Testing

@testable import Agents
@testable import Chats
@testable import Engine
@testable import Events
@testable import JSON
@testable import NodeCore
@testable import ServiceKit
@testable import SoormaEvents
@testable import SoormaMemory
@testable import Work

/// Helpers that publish and receive bus events.
extension NodeWorld {
    /// Posts a bus event and returns its id.
    @discardableResult
    mutating func publish(_ i: Int, _ topic: String, _ type: String = "done", source: String = "ada") -> String {
        post(i, #"{"topic":"\#(topic)","type":"\#(type)","source":"\#(source)","data":{"n":1}}"#).id
    }

    /// The ids of the events that a session received.
    func shown(_ session: UInt64, at i: Int) -> [String] {
        messages(session, at: i).compactMap { ($0["data"] as? [String: Any] ?? $0)["id"] as? String }
    }

    mutating func subscribe(_ session: UInt64, at i: Int, _ filter: String, cursor: String) {
        open(session, at: i)
        sendText(session, #"{"type":"subscribe","filter":\#(filter),"cursor":"\#(cursor)"}"#, to: i)
    }
}

@Suite("Bus events")
struct BusEventTests {
    private var world = NodeWorld(clocksAheadMs: [0, 0])

    @Test("are stored unchanged with the fields that the node adds, and have their own lists")
    mutating func stored() {
        let event =
            #"{"topic":"tasks.build","type":"done","source":"ada","data":[1,{"x":null}],"correlation_id":"c\u0031","#
            + #""response_event":null,"response_topic":"re.1","mine":7,"seq":99}"#
        let response = world.post(0, event)
        #expect(response.status == 201)
        #expect(
            response.text.contains(
                #","topic":"tasks.build","type":"done","source":"ada","correlation_id":"c1","response_topic":"re.1","data":[1,{"x":null}],"mine":7,"timestamp":""#
            ))
        #expect(response.object["seq"] as? Int == 1)
        #expect(world.send(0, .get("/api/events/\(response.id)")).text == response.text)
        #expect(world.send(0, .get("/api/events?limit=9")).list.isEmpty, "SEMP's lists show SEMP events")
        #expect(world.send(0, .get("/api/events/scope/tasks.build?limit=9")).list.isEmpty)
        #expect(world.send(0, .get("/api/events/topic/tasks.build?limit=9")).list.count == 1)
        #expect(world.send(0, .get("/api/events/topic/\("tasks.*")?limit=9")).status == 404, "a pattern is no topic")
        for (pattern, count) in [("tasks.*", 1), (">", 1), ("tasks.*.*", 0), ("tasks.build", 1), ("tasks", 0)] {
            #expect(world.send(0, .get("/api/events", query: ["topic": pattern])).list.count == count, "\(pattern)")
        }
        world.link(0, 1)
        #expect(world.send(1, .get("/api/events/\(response.id)")).text == response.text)
        #expect(world.send(1, .get("/api/events/topic/tasks.build?limit=9")).text == "[\(response.text)]")
    }

    @Test("are stored once per id, and differ from other content that is sent under that id")
    mutating func again() {
        let event = #"{"id":"\#(id(1))","topic":"a","type":"t","source":"s","data":1.0}"#
        #expect(world.post(0, event).status == 201)
        #expect(world.post(0, #"{"source":"s","type":"t","topic":"a","data":1,"id":"\#(id(1))"}"#).status == 200)
        #expect(world.post(0, #"{"id":"\#(id(1))","topic":"a","type":"t","source":"s","data":2}"#).status == 409)
        #expect(world.post(0, id: id(1), "test", "{}").status == 201, "a scope has its own ids")
    }

    @Test(
        "are refused with the field and the reason",
        arguments: [
            (#"{"topic":"","type":"t","source":"s"}"#, "topic: must not be empty"),
            (#"{"topic":"a..b","type":"t","source":"s"}"#, "topic: expected dot-separated segments"),
            (#"{"topic":"a.*","type":"t","source":"s"}"#, "topic: expected dot-separated segments"),
            (#"{"topic":7,"type":"t","source":"s"}"#, "topic: expected a non-empty string, found a number"),
            (#"{"topic":"a","source":"s"}"#, "type: required"), (#"{"topic":"a","type":"t"}"#, "source: required"),
            (#"{"topic":"a","type":"t","source":"s","response_topic":"x.>"}"#, "response_topic: expected"),
            (#"{"topic":"a","type":"t","source":"s","correlation_id":""}"#, "correlation_id: must not be empty"),
            (#"{"topic":"a","type":"t","source":"s","id":"x"}"#, "id: expected a UUID"),
            (#"{"topic":"a","type":"t","source":"s","data":1,"data":2}"#, "invalid JSON"),
            (#"{"topic":"a","scope":"b","type":"t","source":"s"}"#, "type: expected one of proposal"),
            (#"{"type":"test"}"#, "scope: required"),
        ])
    mutating func refused(event: String, message: String) {
        let response = world.post(0, event)
        #expect(response.status == 400)
        #expect(response.message.hasPrefix("Validation error: \(message)"), "\(response.message)")
    }

    @Test("reach the subscribers of their topic, and no SEMP subscriber")
    mutating func surfaces() {
        for session in 1...4 as ClosedRange<UInt64> { world.open(session, at: 0) }
        world.sendText(2, #"{"type":"subscribe","filter":{"topic":"tasks.>"}}"#, to: 0)
        world.sendText(3, #"{"type":"subscribe","filter":{"topic":">","types":["done"],"agents":["bob"]}}"#, to: 0)
        world.sendText(4, #"{"type":"subscribe","filters":[{},{"topic":"tasks.*"}]}"#, to: 0)
        let first = world.publish(0, "tasks.build")
        let second = world.publish(0, "mail", source: "bob")
        let semp = world.post(0, "test", "{}").id
        #expect(world.shown(1, at: 0) == [semp])
        #expect(world.shown(2, at: 0) == [first])
        #expect(world.shown(3, at: 0) == [second])
        #expect(world.shown(4, at: 0) == [first, semp])
        world.sendText(1, #"{"type":"subscribe","filter":{"topic":"a","scope":"b"}}"#, to: 0)
        #expect(world.sent[0].last?.text.contains("scope is for SEMP events, topic for bus events") == true)
    }
}

@Suite("A cursor")
struct CursorTests {
    private var world = NodeWorld(clocksAheadMs: [])

    /// Cursors hold only a prefix of each replica id, so the ids must differ in their first byte.
    init() { for i in 1...2 as ClosedRange<UInt64> { world.add(replica: ReplicaID(i << 56 | 0xa0)) } }

    @Test("comes with every event, and resumes at another node with nothing missed and nothing twice")
    mutating func resumes() {
        world.link(0, 1)
        world.subscribe(1, at: 0, #"{"scope":"ui.>"}"#, cursor: "")
        #expect(world.messages(1, at: 0)[0]["type"] as? String == "subscribed")
        var expected: [String] = []
        for n in 0..<6 {
            expected.append(world.post(n % 2, "test", scope: "ui.\(n)", "{}").id)
            _ = world.post(n % 2, "test", scope: "db", "{}")
            world.deliver()
        }
        #expect(world.shown(1, at: 0) == expected)
        let cursor = world.cursor(1, at: 0)
        world.close(1, at: 0)
        let missed = (0..<5).map { world.post($0 % 2, "test", scope: "ui.x\($0)", "{}").id }
        world.deliver()
        world.subscribe(2, at: 1, #"{"scope":"ui.>"}"#, cursor: cursor)
        let messages = world.messages(2, at: 1)
        #expect(messages.first { $0["type"] as? String == "resumed" }?["recovered"] as? Bool == true)
        let live = world.post(0, "test", scope: "ui.live", "{}").id
        world.deliver()
        let shown = world.shown(2, at: 1)
        #expect(Set(shown) == Set(missed + [live]))
        #expect(shown.count == 6 && shown.last == live)
        #expect(world.tuned[1][SessionID(2)] != nil, "it has joined a channel")
    }

    @Test("in the middle of a batch of events skips none of the later ones")
    mutating func batch() {
        for n in 0..<50 { _ = world.post(0, id: id(n), "test", scope: "s\(n % 3)", "{}") }
        world.subscribe(1, at: 1, #"{"scope":"s1"}"#, cursor: "")
        world.link(0, 1)
        let shown = world.messages(1, at: 1).filter { $0["type"] as? String == "event" }
        #expect(shown.count == 17)
        for (n, message) in shown.enumerated() {
            let session = UInt64(100 + n)
            world.subscribe(session, at: n % 2, #"{"scope":"s1"}"#, cursor: message["cursor"] as? String ?? "")
            #expect(world.shown(session, at: n % 2) == (n + 1..<17).map { id($0 * 3 + 1) })
        }
    }

    @Test("ahead of its new node hides the events that the client has seen until the node has caught up")
    mutating func ahead() {
        world.link(0, 1)
        _ = world.post(0, id: id(1), "test", "{}")
        world.deliver()
        world.unlink(0, 1)
        world.subscribe(1, at: 0, "{}", cursor: "earliest")
        for n in 2...4 { _ = world.post(0, id: id(n), "test", "{}") }
        let cursor = world.cursor(1, at: 0)
        #expect(world.shown(1, at: 0) == (1...4).map(id))
        world.subscribe(2, at: 1, "{}", cursor: cursor)
        _ = world.post(1, id: id(5), "test", "{}")
        #expect(world.shown(2, at: 1) == [id(5)])
        #expect(world.tuned[1][SessionID(2)] == nil, "it is shown events by itself for now")
        // Another client resumes from this client's cursor, which covers the logs of both nodes.
        let both = world.cursor(2, at: 1)
        world.link(0, 1)
        _ = world.post(0, id: id(6), "test", "{}")
        world.deliver()
        #expect(world.shown(2, at: 1) == [id(5), id(6)])
        #expect(world.tuned[1][SessionID(2)] != nil)
        world.subscribe(3, at: 0, "{}", cursor: both)
        #expect(world.shown(3, at: 0) == [id(6)])
    }

    @Test("stays ahead of a node that has declared the others dead, so a partition loses nothing")
    mutating func aheadInPartition() {
        world = NodeWorld(clocksAheadMs: [])
        world.hasNetwork = true
        // A cursor names logs by the beginning of their ids.
        for i in 1...2 { world.add(profile: .fast, replica: ReplicaID(UInt64(i) << 56)) }
        world.run(milliseconds: 3_000)
        world.cutOff = [1]
        world.run(milliseconds: 10_000)
        #expect(world.nodes[1].engine.kernel.cluster.membership.aliveCount == 1)
        world.subscribe(1, at: 0, "{}", cursor: "earliest")
        for n in 1...3 { _ = world.post(0, id: id(n), "test", "{}") }
        let cursor = world.cursor(1, at: 0)
        #expect(world.shown(1, at: 0) == (1...3).map(id))
        world.subscribe(2, at: 1, "{}", cursor: cursor)
        _ = world.post(1, id: id(4), "test", "{}")
        world.run(milliseconds: 100)
        #expect(world.shown(2, at: 1) == [id(4)])
        // The cursor from that node also covers the events that the client had seen earlier.
        let both = world.cursor(2, at: 1)
        world.cutOff = []
        world.run(milliseconds: 10_000)
        world.subscribe(3, at: 1, "{}", cursor: both)
        _ = world.post(0, id: id(5), "test", "{}")
        world.run(milliseconds: 1_000)
        #expect(world.shown(2, at: 1) == [id(4), id(5)])
        #expect(world.shown(3, at: 1) == [id(5)])
        #expect(world.tuned[1][SessionID(2)] != nil, "it has caught up")
    }

    @Test("stays ahead of a log that has lost its writer until the peers have confirmed its end")
    mutating func aheadOfStaleReport() throws {
        world = NodeWorld(clocksAheadMs: [])
        world.hasNetwork = true
        for i in 1...3 { world.add(profile: .fast, replica: ReplicaID(UInt64(i) << 56)) }
        world.run(milliseconds: 3_000)
        world.subscribe(1, at: 2, "{}", cursor: "earliest")
        _ = world.post(2, id: id(1), "test", "{}")
        world.run(milliseconds: 1_000)
        world.cutOff = [2]
        _ = world.post(2, id: id(2), "test", "{}")
        world.run(milliseconds: 3_000)
        world.begin(.delete("/api/cluster/members/n2"), at: 0)
        world.run(milliseconds: 40_000)
        try #require(world.responses(0).last?.status == 204)
        // The replay's timeout is over at once, and a report of node 1 could be on its way.
        world.tamper(0) { $0.engine.kernel.settings.limits.forgetVolatileAfterMs = 0 }
        world.silent = [1]
        world.subscribe(2, at: 0, "{}", cursor: world.cursor(1, at: 2))
        world.run(milliseconds: 500)
        #expect(world.tuned[0][SessionID(2)] == nil)
        world.silent = []
        world.run(milliseconds: 500)
        #expect(world.tuned[0][SessionID(2)] != nil)
    }

    @Test("counts one event once, whichever copies of it the nodes saw first")
    mutating func copies() {
        _ = world.post(0, id: id(1), "test", "{}")
        _ = world.post(1, id: id(1), "test", "{}")
        _ = world.post(1, id: id(2), "test", "{}")
        world.subscribe(1, at: 0, "{}", cursor: "earliest")
        let cursor = world.cursor(1, at: 0)
        world.link(0, 1)
        #expect(world.shown(1, at: 0) == [id(1), id(2)])
        for (session, node) in [(2 as UInt64, 0), (3, 1)] {
            world.subscribe(session, at: node, "{}", cursor: cursor)
            #expect(world.shown(session, at: node) == [id(2)])
        }
        world.subscribe(4, at: 1, "{}", cursor: "earliest")
        #expect(world.shown(4, at: 1).sorted() == [id(1), id(2)])
    }

    @Test("reports exactly the events that are permanently lost")
    mutating func gaps() throws {
        world = NodeWorld(clocksAheadMs: [0, 0], replication: .init(retention: .init(bytes: 1 << 30, entries: 64)))
        world.subscribe(1, at: 0, #"{"scope":"a"}"#, cursor: "")
        _ = world.post(0, "test", scope: "a", "{}")
        let cursor = world.cursor(1, at: 0)
        world.close(1, at: 0)
        for _ in 0..<400 { _ = world.post(0, "test", scope: "b", "{}") }
        world.subscribe(2, at: 0, #"{"scope":"a"}"#, cursor: cursor)
        let resumed = try #require(world.messages(2, at: 0).first { $0["type"] as? String == "resumed" })
        #expect(resumed["recovered"] as? Bool == false)
        let gap = try #require((resumed["gaps"] as? [[String: Any]])?.first)
        #expect(gap["replica"] as? String == "00000000000000a1" && gap["from"] as? Int == 2)
        let to = try #require(gap["to"] as? Int)
        #expect(to > 100 && to < 401)
        // A client that resumes from the cursor after the gap misses nothing more.
        world.subscribe(3, at: 0, #"{"scope":"a"}"#, cursor: world.cursor(2, at: 0))
        #expect(world.messages(3, at: 0).first { $0["type"] as? String == "resumed" }?["recovered"] as? Bool == true)
        world.subscribe(4, at: 0, "{}", cursor: "earliest")
        #expect(world.messages(4, at: 0).first { $0["type"] as? String == "resumed" }?["recovered"] as? Bool == true)
        #expect(world.shown(4, at: 0).count == 401 - to)
    }

    @Test("from before the first event also reports lost events")
    mutating func gapFromTheBeginning() throws {
        world = NodeWorld(clocksAheadMs: [0], replication: .init(retention: .init(bytes: 1 << 30, entries: 64)))
        world.subscribe(1, at: 0, "{}", cursor: "")
        let cursor = world.cursor(1, at: 0)
        world.close(1, at: 0)
        for _ in 0..<400 { _ = world.post(0, "test", "{}") }
        world.subscribe(2, at: 0, "{}", cursor: cursor)
        let resumed = try #require(world.messages(2, at: 0).first { $0["type"] as? String == "resumed" })
        #expect((resumed["gaps"] as? [[String: Any]])?.first?["from"] as? Int == 1)
    }

    @Test("of a quiet stream advances every 15 seconds")
    mutating func heartbeat() {
        world.subscribe(1, at: 0, #"{"scope":"rare"}"#, cursor: "")
        let first = world.cursor(1, at: 0)
        _ = world.post(0, "test", scope: "busy", "{}")
        #expect(world.cursor(1, at: 0) == first)
        world.run(milliseconds: 15_100)
        #expect(world.messages(1, at: 0).last?["type"] as? String == "cursor")
        #expect(world.cursor(1, at: 0) != first)
        let count = world.received[0][SessionID(1)]!.count
        world.run(milliseconds: 30_000)
        #expect(world.received[0][SessionID(1)]!.count == count + 2)
        world.close(1, at: 0)
        world.run(milliseconds: 30_000)
    }

    @Test("of a long history is served in pieces that the client reads one by one")
    mutating func pieces() {
        let filler = String(repeating: "x", count: 10_000)
        for n in 0..<100 { _ = world.post(0, id: id(n), "test", #"{"text":"\#(filler)"}"#) }
        world.subscribe(1, at: 0, "{}", cursor: "earliest")
        let first = world.shown(1, at: 0).count
        #expect(first > 20 && first < 30, "a quarter of a megabyte")
        let late = world.post(0, id: id(100), "test", "{}").id
        #expect(world.shown(1, at: 0).count == first)
        let middle = world.cursor(1, at: 0)
        world.deliver()
        #expect(world.shown(1, at: 0) == (0...100).map(id))
        #expect(world.shown(1, at: 0).last == late)
        world.subscribe(2, at: 0, "{}", cursor: middle)
        world.deliver()
        #expect(world.shown(2, at: 0) == (first...100).map(id))
    }

    @Test("applies to a whole connection, so a second one is refused if there are subscriptions")
    mutating func once() {
        world.subscribe(1, at: 0, "{}", cursor: "")
        world.sendText(1, #"{"type":"subscribe","filter":{"scope":"a"},"cursor":"earliest"}"#, to: 0)
        #expect(world.sent[0].last?.text.contains("a cursor applies to the whole connection") == true)
    }
}

@Suite("Clients that are disconnected")
struct DismissalTests {
    private var world = NodeWorld(clocksAheadMs: [0, 0])

    @Test("for reading too slowly are told exactly where to resume")
    mutating func overrun() throws {
        world.open(1, at: 0)
        for n in 0..<5 { _ = world.post(0, id: id(n), "test", "{}") }
        // The session received the first three events completely. An event's mark is its position plus one.
        world.feed(.sessionOverran(SessionID(1), mark: 3), [], to: 0)
        let message = try #require(world.messages(1, at: 0).last)
        #expect(message["type"] as? String == "overrun")
        #expect(world.closedSessions[0].map(\.code) == [1_013])
        world.feed(.sessionClosed(SessionID(1)), [], to: 0)
        world.subscribe(2, at: 0, "{}", cursor: try #require(message["cursor"] as? String))
        #expect(world.shown(2, at: 0) == [id(3), id(4)])
        #expect(world.metric(0, "sessions") == 1)
    }

    @Test("by a leaving node are redirected to the other nodes, with their cursor")
    mutating func drain() throws {
        world.hasNetwork = true
        world.link(0, 1)
        world.open(1, at: 0)
        let streaming = world.feed(.request(RequestID(9), .get("/api/stream"), by: .local), [], to: 0)
        #expect(streaming == nil && world.streams[0] == [9])
        _ = world.post(0, "test", "{}")
        world.feed(.leave, [], to: 0)
        for session in [1, 9] as [UInt64] {
            let message = try #require(world.messages(session, at: 0).last)
            #expect(message["type"] as? String == "drain")
            #expect(message["nodes"] as? [String] == ["http://127.0.0.1:5001"])
            #expect((message["cursor"] is String) == (session == 9), "only the stream has a subscription")
        }
        #expect(world.closedSessions[0].map(\.code) == [1_001, 1_001])
        #expect(world.feed(.request(RequestID(10), .get("/api/stream"), by: .local), [], to: 0) == nil)
        #expect(world.received[0][SessionID(10)]?.last?.hasPrefix("retry: 1000\nevent: unavailable\n") == true)
        #expect(world.closedSessions[0].last?.code == 1_013, "a browser tries again")
    }
}

@Suite("An event stream")
struct EventStreamTests {
    private var world = NodeWorld()

    private mutating func stream(_ id: UInt64, _ query: Request.Query) -> TestResponse? {
        world.feed(.request(RequestID(id), .get("/api/stream", query: query), by: .local), [], to: 0)
    }

    @Test("shows events with their cursors as ids, and begins with one")
    mutating func events() {
        #expect(stream(1, ["scope": "ui.>"]) == nil)
        #expect(world.received[0][SessionID(1)]?.count == 1)
        #expect(world.received[0][SessionID(1)]?[0].hasPrefix(": heartbeat\nid: ") == true)
        let event = world.post(0, "test", scope: "ui.x", "{}")
        _ = world.post(0, "test", scope: "db", "{}")
        let text = world.received[0][SessionID(1)]!.last!
        #expect(text.hasSuffix("\nevent: message\ndata: \(event.text)\n\n"))
        #expect(stream(2, ["scope": "ui.>", "cursor": "earliest"]) == nil)
        #expect(
            world.received[0][SessionID(2)]?[0]
                == "event: resumed\ndata: {\"type\":\"resumed\",\"recovered\":true,\"gaps\":[]}\n\n")
        #expect(world.shown(2, at: 0) == [event.id])
        #expect(world.tuned[0][SessionID(1)] == world.tuned[0][SessionID(2)])
        world.feed(.sessionClosed(SessionID(1)), [], to: 0)
        world.feed(.requestAbandoned(RequestID(2)), [], to: 0)
        #expect(world.nodes[0].engine.sessions.count == 0)
    }

    @Test("is refused with advice if the request is invalid")
    mutating func refused() {
        #expect(stream(1, ["cursor": "nonsense!"])?.message.contains("send a cursor unchanged") == true)
        #expect(stream(1, ["types": "joke"])?.message.contains("filter.types") == true)
        #expect(stream(1, ["scope": "a..b"])?.message.contains("filter.scope") == true)
        #expect(stream(1, ["scope": "a", "topic": "b"])?.status == 400)
        #expect(world.nodes[0].engine.sessions.count == 0 && world.streams[0].isEmpty)
    }
}

@Suite("Signal updates")
struct SignalWatchTests {
    private var world = NodeWorld(clocksAheadMs: [0, 0])

    private func strengths(_ session: UInt64) -> [Double] {
        world.messages(session, at: 1).compactMap { ($0["data"] as? [String: Any])?["strength"] as? Double }
    }

    @Test("are sent by the client's node for the subscribed scopes, with the value that all nodes show")
    mutating func told() {
        world.link(0, 1)
        world.open(1, at: 1)
        world.sendText(1, #"{"type":"subscribe","signals":true,"filter":{"scope":"ui.>"}}"#, to: 1)
        world.sendText(1, #"{"type":"unsubscribe"}"#, to: 1)
        _ = world.post(0, "proposal", scope: "ui.x", #"{"action":"p"}"#)
        world.deliver()
        _ = world.post(0, "proposal", scope: "db", #"{"action":"p"}"#)
        _ = world.post(0, "reward", scope: "ui.x", #"{"pattern":"p","value":0.25}"#)
        world.deliver()
        #expect(strengths(1) == [0.3, 0.6])
        _ = world.post(0, "penalty", scope: "ui.x", #"{"pattern":"p","value":1}"#)
        world.deliver()
        #expect(strengths(1) == [0.3, 0.6, 0], "gone")
        world.sendText(1, #"{"type":"unsubscribe","signals":true}"#, to: 1)
        _ = world.post(1, "proposal", scope: "ui.x", #"{"action":"p"}"#)
        #expect(strengths(1).count == 3)
    }

    @Test("are coalesced to the latest value for a slow client")
    mutating func conflated() {
        world.open(1, at: 1)
        world.sendText(1, #"{"type":"subscribe","signals":true}"#, to: 1)
        _ = world.post(1, "proposal", #"{"action":"p"}"#)
        for _ in 0..<5 { _ = world.post(1, "reward", #"{"pattern":"p","value":0.1}"#) }
        #expect(strengths(1) == [0.3])
        world.deliver()
        #expect(strengths(1).count == 2)
        #expect(abs(strengths(1)[1] - 0.9) < 1e-9)
    }
}
