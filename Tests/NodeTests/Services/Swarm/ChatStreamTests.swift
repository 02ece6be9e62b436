import CRDT
import Foundation
import Testing

@testable import Agents
@testable import Chats
@testable import Engine
@testable import Events
@testable import Gossip
@testable import JSON
@testable import NodeCore
@testable import Queues
@testable import ServiceKit

@Suite("Streams of messages in chats")
struct ChatStreamTests {
    private static let wish = #"{"topic":"Messages"}"#

    /// Two nodes; a and b are in the chat, eve is not.
    private static func world(_ nodes: Int = 2) -> NodeWorld {
        var world = NodeWorld.linked(nodes)
        world.registerAgent(["a", "b", "c", "eve"])
        world.group(0, "c", ["a", "b", "c"])
        return world
    }

    private static func listen(
        _ world: inout NodeWorld, _ session: UInt64, at i: Int, as agent: Name?, _ filter: String = wish,
        cursor: String? = nil
    ) {
        world.feed(.sessionOpened(SessionID(session), by: Credential(agent, .loopback)), [], to: i)
        let cursor = cursor.map { #","cursor":"\#($0)""# } ?? ""
        world.sendText(session, #"{"type":"subscribe","ref":1,"filter":\#(filter)\#(cursor)}"#, to: i)
    }

    @Test("reach identified members at any node, as events with the specified fields")
    func live() throws {
        var world = Self.world()
        Self.listen(&world, 1, at: 0, as: "b")
        Self.listen(&world, 2, at: 1, as: "c", cursor: "")
        world.feed(.request(RequestID(9), stream(for: "a"), by: .local), [], to: 1)
        let posted = world.postMessage(0, "a", 1, #","to":"b","langchain_context":{"k":1}"#).object
        world.deliver()
        for (session, node) in [(UInt64(1), 0), (2, 1), (9, 1)] {
            let events = world.messages(session, at: node).map { $0["data"] as? [String: Any] ?? $0 }
                .filter { ($0["topic"] as? String) == "Messages" || ($0["message_id"] != nil) }
            #expect(events.count == 1, "\(session): \(world.received[node][SessionID(session)] ?? [])")
        }
        let event = try #require(
            world.messages(1, at: 0).compactMap { $0["data"] as? [String: Any] }.first { $0["topic"] != nil })
        #expect(event["id"] as? String == id(1) && event["type"] as? String == "MessageSent")
        #expect(event["source"] as? String == "a" && event["stamp"] as? String == posted["stamp"] as? String)
        #expect(event["origin"] as? String == "n0" && event["seq"] as? Int == posted["seq"] as? Int)
        let data = try #require(event["data"] as? [String: Any])
        #expect(data["message_id"] as? String == id(1))
        #expect(data["from"] as? String == "a" && data["to"] as? String == "b" && data["chat_id"] as? String == "c")
        #expect(data["content"] as? [String: Int] == ["n": 1] && data["message_type"] as? String == "text")
        #expect(data["is_private"] as? Bool == false && data["langchain_context"] as? [String: Int] == ["k": 1])
        #expect(event["timestamp"] as? String == posted["timestamp"] as? String)
        #expect(!world.cursor(2, at: 1).isEmpty && !world.cursor(9, at: 1).isEmpty)
        // The delivery is recorded in the message's status.
        world.run(milliseconds: 2_000)
        #expect(world.page(0, as: nil).list[0]["status"] as? String == "delivered")
    }

    private func stream(for agent: String?, cursor: String? = nil) -> Request {
        .get("/api/stream?topic=Messages", query: ["agent": agent, "cursor": cursor])
    }

    @Test("reach no list, wildcard, group or non-member, and no third agent if the message is private")
    func secret() {
        var world = Self.world()
        for i in 0..<2 {
            Self.listen(&world, 1, at: i, as: "eve")
            Self.listen(&world, 2, at: i, as: "a", #"{"topic":">"}"#)
            Self.listen(&world, 3, at: i, as: "a", "{}")
            Self.listen(&world, 4, at: i, as: "c")
            Self.listen(&world, 5, at: i, as: "b")
            world.open(6, at: i)
        }
        let before = (0..<2).map { i in (1...6).map { world.received[i][SessionID(UInt64($0))]?.count ?? 0 } }
        #expect(world.postMessage(0, "a", 1, #","topic":"Messages","scope":"x""#).status == 400)
        #expect(world.postMessage(0, "a", 1, #","is_private":true,"to":"b""#).status == 201)
        world.deliver()
        for i in 0..<2 {
            let after = (1...6).map { world.received[i][SessionID(UInt64($0))]?.count ?? 0 }
            #expect(zip(after, before[i]).map { $0 - $1 } == [0, 0, 0, 0, 1, 0], "only b receives it")
            #expect(world.messageIDs(i, as: "a") == [id(1)] && world.messageIDs(i, as: "b") == [id(1)])
            #expect(
                world.messageIDs(i, as: "c").isEmpty && world.messageIDs(i, as: nil).isEmpty
                    && world.unread(i, "c") == 0)
            #expect(world.send(i, .get("/api/events/\(id(1))")).status == 404)
            #expect(world.send(i, .get("/api/events?limit=10")).list.isEmpty)
            #expect(world.send(i, .get("/api/events/scope/x?limit=10")).list.isEmpty)
            #expect(world.send(i, .get("/api/events/topic/Messages?limit=10")).list.isEmpty)
            #expect(world.history(i).isEmpty)
            #expect(world.chats(i, .post("/api/chats/c/messages/\(id(1))/read"), by: "c").status == 404)
        }
        // Two agents do not share a channel, even if their filters are equal.
        #expect(world.tuned[0][SessionID(4)] != world.tuned[0][SessionID(5)])
    }

    @Test("are refused to anonymous clients and to queue groups")
    func refused() {
        var world = Self.world(1)
        Self.listen(&world, 1, at: 0, as: nil)
        #expect(world.messages(1, at: 0).last?["message"].map { "\($0)".contains("identify your agent") } ?? false)
        world.feed(.request(RequestID(9), stream(for: nil), by: .local), [], to: 0)
        #expect(world.responses(0, to: 9).last?.status == 403)
        world.sendText(1, #"{"type":"identify","agent_id":"a"}"#, to: 0)
        for (wish, part) in [
            (#""filter":{"topic":"Messages"},"group":"g""#, "subscribe without a group"),
            (#""filter":{"topic":"Messages","types":["x"]}"#, "MessageSent"),
        ] {
            world.sendText(1, #"{"type":"subscribe",\#(wish)}"#, to: 0)
            #expect(world.messages(1, at: 0).last?["message"].map { "\($0)".contains(part) } ?? false)
        }
        world.sendText(
            1, #"{"type":"subscribe","filter":{"topic":"Messages","types":["MessageSent"],"agents":["b"]}}"#, to: 0)
        world.postMessage(0, "b", 1)
        world.postMessage(0, "c", 2)
        #expect(world.shownMessages(1, at: 0) == [id(1)])
        world.sendText(
            1, #"{"type":"unsubscribe","filter":{"topic":"Messages","types":["MessageSent"],"agents":["b"]}}"#, to: 0)
        world.postMessage(0, "b", 3)
        #expect(world.shownMessages(1, at: 0) == [id(1)])
    }

    @Test("follow changes to the chat's members and to the client's identity")
    func following() {
        var world = Self.world(1)
        Self.listen(&world, 1, at: 0, as: "eve")
        world.postMessage(0, "a", 1)
        _ = world.setRole(0, "eve", nil, by: "eve")
        world.postMessage(0, "a", 2)
        #expect(world.shownMessages(1, at: 0) == [id(2)])
        _ = world.remove(0, "eve", by: "a")
        world.postMessage(0, "a", 3)
        #expect(world.shownMessages(1, at: 0) == [id(2)])
        world.sendText(1, #"{"type":"identify","agent_id":"b"}"#, to: 0)
        world.postMessage(0, "a", 4)
        #expect(world.shownMessages(1, at: 0) == [id(2), id(4)])
        _ = world.chats(0, .delete("/api/chats/c"), by: "a")
        #expect(world.postMessage(0, "a", 5).status == 404)
    }

    @Test("resume with a cursor at another node, without gaps, duplicates or messages for other agents")
    func resumes() {
        var world = Self.world(3)
        world.group(0, "d", ["eve", "b"])
        Self.listen(&world, 1, at: 0, as: "b", cursor: "")
        world.postMessage(0, "a", 1)
        world.postMessage(1, "c", 2)
        world.deliver()
        #expect(world.shownMessages(1, at: 0) == [id(1), id(2)])
        let cursor = world.cursor(1, at: 0)
        world.close(1, at: 0)
        world.postMessage(0, "a", 3)
        world.postMessage(1, "a", 4, #","is_private":true,"to":"c""#)
        world.postMessage(2, "c", 5, #","is_private":true,"to":"b""#)
        world.postMessage(0, "eve", 6, in: "d")
        world.group(0, "e", ["a", "c"])
        world.postMessage(0, "a", 7, in: "e")
        world.deliver()
        for (session, agent, expected) in [
            (UInt64(2), "b", [3, 5, 6]), (3, "eve", [6]), (4, "c", [3, 4, 5, 7]),
        ] {
            Self.listen(&world, session, at: 2, as: Name(agent), cursor: cursor)
            world.deliver()
            #expect(Set(world.shownMessages(session, at: 2)) == Set(expected.map(id)), "\(agent)")
            #expect(world.shownMessages(session, at: 2).count == expected.count)
            #expect(
                world.messages(session, at: 2).contains {
                    $0["type"] as? String == "resumed" && $0["recovered"] as? Bool == true
                })
        }
        world.postMessage(1, "a", 8)
        world.deliver()
        #expect(world.shownMessages(2, at: 2).last == id(8) && world.shownMessages(3, at: 2).last == id(6))
        // Replay all retained messages on an event stream.
        world.feed(.request(RequestID(9), stream(for: "b", cursor: "earliest"), by: .local), [], to: 1)
        world.deliver()
        let all = world.messages(9, at: 1).compactMap { $0["topic"] == nil ? nil : $0["id"] as? String }
        #expect(all.count == 6 && Set(all) == Set([1, 2, 3, 5, 6, 8].map(id)))
    }
}
