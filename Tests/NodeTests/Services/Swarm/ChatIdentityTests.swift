import CRDT
import Foundation
import Testing

@testable import Chats
@testable import Engine
@testable import Gossip
@testable import JSON
@testable import NodeCore
@testable import ServiceKit

/// In each test, ada and bob work at node 0, and eve and mal at node 2, which is cut off.
@Suite("Two creations of one chat id")
struct ChatIdentityTests {
    private static let ours = ["ada", "bob"], theirs = ["eve", "mal"]
    private static let closing = #"{"join":"invite"}"#

    private static func trio() -> NodeWorld {
        var world = NodeWorld(clocksAheadMs: [], profile: .fast)
        world.hasNetwork = true
        for _ in 0..<3 { world.add(profile: .fast) }
        world.run(milliseconds: 2_000)
        world.registerAgent(ours + theirs + ["out"])
        world.run(milliseconds: 500)
        return world
    }

    private static func partitioned() -> NodeWorld {
        var world = trio()
        world.partition()
        return world
    }

    @Test("Closed chats keep their members, messages, turns and votes apart", arguments: [false, true])
    func apart(mergesStates: Bool) throws {
        var world = Self.partitioned()
        world.create(2, Self.theirs, join: "invite", saying: 1)
        world.create(0, Self.ours, join: "invite", saying: 2)
        #expect(world.sendAndWait(0, .post("/api/chats/c/speaker/request"), by: "bob").status == 200)
        let vote = #"{"id":"v","chat_id":"c","question":"?","options":["x","y"]}"#
        #expect(world.chats(0, .post("/api/votes"), by: "ada", vote).status == 201)
        if mergesStates { world.healByMerging() } else { world.heal() }

        let new = try #require(world.postMessage(1, "ada", 9).object["new_id"] as? String)
        for i in 0..<3 {
            #expect(world.rights(i) == ["eve": "owner", "mal": "member"])
            #expect(world.rights(i, new) == ["ada": "owner", "bob": "member"])
            #expect(world.messageIDs(i, as: "mal") == [id(1)] && world.messageIDs(i, as: "bob", in: new) == [id(2)])
            #expect(world.page(i, as: "bob", in: new).list.first?["chat_id"] as? String == new)
            #expect(world.unread(i, "mal") == 1 && world.unread(i, "bob") == 1)
            #expect(world.page(i, as: "eve", in: new).status == 403)
            #expect(world.chats(i, .post("/api/chats/c/messages/\(id(2))/read"), by: "eve").status == 404)
            #expect(world.chats(i, .get("/api/chats/c/speaker")).object["current_speaker"] is NSNull)
            #expect(world.chats(i, .get("/api/votes/v"), by: "eve").status == 403)
            #expect(world.chats(i, .get("/api/votes/v"), by: "bob").object["chat_id"] as? String == new)
            #expect(world.chats(i, .get("/api/votes?chat_id=c")).list.isEmpty)
            #expect(world.ids(world.chats(i, .get("/api/votes", query: ["chat_id": new]), by: "bob")) == ["v"])
        }
        for request: Request in [
            .get("/api/chats/c"), .delete("/api/chats/c"), .get("/api/chats/c/messages"), .get("/api/chats/c/feed"),
            .put("/api/chats/c/members/ada"), .get("/api/chats/c/speaker"), .post("/api/chats/c/speaker/request"),
            .get("/api/votes?chat_id=c"),
        ] {
            let refusal = world.sendAndWait(1, request, by: "ada")
            #expect(refusal.status == 409 && refusal.object["code"] as? String == "chat_renamed", "\(request)")
        }
        #expect(world.doubleCreations() == ["renamed"])

        // The new id is for good, and the old one becomes free.
        #expect(world.chats(0, .delete("/api/chats/c"), by: "eve").status == 204)
        #expect(world.chats(0, .get("/api/chats/c")).status == 404 && world.group(0, "c", ["out"]).status == 201)
        #expect(world.ids(world.chats(0, .get("/api/chats"), by: "bob")) == ["c", new])
    }

    @Test("A subscriber gets only the messages of its own chat, live and when it resumes")
    func delivery() {
        var world = Self.partitioned()
        func listen(_ session: UInt64, as agent: Name, cursor: String) {
            world.feed(.sessionOpened(SessionID(session), by: Credential(agent, .loopback)), [], to: 2)
            let wish = #"{"type":"subscribe","filter":{"topic":"Messages"},"cursor":"\#(cursor)"}"#
            world.sendText(session, wish, to: 2)
        }
        listen(1, as: "mal", cursor: "")
        let start = world.cursor(1, at: 2)
        world.create(2, Self.theirs, join: "open", saying: 1)
        world.create(0, Self.ours, join: "invite", saying: 2)
        world.heal()
        listen(2, as: "mal", cursor: start)
        listen(3, as: "bob", cursor: start)
        world.run(milliseconds: 500)
        #expect(world.shownMessages(1, at: 2) == [id(1)] && world.shownMessages(2, at: 2) == [id(1)])
        #expect(world.shownMessages(3, at: 2) == [id(2)])
        #expect(world.received[2][SessionID(3)]?.contains { $0.contains(#""chat_id":"c~"#) } == true)
    }

    @Test("Open groups become one chat with one owner, and stay one when it is closed", arguments: [false, true])
    func merged(mergesStates: Bool) {
        var world = Self.partitioned()
        world.create(0, Self.ours, join: "open", saying: 1)
        world.create(2, Self.theirs, join: "open", saying: 2)
        #expect(world.setRole(2, "mal", "admin", by: "eve").status == 200)
        #expect(
            world.setRole(2, "ada", nil, by: "eve").status == 201 && world.remove(2, "ada", by: "ada").status == 204)
        #expect(world.chats(2, .post("/api/chats/c/messages/\(id(2))/read"), by: "mal").status == 200)
        if mergesStates { world.healByMerging() } else { world.heal() }

        #expect(world.postMessage(1, "mal", 3).status == 201)
        #expect(world.sendAndWait(1, .post("/api/chats/c/speaker/request"), by: "mal").status == 200)
        #expect(world.chats(0, .patch("/api/chats/c"), by: "ada", Self.closing).status == 200)
        world.run(milliseconds: 500)
        for i in 0..<3 {
            #expect(world.rights(i) == ["ada": "owner", "bob": "member", "eve": "member", "mal": "member"])
            #expect(world.messageIDs(i, as: "eve") == [1, 2, 3].map(id) && world.unread(i, "mal") == 0)
            #expect(world.ids(world.chats(i, .get("/api/chats"))) == ["c"])
            #expect(world.chats(i, .get("/api/chats/c/speaker")).object["current_speaker"] as? String == "mal")
        }
        #expect(world.doubleCreations() == ["merged"])
        #expect(world.remove(0, "eve", by: "ada").status == 204 && world.page(0, as: "eve").status == 403)
        #expect(world.chats(0, .delete("/api/chats/c"), by: "ada").status == 204)
        world.run(milliseconds: 500)
        for i in 0..<3 {
            #expect(world.chats(i, .get("/api/chats")).list.isEmpty)
            #expect(world.nodes[i].engine.kernel.documents.names(prefix: "chat").isEmpty)
        }
    }

    @Test("A group that was closed during the partition is not merged", arguments: [false, true])
    func closedLater(isFirst: Bool) {
        var world = Self.partitioned()
        if !isFirst { world.create(2, Self.theirs, join: "open", saying: 1) }
        world.create(0, Self.ours, join: "open", saying: 2)
        if isFirst { world.create(2, Self.theirs, join: "open", saying: 1) }
        #expect(world.chats(0, .patch("/api/chats/c"), by: "ada", Self.closing).status == 200)
        world.postMessage(0, "ada", 3)
        world.heal()
        for i in 0..<3 {
            #expect(world.everyMessage(i, of: "mal") == [id(1)] && world.everyMessage(i, of: "bob") == [id(2), id(3)])
        }
    }

    @Test("Creations that a node has merged are separated when it learns that one was closed")
    func separated() {
        var world = Self.partitioned()
        world.create(0, Self.ours, join: "open", saying: 1)
        world.create(2, Self.theirs, join: "open", saying: 2)
        let key = world.chatKey(at: 2)
        world.heal()
        #expect(world.everyMessage(0, of: "bob") == [id(1), id(2)])
        // The write of a third side, which has only seen the second creation.
        world.put(DocumentKind.chat.name(key), [Chat.Field.seal.set([]), Chat.Field.join.set(.invite)], at: 2)
        world.run(milliseconds: 500)
        for i in 0..<3 {
            #expect(world.everyMessage(i, of: "bob") == [id(1)] && world.everyMessage(i, of: "mal") == [id(2)])
            #expect(world.rights(i) == ["ada": "owner", "bob": "member"])
        }
    }

    @Test("Deleting one creation does not delete the other")
    func deleted() {
        var world = Self.partitioned()
        world.create(0, Self.ours, join: "open", saying: 1)
        world.create(2, Self.theirs, join: "open", saying: 2)
        #expect(world.chats(2, .delete("/api/chats/c"), by: "eve").status == 204)
        world.heal()
        for i in 0..<3 { #expect(world.messageIDs(i, as: "bob") == [id(1)] && world.rights(i).count == 2) }
    }

    @Test("Identical creations by one creator stay one chat")
    func identical() {
        var world = Self.partitioned()
        world.create(0, Self.ours, join: "invite", saying: 1)
        world.create(2, Self.ours, join: "invite", saying: 2)
        world.heal()
        for i in 0..<3 { #expect(world.messageIDs(i, as: "bob") == [id(1), id(2)]) }
        #expect(world.doubleCreations().isEmpty)
    }

    @Test("A member of both chats must name the one that it means")
    func memberOfBoth() throws {
        var world = Self.partitioned()
        world.create(2, ["eve", "bob"], join: "invite", saying: 1)
        world.create(0, Self.ours, join: "invite", saying: 2)
        world.heal()
        let refusal = world.postMessage(1, "bob", 3)
        let named = refusal.message.matches(of: /c~[0-9a-f]{16}/).map { String($0.output) }
        try #require(refusal.status == 409 && named.count == 2 && refusal.object["new_id"] == nil, "\(refusal.text)")
        #expect(world.postMessage(1, "bob", 3, in: named[0]).object["chat_id"] as? String == named[0])
        #expect(world.postMessage(1, "bob", 3, in: named[1]).status == 409, "it is no retry of the other message")
        #expect(world.postMessage(1, "bob", 4, in: named[1]).object["chat_id"] as? String == "c")
        #expect(world.messageIDs(1, as: "eve") == [id(1), id(4)])
        #expect(world.messageIDs(1, as: "ada", in: named[0]) == [id(2), id(3)])

        // The renamed chat cannot take the old id from an agent by adding it.
        #expect(world.chats(1, .put("/api/chats/\(named[0])/members/eve"), by: "ada").status == 201)
        #expect(world.postMessage(1, "eve", 5).object["chat_id"] as? String == "c")
    }

    @Test("An agent that another side adds to a deleted chat is no member of its successor")
    func successor() {
        var world = Self.trio()
        world.create(0, Self.ours, join: "invite", saying: 1)
        world.partition()
        #expect(world.chats(0, .delete("/api/chats/c"), by: "ada").status == 204)
        world.create(0, Self.ours, join: "invite", saying: 2)
        #expect(
            world.setRole(2, "eve", "admin", by: "ada").status == 201 && world.postMessage(2, "eve", 3).status == 201)
        world.heal()
        for i in 0..<3 { #expect(world.page(i, as: "eve").status == 403 && world.messageIDs(i, as: "ada") == [id(2)]) }
    }

    @Test("A group under a generated id that it has learnt from the other side never gets that id")
    func generated() {
        var world = Self.partitioned()
        let chat = world.chats(0, .post("/api/chats"), by: "ada", #"{"participants":["bob"]}"#).id
        #expect(world.group(2, chat, Self.theirs).status == 201)
        world.heal()
        #expect(world.rights(2, chat) == ["ada": "owner", "bob": "member"])
    }

    @Test("In a healthy cluster, exactly one of several simultaneous creations succeeds")
    func healthy() {
        var world = Self.trio()
        for round in 0..<6 {
            for (i, agent) in [Name("ada"), "bob", "eve"].enumerated() {
                world.forget(i, 7)
                world.begin(.post("/api/chats"), by: agent, #"{"id":"c\#(round)"}"#, at: i)
            }
            world.run(milliseconds: 2_000)
            #expect((0..<3).flatMap { world.responses($0) }.map(\.status).sorted() == [201, 409, 409])
        }
    }

    @Test("No group can take the id of a private or a renamed chat")
    func reserved() {
        var world = Self.trio()
        for id in [Chats.privateID(["ada", "bob"]).text, "c~0123456789abcdef"] {
            let refusal = world.group(0, id, Self.theirs)
            #expect(refusal.status == 400 && refusal.message.contains("choose another id"))
        }
        #expect(world.group(0, "c~1", Self.theirs).status == 201)
    }
}

extension NodeWorld {
    fileprivate mutating func partition() {
        run(milliseconds: 500)
        cutOff = [2]
        run(milliseconds: 10_000)
    }

    fileprivate mutating func heal() {
        cutOff = []
        run(milliseconds: 20_000)
    }

    /// Creates the chat `c`, in which its owner then sends a message.
    fileprivate mutating func create(_ i: Int, _ agents: [String], join: String, saying message: Int) {
        #expect(group(i, "c", agents, join: join).status == 201)
        run(milliseconds: 50)
        #expect(postMessage(i, agents[0], message).status == 201)
        run(milliseconds: 50)
    }

    /// The ids of the messages that an agent can read in any chat.
    fileprivate mutating func everyMessage(_ i: Int, of agent: String) -> [String] {
        ids(chats(i, .get("/api/chats"))).flatMap { messageIDs(i, as: agent, in: $0) }
    }

    fileprivate mutating func doubleCreations() -> [String] {
        announced(0, "hypha.cluster").filter { $0["kind"] as? String == "double_creation" }
            .compactMap { $0["detail"] as? String }
    }
}
