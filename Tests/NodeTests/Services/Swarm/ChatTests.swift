import CRDT
import Foundation
import Testing

@testable import Agents
@testable import Chats
@testable import Engine
@testable import Gossip
@testable import JSON
@testable import Mailboxes
@testable import NodeCore
@testable import ServiceKit
@testable import SoormaMemory

@Suite("Chats")
struct ChatTests {
    private static let everybody = ["owner", "admin", "member", "guest", "other", "stranger", "x"]

    /// A chat with one participant in every role.
    private static func world(join: String = "open") -> NodeWorld {
        var world = NodeWorld()
        world.registerAgent(everybody)
        world.group(
            0, "c", ["owner", "admin", "member", "guest", "other"], roles: ["admin": "admin", "guest": "guest"],
            join: join)
        return world
    }

    @Test("are created once, with roles, and the creation is published")
    func made() {
        var world = NodeWorld.linked(2)
        world.registerAgent(["ada", "bob", "eve"])
        let body =
            #"{"id":"a/b","chat_type":"group","created_by":"ada","participants":["bob","ada"],"topic":"plans","#
            + #""access_rights":{"bob":"admin"}}"#
        let made = world.chats(0, .post("/api/chats"), body)
        #expect(made.status == 201 && !made.stamp.isEmpty && !made.clock.isEmpty, "\(made.text)")
        let chat = made.object
        #expect(chat["id"] as? String == "a/b" && chat["chat_type"] as? String == "group")
        #expect(chat["created_by"] as? String == "ada" && chat["topic"] as? String == "plans")
        #expect(chat["participants"] as? [String] == ["ada", "bob"] && chat["join"] as? String == "open")
        #expect(chat["access_rights"] as? [String: String] == ["ada": "owner", "bob": "admin"])
        #expect(chat["created_at"] as? String == chat["last_activity_at"] as? String)
        world.deliver()
        #expect(world.chats(1, .get("/api/chats/\("a/b")")).text == made.text)
        #expect(world.chats(1, .post("/api/chats"), body).status == 200, "again it is the same")
        #expect(
            world.chats(1, .post("/api/chats"), body.replacing("\"ada\",\"part", with: "\"bob\",\"part")).status == 409)
        let told = world.chatEvents(1)
        #expect(told.count == 1 && told[0]["type"] as? String == "ChatCreated")
        #expect(told[0]["chat_id"] as? String == "a/b" && told[0]["created_by"] as? String == "ada")
        #expect(told[0]["participants"] as? [String] == ["bob", "ada"] && told[0]["chat_type"] as? String == "group")
        #expect(world.nodes[1].engine.kernel.documents.hash == world.nodes[0].engine.kernel.documents.hash)
    }

    @Test("are refused if they are invalid, with the field and the reason")
    func refused() {
        var world = Self.world()
        for (body, status, part) in [
            (#"{}"#, 400, "created_by: required"), (#"{"chat_type":"room"}"#, 400, "found \"room\""),
            (#"{"chat_type":"group"}"#, 400, "created_by: required"),
            (#"{"chat_type":"group","created_by":"nobody"}"#, 404, "unknown agent nobody"),
            (#"{"chat_type":"group","created_by":"x","participants":["nobody"]}"#, 404, "unknown agent nobody"),
            (#"{"chat_type":"group","created_by":"x","participants":"x"}"#, 400, "participants: "),
            (#"{"chat_type":"group","created_by":"x","join":"closed"}"#, 400, "join: expected one of open, invite"),
            (#"{"chat_type":"group","created_by":"x","access_rights":{"x":"member"}}"#, 400, "its only owner"),
            (#"{"chat_type":"group","created_by":"x","access_rights":{"owner":"admin"}}"#, 400, "not among"),
            (#"{"chat_type":"private","created_by":"x"}"#, 400, "exactly two agents"),
            (#"{"chat_type":"private","created_by":"x","participants":["owner","admin"]}"#, 400, "exactly two"),
            (#"{"chat_type":"private","created_by":"x","participants":["owner"],"id":"p"}"#, 400, "id: "),
            (#"{"chat_type":"private","created_by":"x","participants":["owner"],"join":"open"}"#, 400, "join: "),
            (#"{"chat_type":"private","id":"c","created_by":"x","participants":["owner"]}"#, 400, "id: "),
            (#"{"chat_type":"group","id":"c","created_by":"x"}"#, 409, "created by owner"),
        ] {
            let response = world.chats(0, .post("/api/chats"), body)
            #expect(response.status == status && response.message.contains(part), "\(body): \(response.text)")
        }
        #expect(
            world.chats(0, .post("/api/chats"), by: "owner", #"{"chat_type":"group","created_by":"x"}"#).status == 403)
        #expect(world.chats(0, .get("/api/chats/nowhere")).status == 404)
        #expect(world.chats(0, .post("/api/chats/nowhere/messages"), by: "x", #"{"content":1}"#).status == 404)
        #expect(world.chatEvents().count == 1)
    }

    @Test("enforce the permissions of every role for every action", arguments: ["open", "invite"])
    func table(join: String) {
        /// Each row is a caller and whether it may: read, write, add a member, add an admin, remove a member, promote a
        /// member to admin, demote an admin to guest, change the topic, transfer ownership, delete the chat.
        let rows: [(String, [Bool])] = [
            ("owner", [true, true, true, true, true, true, true, true, true, true]),
            ("admin", [true, true, true, true, true, true, true, true, false, false]),
            ("member", [true, true, join == "open", false, false, false, false, false, false, false]),
            ("guest", [true, true, false, false, false, false, false, false, false, false]),
            ("stranger", Array(repeating: false, count: 10)),
        ]
        for (who, allowed) in rows {
            for (at, isAllowed) in allowed.enumerated() {
                // Guests write while they have the turn.
                if who == "guest", at == 1 { continue }
                var world = Self.world(join: join)
                let response =
                    switch at {
                    case 0: world.page(as: who)
                    case 1: world.postMessage(0, who)
                    case 2: world.setRole(0, "x", nil, by: who)
                    case 3: world.setRole(0, "x", "admin", by: who)
                    case 4: world.remove(0, "other", by: who)
                    case 5: world.setRole(0, "other", "admin", by: who)
                    case 6: world.setRole(0, "admin", "guest", by: who)
                    case 7: world.chats(0, .patch("/api/chats/c"), by: who, #"{"topic":"new"}"#)
                    case 8: world.setRole(0, "member", "owner", by: who)
                    default: world.chats(0, .delete("/api/chats/c"), by: who)
                    }
                #expect(
                    isAllowed ? response.status < 300 : response.status == 403,
                    "\(who) \(at): \(response.status) \(response.text)")
                #expect(isAllowed || response.message.contains(who), "\(response.message)")
            }
        }
        // The operator may do everything except read private data.
        var world = Self.world(join: join)
        #expect(world.setRole(0, "x", "admin", by: nil).status == 201 && world.remove(0, "x", by: nil).status == 204)
        #expect(world.setRole(0, "other", "owner", by: nil).status == 200)
        #expect(
            world.rights() == [
                "other": "owner", "owner": "admin", "admin": "admin", "member": "member", "guest": "guest",
            ])
        #expect(world.chats(0, .delete("/api/chats/c")).status == 204)
    }

    @Test("can be joined, left and rejoined; the owner cannot be removed, and a removed agent must be added again")
    func comingAndGoing() {
        var world = Self.world()
        let joined = world.setRole(0, "stranger", nil, by: "stranger")
        #expect(joined.status == 201 && joined.object["role"] as? String == "member")
        #expect(world.setRole(0, "stranger", nil, by: "stranger").status == 200, "it is in")
        #expect(world.setRole(0, "x", "admin", by: "x").status == 403, "nobody makes itself an admin")
        #expect(world.setRole(0, "x", "guest", by: "x").object["role"] as? String == "guest")
        #expect(world.remove(0, "owner", by: "admin").status == 403 && world.remove(0, "owner", by: nil).status == 403)
        #expect(world.setRole(0, "owner", "member", by: "admin").status == 403)
        #expect(world.setRole(0, "owner", "member", by: "owner").status == 403, "it hands over or leaves")
        #expect(world.remove(0, "stranger", by: "admin").status == 204)
        #expect(world.remove(0, "stranger", by: "admin").status == 404)
        #expect(world.setRole(0, "stranger", nil, by: "stranger").message.contains("ask admin or owner"))
        #expect(world.setRole(0, "stranger", nil, by: "member").status == 403, "a member does not undo it")
        #expect(world.setRole(0, "stranger", nil, by: "admin").status == 201)
        #expect(world.remove(0, "x", by: "x").status == 204 && world.setRole(0, "x", nil, by: "x").status == 201)
        #expect(world.setRole(0, "nobody", nil, by: "owner").status == 404)
        #expect(world.setRole(0, "x", "king", by: "owner").status == 400)
        let changes = world.chatEvents().compactMap { $0["change"] as? String }
        #expect(
            changes == [
                "member_joined", "member_joined", "member_removed", "member_joined", "member_left", "member_joined",
            ])
    }

    @Test("without an admin treat the longest-standing member as one, without storing that")
    func acting() {
        var world = NodeWorld()
        world.registerAgent(["o", "a", "b", "c"])
        world.group(0, "c", ["o"], roles: [:])
        for agent in ["c", "b", "a"] {
            world.now = world.now.advanced(milliseconds: 10)
            _ = world.setRole(0, agent, agent == "c" ? "guest" : nil, by: agent)
        }
        #expect(world.chats(0, .get("/api/chats/c")).object["acting_admin"] == nil)
        #expect(world.remove(0, "o", by: "o").status == 204)
        let chat = world.chats(0, .get("/api/chats/c")).object
        #expect(chat["acting_admin"] as? String == "b", "the guest has been here longer")
        #expect(world.rights() == ["a": "member", "b": "admin", "c": "guest"])
        #expect(
            world.nodes[0].engine.kernel.documents.value(of: "role/b", in: "chat/\(world.chatKey())").map {
                String(decoding: $0, as: UTF8.self)
            }
                == "\"member\"")
        #expect(world.remove(0, "a", by: "b").status == 204 && world.remove(0, "b", by: "b").status == 204)
        #expect(world.rights() == ["c": "admin"])
    }

    @Test("that are private exist once per pair of agents, wherever they are created, and their members are fixed")
    func privates() {
        var world = NodeWorld.linked(2)
        world.registerAgent(["a", "b", "eve"])
        world.unlink(0, 1)
        let first = world.chats(0, .post("/api/chats"), by: "a", #"{"chat_type":"private","participants":["b"]}"#)
        let second = world.chats(1, .post("/api/chats"), by: "b", #"{"chat_type":"private","participants":["b","a"]}"#)
        #expect(first.status == 201 && second.status == 201 && first.id == second.id)
        let id = first.id
        world.postMessage(0, "a", 1, in: id)
        world.postMessage(1, "b", 2, in: id)
        world.link(0, 1)
        for i in 0..<2 {
            #expect(Set(world.messageIDs(i, as: "a", in: id)) == [NodeTests.id(1), NodeTests.id(2)])
            #expect(
                world.chats(i, .post("/api/chats"), by: "a", #"{"chat_type":"private","participants":["b"]}"#).status
                    == 200)
            #expect(world.chats(i, .get("/api/chats/\(id)"), by: "eve").status == 403)
            #expect(world.chats(i, .get("/api/chats?limit=9"), by: "eve").list.isEmpty)
            #expect(world.page(i, as: "eve", in: id).status == 403)
            #expect(world.chats(i, .put("/api/chats/\(id)/members/eve"), by: "a").status == 403)
            #expect(world.chats(i, .put("/api/chats/\(id)/members/eve"), by: "eve").status == 403)
            #expect(world.chats(i, .delete("/api/chats/\(id)/members/b"), by: "a").status == 403)
            #expect(world.chats(i, .put("/api/chats/\(id)/members/b"), by: "a", #"{"role":"guest"}"#).status == 403)
        }
        #expect(world.chats(0, .delete("/api/chats/\(id)/members/b"), by: "b").status == 204)
        #expect(world.postMessage(0, "b", in: id).status == 403)
        #expect(
            world.chats(0, .post("/api/chats"), by: "a", #"{"chat_type":"private","participants":["b"]}"#).status == 200
        )
        #expect(world.postMessage(0, "b", in: id).status == 201, "who had left was brought back")
    }

    @Test("are listed newest first in pages: all, an agent's own, and those that it may join")
    func lists() {
        var world = NodeWorld()
        world.registerAgent(["a", "b"])
        for n in 0..<5 {
            world.now = world.now.advanced(milliseconds: 5)
            world.group(0, "g\(n)", [n % 2 == 0 ? "a" : "b"], join: n == 1 ? "invite" : "open")
        }
        func ids(_ response: TestResponse) -> [String] { response.list.compactMap { $0["id"] as? String } }
        func secondPage(_ url: URLText) -> [String] {
            let cursor = world.chats(0, .get(url)).cursor
            return ids(world.chats(0, .get(url, query: ["cursor": cursor])))
        }
        #expect(ids(world.chats(0, .get("/api/chats?limit=10"))) == ["g4", "g3", "g2", "g1", "g0"])
        #expect(secondPage("/api/chats?limit=2") == ["g2", "g1"])
        #expect(ids(world.chats(0, .get("/api/chats?agent_id=a&limit=10"))) == ["g4", "g2", "g0"])
        #expect(secondPage("/api/chats?agent_id=a&limit=1") == ["g2"])
        #expect(ids(world.chats(0, .get("/api/chats?limit=10"), by: "a")) == ["g4", "g3", "g2", "g0"])
        #expect(world.chats(0, .get("/api/chats?cursor=x&limit=10")).status == 400)
        #expect(world.chats(0, .get("/api/chats?agent_id=x&limit=10")).status == 404)
        #expect(world.chats(0, .delete("/api/chats/g2"), by: "a").status == 204)
        #expect(ids(world.chats(0, .get("/api/chats?agent_id=a&limit=10"))) == ["g4", "g0"])
        #expect(world.chatEvents().last?["type"] as? String == "ChatDeleted")
        world.postMessage(0, "a", 1, in: "g4")
        world.group(0, "g2", ["a"])
        #expect(world.messageIDs(as: "a", in: "g2").isEmpty, "a re-created chat has no old messages")
        #expect(world.nodes[0].core[Chats.self].index.count == 5 && world.metric(0, "chats") == 5)
    }

    @Test("have details that a patch can change")
    func patched() {
        var world = Self.world()
        _ = world.chats(0, .patch("/api/chats/c"), by: "owner", #"{"topic":"new"}"#)
        _ = world.chats(0, .patch("/api/chats/c"), by: "owner", #"{"topic":"secret","join":"invite"}"#)
        var chat = world.chats(0, .get("/api/chats/c")).object
        #expect(chat["topic"] as? String == "secret")
        #expect(chat["join"] as? String == "invite")
        _ = world.chats(0, .patch("/api/chats/c"), by: "owner", #"{"topic":null}"#)
        chat = world.chats(0, .get("/api/chats/c")).object
        #expect(chat["topic"] is NSNull)
        #expect(world.chats(0, .patch("/api/chats/c"), by: "owner", #"{"join":"x"}"#).status == 400)
        #expect(world.chats(0, .patch("/api/chats/c"), by: "owner", "{}").status == 200)
        let told = world.chatEvents().filter { $0["type"] as? String == "ChatUpdated" }
        #expect(told.map { $0["change"] as? String } == ["topic_changed", "topic_changed", "topic_changed"])
        #expect(told[0]["topic"] as? String == "new" && told[0]["by"] as? String == "owner")
        #expect(told[1]["topic"] is NSNull, "agents outside a closed chat can read this event")
    }
}
