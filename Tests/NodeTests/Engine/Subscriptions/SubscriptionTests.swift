import Gossip
import JSON
import Testing
@testable import Events
@testable import NodeCore

@testable import Chats
@testable import Engine
@testable import Mailboxes
@testable import Queues
@testable import ServiceKit
@testable import SoormaRegistry

@Suite("A scope pattern")
struct ScopePatternTests {
    @Test(
        "matches whole segments: `*` matches one, `>` the rest",
        arguments: [
            ("ui", "ui", true), ("ui", "uix", false), ("ui", "u", false), ("ui", "ui.x", false), ("ui.x", "ui", false),
            ("ui.*", "ui.x", true), ("ui.*", "ui", false), ("ui.*", "ui.x.y", false), ("*", "ui", true),
            ("*", "ui.x", false),
            ("*.x", "ui.x", true), ("ui.*.done", "ui.save.done", true), ("ui.*.done", "ui.done", false),
            (">", "ui", true), (">", "ui.x.y", true), ("ui.>", "ui.x", true), ("ui.>", "ui.x.y", true),
            ("ui.>", "ui", false),
            ("ui.>", "uix.y", false), ("*.>", "a.b", true), ("*.>", "a", false), ("*.*", "a.b", true),
            ("ui.x*", "ui.x*", true),
            ("ui.x*", "ui.xy", false), ("UI", "ui", false), ("a b", "a b", true),
        ])
    func table(pattern: String, scope: String, fits: Bool) throws {
        let it = try #require(AddressPattern(Array(pattern.utf8)))
        #expect(it.matches(Array(scope.utf8).span.bytes) == fits)
    }

    @Test(
        "is refused if a segment is empty or follows `>`",
        arguments: ["", ".", "a.", ".a", "a..b", ">.a", "a.>.b", ">.>"])
    func refused(pattern: String) {
        #expect(AddressPattern(Array(pattern.utf8)) == nil)
    }
}

@Suite("Clients on /ws")
struct SubscriptionTests {
    private var world = NodeWorld()

    private mutating func responses(_ session: UInt64, to text: String) -> [String] {
        let before = world.sent[0].count
        world.sendText(session, text, to: 0)
        return world.sent[0][before...].map(\.text)
    }

    @Test("receive everything until they subscribe, in one frame shared by all of them")
    mutating func everything() {
        for session in 1...3 as ClosedRange<UInt64> { world.open(session, at: 0) }
        let event = world.post(0, id: id(1), "test", "{}")
        #expect(world.broadcasts[0].map(\.text) == [#"{"type":"event","data":\#(event.text)}"#])
        #expect(world.broadcasts[0].map(\.channel) == [ChannelID(0)])
        for session in 1...3 as ClosedRange<UInt64> { #expect(world.delivered(session, at: 0) == [id(1)]) }
    }

    @Test("cost nothing if there are none")
    mutating func silence() {
        world.open(1, at: 0)
        world.close(1, at: 0)
        _ = world.post(0, "test", "{}")
        #expect(world.broadcasts[0].isEmpty)
        #expect(world.nodes[0].engine.sessions.count == 0)
    }

    @Test(
        "receive each event that matches any of their filters once",
        arguments: [
            (#"{"scope":"ui.>"}"#, [1, 2, 5]), (#"{"scope":"*"}"#, [3, 4]),
            (#"{"types":["reward","penalty"]}"#, [2, 4]),
            (#"{"agents":["ada"]}"#, [1, 3, 4]), (#"{"agents":["b\u006fb","cyd"],"scope":"ui.*"}"#, [2]),
            (#"{"scope":"ui.>","types":["proposal"],"agents":["ada"]}"#, [1]), (#"{}"#, [1, 2, 3, 4, 5]), ("null", []),
            (#"{"scope":null}"#, [1, 2, 3, 4, 5]), (#"{"types":["test","test"]}"#, [3]),
            (#"{"agents":["nobody"]}"#, []), (#"{"agents":["ada"],"more":[1]}"#, []),
            (#"{"scope":"ui."}"#, []),
        ] as [(String, [Int])])
    mutating func filters(filter: String, expected: [Int]) {
        world.open(1, at: 0)
        let response = responses(1, to: #"{"type":"subscribe","filter":\#(filter),"ref":1}"#)
        guard filter != "null", !filter.contains("ui.\""), !filter.contains("more") else {
            #expect(response.count == 1)
            return #expect(response[0].contains("Validation error: filter"))
        }
        #expect(response == [#"{"type":"subscribed","ref":1}"#])
        for (i, (type, scope, agent)) in [
            ("proposal", "ui.a", "ada"), ("reward", "ui.b", "bob"), ("test", "db", "ada"), ("penalty", "db", "ada"),
            ("ready", "ui.c.d", "cyd"),
        ].enumerated() {
            let event =
                #"{"id":"\#(id(i + 1))","type":"\#(type)","scope":"\#(scope)","trace_id":"t","agent_id":"\#(agent)","payload":{"value":1}}"#
            #expect(world.post(0, event).status == 201)
        }
        #expect(world.delivered(1, at: 0) == expected.map(id))
    }

    @Test(
        "get an error that explains an invalid filter",
        arguments: [
            ("7", "filter: expected an object with scope, types or agents, found a number"),
            (#"{"scope":7}"#, "filter.scope: expected dot-separated segments"),
            (#"{"types":[]}"#, "filter.types: expected an array of"),
            (#"{"types":["joke"]}"#, "filter.types"), (#"{"types":"test"}"#, "filter.types"),
            (#"{"types":[1]}"#, "filter.types"),
            (#"{"agents":[]}"#, "filter.agents: expected an array of 1 to 64 agent ids"),
            (#"{"agents":{}}"#, "filter.agents"),
            (#"{"agents":[\#((0..<65).map { "\"a\($0)\"" }.joined(separator: ","))]}"#, "filter.agents"),
        ])
    mutating func badFilters(filter: String, message: String) {
        world.open(1, at: 0)
        let response = responses(1, to: #"{"type":"subscribe","filter":\#(filter)}"#)
        #expect(response.count == 1)
        #expect(response[0].hasPrefix(#"{"type":"error","code":""#))
        #expect(response[0].contains(#""message":"Validation error: \#(message)"#))
        #expect(world.tuned[0][SessionID(1)] == ChannelID(0), "nothing changed")
    }

    @Test("share a channel if their filters are equal, and the last one to leave closes it")
    mutating func channels() {
        for session in 1...4 as ClosedRange<UInt64> { world.open(session, at: 0) }
        let ui = #"{"type":"subscribe","filter":{"scope":"ui.>"}}"#
        world.sendText(1, ui, to: 0)
        world.sendText(2, #"{"filter":{"scope":"\u0075i.>"},"type":"subscribe"}"#, to: 0)
        world.sendText(3, #"{"type":"subscribe","filter":{"scope":"db.>"}}"#, to: 0)
        let tuned = world.tuned[0]
        #expect(tuned[SessionID(1)] == tuned[SessionID(2)])
        #expect(Set(tuned.values).count == 3)
        #expect(world.nodes[0].engine.sessions.channelCount == 3)

        // An event that matches two filters is still sent once.
        world.sendText(3, ui, to: 0)
        #expect(world.closedChannels[0] == [tuned[SessionID(3)]!])
        _ = world.post(0, id: id(1), "test", scope: "ui.x", "{}")
        for session in 1...4 as ClosedRange<UInt64> { #expect(world.delivered(session, at: 0) == [id(1)]) }
        #expect(world.broadcasts[0].count == 3)

        world.close(1, at: 0)
        #expect(world.closedChannels[0].count == 1)
        world.sendText(2, #"{"type":"unsubscribe","filter":{"scope":"ui.>"}}"#, to: 0)
        #expect(world.closedChannels[0].count == 2)
        #expect(world.tuned[0][SessionID(2)] == nil)
        world.sendText(3, #"{"type":"unsubscribe"}"#, to: 0)
        world.close(4, at: 0)
        _ = world.post(0, id: id(2), "test", scope: "ui.x", "{}")
        #expect(world.broadcasts[0].count == 3)
        #expect(world.nodes[0].engine.sessions.channelCount == 1)
        world.sendText(2, #"{"type":"subscribe"}"#, to: 0)
        #expect(world.tuned[0][SessionID(2)] == ChannelID(0), "no filter is everything")
    }

    @Test("have at most 64 subscriptions")
    mutating func bound() {
        world.open(1, at: 0)
        for i in 0..<64 { #expect(responses(1, to: #"{"type":"subscribe","filter":{"scope":"s\#(i)"}}"#) == []) }
        let refused = responses(1, to: #"{"type":"subscribe","filter":{"scope":"s64"},"ref":"r"}"#)
        #expect(refused.count == 1)
        #expect(refused[0].contains("use wider patterns"))
        #expect(
            responses(1, to: #"{"type":"subscribe","filter":{"scope":"s1"},"ref":2}"#) == [
                #"{"type":"subscribed","ref":2}"#
            ])
    }

    @Test("publish and receive the event's id, with their ref unchanged")
    mutating func publish() {
        world.open(1, at: 0)
        let event = #"{"id":"\#(id(9))","type":"test","scope":"ui","trace_id":"t","agent_id":"a","payload":{}}"#
        let published = #"{"type":"published","ref":{"n":[1,"x y"]},"id":"\#(id(9))"}"#
        for _ in 0..<2 {
            #expect(
                responses(1, to: #"{"ref" : { "n" : [ 1, "x y" ] },"event":\#(event),"type":"publish"}"#) == [published]
            )
        }
        #expect(world.delivered(1, at: 0) == [id(9)], "published twice, delivered once")
        #expect(world.send(0, .get("/api/events/\(id(9))")).status == 200)
        let refused = responses(1, to: #"{"type":"publish","ref":"r","event":{"type":"joke"}}"#)
        #expect(refused.count == 1)
        #expect(
            refused[0].hasPrefix(
                #"{"type":"error","ref":"r","code":"invalid_request","message":"Validation error: type"#))
    }

    @Test(
        "get a reply to a ping, and the list of valid types for an unknown message",
        arguments: [
            (#"{"type":"ping"}"#, #"{"type":"pong"}"#),
            (#"{"type":"ping","ref":null}"#, #"{"type":"pong","ref":null}"#),
            (#"{"type":"p\u0069ng"}"#, #"{"type":"pong"}"#),
            (
                #"{"type":"ping","x":1}"#,
                #"{"type":"error","code":"unknown_field","message":"Validation error: x: unknown field; the known ones are type, ref","field":"x"}"#
            ),
            (
                "{}",
                #"{"type":"error","code":"invalid_request","message":"Validation error: type: required, one of ack, ask, channels, checkpoint, complete, embedded, fail, heartbeat, identify, journal, log, nack, output, ping, publish, renew, request, send, subscribe, suspend, take, unsubscribe, work","field":"type"}"#
            ),
            (
                #"{"type":"dance","ref":5}"#,
                #"{"type":"error","ref":5,"code":"invalid_request","message":"Validation error: type: expected one of ack, ask, channels, checkpoint, complete, embedded, fail, heartbeat, identify, journal, log, nack, output, ping, publish, renew, request, send, subscribe, suspend, take, unsubscribe, work, found \"dance\"","field":"type"}"#
            ),
            (
                #"{"type":"publish"}"#,
                #"{"type":"error","code":"invalid_request","message":"Validation error: event: required, the event to publish","field":"event"}"#
            ),
            (
                "[]",
                #"{"type":"error","code":"invalid_request","message":"Validation error: a message must be one JSON object, not an array of 0 values"}"#
            ),
            (
                "{\"type\":",
                #"{"type":"error","code":"invalid_json","message":"Validation error: invalid JSON at byte 8 (line 1, column 9): the text ends where a value should be"}"#
            ),
            (
                #"{"type":"subscribe","cursor":"c"}"#,
                #"{"type":"error","code":"invalid_request","message":"Validation error: cursor: invalid cursor (the field base64url has an unknown value); send a cursor unchanged, \"earliest\" for all retained events, or \"\" for new events only","field":"cursor"}"#
            ),
            (
                #"{"type":"subscribe","group":null}"#,
                #"{"type":"error","code":"invalid_request","message":"Validation error: group: required, a name of 1 to 128 printable ASCII characters","field":"group"}"#
            ),
            (#"{"type":"subscribe","signals":true,"ref":1}"#, #"{"type":"subscribed","ref":1}"#),
            (#"{"type":"subscribe","signals":false,"ref":1}"#, #"{"type":"subscribed","ref":1}"#),
            (#"{"type":"unsubscribe","ref":1}"#, #"{"type":"unsubscribed","ref":1}"#),
        ])
    mutating func messages(text: String, response: String) {
        world.open(1, at: 0)
        #expect(responses(1, to: text) == [response])
    }

    @Test("may not send an overlong ref")
    mutating func longRef() {
        world.open(1, at: 0)
        let response = responses(1, to: #"{"type":"ping","ref":"\#(String(repeating: "r", count: 255))"}"#)
        #expect(response.count == 1)
        #expect(response[0].contains("ref: may have at most 256 bytes"))
        #expect(response[0].utf8.count < 200)
    }
}
