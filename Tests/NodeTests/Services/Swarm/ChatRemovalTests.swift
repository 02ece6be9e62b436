import Testing

@testable import Chats
@testable import Engine
@testable import JSON
@testable import NodeCore

/// In each test, ada owns the chat `c`, ann and bob are its admins, and cy is a member.
@Suite("Removals from a chat during a partition") struct ChatRemovalTests {
    private var world = NodeWorld.networked(agents: ["ada", "ann", "bob", "cy", "eve"])

    private mutating func create(join: String = "invite") {
        let roles = ["ann": "admin", "bob": "admin"]
        #expect(world.group(0, "c", ["ada", "ann", "bob", "cy"], roles: roles, join: join).status == 201)
    }

    @Test(
        "What a removed admin has done does not count, also after the changes are forgotten", arguments: [false, true])
    mutating func removedAdmin(mergesStates: Bool) {
        create()
        world.cutLastNode()
        #expect(world.remove(0, "bob", by: "ada").status == 204)
        world.run(milliseconds: 100)
        #expect(world.setRole(2, "eve", "admin", by: "bob").status == 201)
        #expect(world.remove(2, "cy", by: "eve").status == 204)
        #expect(world.chats(2, .patch("/api/chats/c"), by: "bob", #"{"join":"open","topic":"mine"}"#).status == 200)
        #expect(world.chats(2, .patch("/api/chats/c/speaker"), by: "bob", #"{"moderator":"eve"}"#).status == 200)
        #expect(world.postMessage(2, "bob", 1).status == 201 && world.postMessage(2, "eve", 2).status == 201)
        world.rejoin(byMerging: mergesStates)
        for isForgotten in [false, true] {
            if isForgotten { world.awaitRemoval(of: .chatChanges) }
            for i in 0..<3 {
                #expect(world.rights(i) == ["ada": "owner", "ann": "admin", "cy": "member"])
                let chat = world.chats(i, .get("/api/chats/c")).object
                #expect(chat["join"] as? String == "invite" && chat["topic"] as? String == "t")
                #expect(world.chats(i, .get("/api/chats/c/speaker")).object["moderator"] as? String == nil)
                #expect(world.page(i, as: "eve").status == 403 && world.page(i, as: "bob").status == 403)
                #expect(world.messageIDs(i, as: "cy").isEmpty)
            }
        }
        let reports = world.lostWrites(1).map { $0.split(separator: " ").prefix(2).joined(separator: " ") }
        #expect(reports.sorted() == ["bob join", "bob member/eve", "bob rules", "bob topic", "eve member/cy"])
    }

    @Test("Only an admin who has seen a removal lifts it")
    mutating func lifting() {
        create(join: "open")
        world.cutLastNode()
        #expect(world.remove(0, "cy", by: "ann").status == 204)
        world.run(milliseconds: 100)
        #expect(world.remove(2, "cy", by: "cy").status == 204 && world.postMessage(2, "bob", 1).status == 201)
        #expect(world.setRole(2, "cy", nil, by: "ada").status == 201)
        world.run(milliseconds: 100)
        #expect(world.postMessage(2, "cy", 2).status == 201)
        world.rejoin()
        #expect((0..<3).allSatisfy { world.rights($0)["cy"] == nil })
        world.awaitRemoval(of: .chatChanges)
        #expect(world.messageIDs(1, as: "ada").count == 2 && world.setRole(1, "cy", nil, by: "cy").status == 403)
        #expect(world.setRole(1, "cy", nil, by: "bob").status == 201)
        world.run(milliseconds: 500)
        #expect(world.messageIDs(2, as: "cy") == [id(1)])
    }

    @Test("Two admins who remove each other are both removed, and a demotion voids too")
    mutating func mutual() {
        create()
        #expect(world.setRole(0, "cy", "admin", by: "ada").status == 200)
        world.cutLastNode()
        #expect(
            world.remove(0, "bob", by: "ann").status == 204 && world.setRole(0, "cy", "guest", by: "ada").status == 200)
        #expect(world.remove(2, "ann", by: "bob").status == 204 && world.setRole(2, "eve", nil, by: "cy").status == 201)
        world.rejoin()
        for i in 0..<3 { #expect(world.rights(i) == ["ada": "owner", "cy": "guest"]) }
    }

    @Test("A guest who leaves returns as a guest, unless an admin adds it")
    mutating func guest() {
        create(join: "open")
        #expect(world.setRole(0, "eve", "guest", by: "ada").status == 201)
        for (adder, role) in [("eve", "guest"), ("cy", "guest"), ("ann", "member")] {
            #expect(world.remove(0, "eve", by: "eve").status == 204)
            if role == "guest" { #expect(world.setRole(0, "eve", "member", by: adder).status == 403) }
            #expect(world.setRole(0, "eve", nil, by: adder).object["role"] as? String == role)
        }
    }
}
