import CRDT
import Testing
@testable import Events
@testable import NodeCore

@testable import Chats
@testable import Engine
@testable import JSON
@testable import Queues
@testable import ServiceKit
@testable import SoormaMemory
@testable import SoormaRegistry

@Suite("Accepting an event")
struct AcceptTests {
    private static let texts = #""scope":"s","trace_id":"t","agent_id":"a""#

    @Test(
        "reports the invalid field and the expected value",
        arguments: [
            ("[1]", "[0]: expected an event object"),
            (" 7 ", "an event must be one JSON object, not a number"),
            ("", "invalid JSON at byte 0 (line 1, column 1): the text ends where a value should be"),
            ("{\n \"a\": x}", "invalid JSON at byte 8 (line 2, column 7): expected a value"),
            ("{}", "type: required, one of proposal, ready, test, reward, penalty"),
            (#"{"type":7}"#, "type: expected one of proposal, ready, test, reward, penalty, found a number"),
            (#"{"type":"joke"}"#, #"type: expected one of proposal, ready, test, reward, penalty, found "joke""#),
            (#"{"type":"test"}"#, "scope: required, a non-empty string"),
            (#"{"type":"test","scope":""}"#, "scope: must not be empty"),
            (#"{"type":"test","scope":null}"#, "scope: expected a non-empty string, found null"),
            (#"{"type":"test","scope":"s"}"#, "trace_id: required, a non-empty string"),
            (#"{"type":"test","scope":"s","trace_id":[]}"#, "trace_id: expected a non-empty string, found an array"),
            (#"{"type":"test","scope":"s","trace_id":"t"}"#, "agent_id: required, a non-empty string"),
            (
                #"{"type":"test","scope":"s","trace_id":"t","agent_id":true}"#,
                "agent_id: expected a non-empty string, found a boolean"
            ),
            (#"{"type":"test",\#(texts)}"#, "payload: required, an object"),
            (#"{"type":"test",\#(texts),"payload":[]}"#, "payload: expected an object, found an array"),
            (#"{"type":"reward",\#(texts),"payload":{}}"#, "payload.value: required for a reward or penalty, a number"),
            (
                #"{"type":"penalty",\#(texts),"payload":{"value":"1"}}"#,
                "payload.value: expected a number, found a string"
            ),
            (
                #"{"type":"reward",\#(texts),"payload":{"value":1,"α":"2"}}"#,
                "payload.α: expected a number, found a string"
            ),
            (
                #"{"type":"reward",\#(texts),"payload":{"value":1,"alpha":{}}}"#,
                "payload.alpha: expected a number, found an object"
            ),
            (
                #"{"type":"test",\#(texts),"payload":{},"parent_ids":"p"}"#,
                "parent_ids: expected an array of event ids, found a string"
            ),
            (
                #"{"type":"test",\#(texts),"payload":{},"parent_ids":[1]}"#,
                "parent_ids: every entry must be an event id, a string of 1 to 256 bytes"
            ),
            (
                #"{"type":"test",\#(texts),"payload":{},"parent_ids":[""]}"#,
                "parent_ids: every entry must be an event id, a string of 1 to 256 bytes"
            ),
            (
                #"{"id":null,"type":"test",\#(texts),"payload":{}}"#,
                "id: expected a UUID such as 0190b5e2-7c1a-4d3e-9f00-1234567890ab; leave it out to have one generated"
            ),
            (
                #"{"type":"test",\#(texts),"payload":{},"parent_ids":null}"#,
                "parent_ids: expected an array of event ids, found null"
            ),
            (
                #"{"id":"7","type":"test",\#(texts),"payload":{}}"#,
                "id: expected a UUID such as 0190b5e2-7c1a-4d3e-9f00-1234567890ab; leave it out to have one generated"
            ),
            (
                #"{"type":"test","type":"test"}"#,
                "invalid JSON at byte 15 (line 1, column 16): a duplicate field"
            ),
            (#"{"x":1,"\u0078":1}"#, "invalid JSON at byte 7 (line 1, column 8): a duplicate field"),
            (
                #"{"payload":{"value":1,"value":2}}"#,
                "invalid JSON at byte 22 (line 1, column 23): a duplicate field"
            ),
            (
                #"{"type":"test",\#(texts),"payload":{},}"#,
                "invalid JSON at byte 70 (line 1, column 71): a trailing comma"
            ),
            (#"{"type":"\ud800"}"#, "invalid JSON at byte 9 (line 1, column 10): a lone high surrogate"),
            (#"{"a":1e999}"#, "invalid JSON at byte 5 (line 1, column 6): a number too large for a double"),
            ("{} {}", "invalid JSON at byte 3 (line 1, column 4): nothing but white space may follow the value"),
        ])
    func refused(body: String, message: String) {
        var world = NodeWorld()
        let response = world.post(0, body)
        #expect(response.status == 400)
        #expect(response.message == "Validation error: \(message)")
        #expect(world.send(0, .get("/api/events?limit=10")).text == "[]")
    }

    @Test(
        "treats a pattern or action that cannot name a signal, such as null, as ordinary payload",
        arguments: [
            (#""payload":{"pattern":null,"action":"a"}"#, ["a"]),
            (#""payload":{"pattern":"","action":"a"}"#, ["a"]), (#""payload":{"pattern":{"x":1},"action":7}"#, []),
            (#""payload":{"pattern":["p"],"action":null}"#, []),
        ] as [(String, [String])])
    func absent(members: String, signals: [String]) {
        var world = NodeWorld()
        let response = world.post(0, #"{"type":"proposal",\#(Self.texts),\#(members)}"#)
        #expect(response.status == 201)
        #expect(response.signals == signals)
        #expect(response.text.contains(#""parent_ids":[]"#))
        let reward = world.post(0, #"{"type":"reward",\#(Self.texts),"payload":{"value":0.5,"pattern":"r","α":null}}"#)
        #expect(reward.status == 201)
        #expect(world.strengths(0)["s/r"] == 0.5 * 1.2)
    }

    @Test("limits every text and list")
    func bounds() {
        var world = NodeWorld()
        func event(scope: Int = 1, parents: Int = 0, parent: Int = 36, extras: Int = 0) -> String {
            let list = Array(repeating: "\"" + String(repeating: "p", count: parent) + "\"", count: parents)
            let more = (0..<extras).map { ",\"x\($0)\":0" }.joined()
            return #"{"type":"test","scope":""# + String(repeating: "s", count: scope)
                + #"","trace_id":"t","agent_id":"a","payload":{},"parent_ids":["# + list.joined(separator: ",")
                + "]\(more)}"
        }
        #expect(world.post(0, event(scope: 1_024)).status == 201)
        #expect(world.post(0, event(scope: 1_025)).message.contains("scope: longer than 1024 bytes"))
        #expect(world.post(0, event(parents: 1_024)).status == 201)
        #expect(world.post(0, event(parents: 1_025)).message.contains("parent_ids: more than 1024 entries"))
        #expect(world.post(0, event(parents: 1, parent: 256)).status == 201)
        #expect(world.post(0, event(parents: 1, parent: 257)).message.contains("a string of 1 to 256 bytes"))
        #expect(world.post(0, event(extras: 256)).status == 201)
        #expect(world.post(0, event(extras: 257)).message.contains("more than 256 unknown fields"))
    }

    @Test("writes it in one exact layout")
    func layout() {
        var world = NodeWorld()
        let response = world.post(
            0,
            """
             { "payload" : { "value": 0.50, "pattern" : "de\\u0070loy", "deep": [ 1 , {"k": "a b\\" c"} ] },
               "later" : null, "id":"\(id(0xAB).uppercased())", "agent_id":"ada\\/1", "trace_id":"tr\\u00e4ce",
               "scope":"ui.\\"x\\"", "type":"reward", "\\u006dood":"c\\u0061lm\\n" }
            """)
        let stamp = HybridTimestamp(milliseconds: NodeWorld.startMs, replica: ReplicaID(0xa1))
        let expected =
            #"{"id":"\#(id(0xab))","type":"reward","scope":"ui.\"x\"","trace_id":"träce","agent_id":"ada/1","#
            + #""parent_ids":[],"payload":{"value":0.50,"pattern":"de\u0070loy","deep":[1,{"k":"a b\" c"}]},"#
            + #""later":null,"mood":"c\u0061lm\n","timestamp":"2025-02-19T21:20:30.123Z","origin":"n0","#
            + #""replica":"00000000000000a1","seq":1,"stamp":"\#(stamp)","signals":["deploy"],"#
            + #""ranking_clock":5555555}"#
        #expect(response.status == 201)
        #expect(response.text == expected)
        #expect(world.send(0, .get("/api/events/\(id(0xab))")).text == expected)
        #expect(world.send(0, .get("/api/events?limit=1")).text == "[\(expected)]")
    }

    @Test("keeps unknown fields, and replaces those that the node sets")
    func fields() {
        var world = NodeWorld()
        let response = world.post(
            0,
            #"{"type":"test",\#(Self.texts),"payload":{"any":{"thing":[1]}},"mood":"calm","timestamp":"never","origin":1,"#
                + #""replica":"zz","seq":-5,"stamp":null,"signals":["stolen"],"cursor":{"a":1}}"#)
        #expect(response.status == 201)
        #expect(response.object["mood"] as? String == "calm")
        #expect((response.object["cursor"] as? [String: Int]) == ["a": 1])
        #expect(response.object["timestamp"] as? String == "2025-02-19T21:20:30.123Z")
        #expect(response.object["origin"] as? String == "n0")
        #expect(response.object["replica"] as? String == "00000000000000a1")
        #expect(response.object["seq"] as? Int == 1)
        #expect((response.object["stamp"] as? String)?.hasSuffix("-00000000000000a1") == true)
        #expect(response.signals == [])
        #expect(world.strengths(0).isEmpty)
        for name in ["mood", "timestamp", "origin", "replica", "seq", "stamp", "signals", "cursor"] {
            #expect(response.text.ranges(of: "\"\(name)\":").count == 1, "\(name) stands there once")
        }
    }

    @Test("generates a unique id if none is given")
    func ownIDs() {
        var world = NodeWorld()
        let ids = (0..<50).map { _ in world.post(0, "test", "{}").id }
        #expect(Set(ids).count == 50)
        #expect(ids.allSatisfy { UUID($0) != nil && Array($0)[14] == "4" && "89ab".contains(Array($0)[19]) })
    }

    @Test("accepts nothing while the node leaves, and gives that reason")
    func leaving() {
        var world = NodeWorld()
        world.feed(.leave, [], to: 0)
        let response = world.post(0, "test", "{}")
        #expect(response.status == 503)
        #expect(response.message.contains("send the request to another node"))
        #expect(world.send(0, .get("/health")).status == 503)
    }

    @Test("accepts arrays and objects 128 deep, and not 129", arguments: [(128, 201), (129, 400)])
    func depth(levels: Int, status: UInt16) {
        var world = NodeWorld()
        // The event and its payload account for two levels.
        let deep = String(repeating: "[", count: levels - 2) + String(repeating: "]", count: levels - 2)
        #expect(world.post(0, "test", "{\"deep\":\(deep)}").status == status)
    }
}
