import CRDT
import Foundation
import Soak
import Testing

@testable import Agents
@testable import Chats
@testable import Engine
@testable import Gossip
@testable import JSON
@testable import NodeCore
@testable import ServiceKit

@Suite("Chats under faults")
struct ChatFaultTests {
    private static func trio() -> NodeWorld {
        var world = NodeWorld(clocksAheadMs: [], profile: .fast)
        world.hasNetwork = true
        for _ in 0..<3 { world.add(profile: .fast) }
        world.run(milliseconds: 2_000)
        return world
    }

    private static func inChat(_ world: inout NodeWorld, _ agents: [String] = ["o", "a", "b"]) {
        world.registerAgent(agents)
        world.group(0, "c", agents)
        world.run(milliseconds: 500)
    }

    /// Checks that all nodes return the same view of the chat.
    private static func checkAgreement(_ world: inout NodeWorld) {
        for agent in [nil, "o", "b"] {
            let pages = (0..<3).map { world.page($0, as: agent, limit: 1_000).text }
            #expect(Set(pages).count == 1, "\(agent ?? "operator"): \(pages)")
        }
        #expect(Set((0..<3).map { world.chats($0, .get("/api/chats/c")).text }).count == 1)
        #expect(Set((0..<3).map { world.unread($0, "o") }).count == 1)
        #expect(Set(world.nodes.map { $0.engine.kernel.documents.hash }).count == 1)
    }

    @Test("A member removed on one side stays removed, though the other gave it another role, before or after")
    func removedAndPromoted() {
        for removesFirst in [false, true] {
            var world = Self.trio()
            Self.inChat(&world)
            world.cutOff = [2]
            world.run(milliseconds: 10_000)
            for isRemoval in [removesFirst, !removesFirst] {
                if isRemoval {
                    #expect(world.remove(0, "a", by: "o").status == 204)
                } else {
                    #expect(world.setRole(2, "a", "admin", by: "o").status == 200)
                }
                world.run(milliseconds: 100)
            }
            world.cutOff = []
            world.run(milliseconds: 20_000)
            for i in 0..<3 {
                #expect(world.rights(i) == ["o": "owner", "b": "member"])
                #expect(world.postMessage(i, "a").status == 403)
                #expect(world.chats(i, .get("/api/chats?agent_id=a&limit=9")).list.isEmpty)
            }
            // A participant who is added again gets the new role, not the old one.
            #expect(world.setRole(1, "a", nil, by: "o").object["role"] as? String == "member")
            world.run(milliseconds: 500)
            Self.checkAgreement(&world)
        }
    }

    @Test(
        "Messages of an agent that another side had retired or removed are kept, tagged and shown only to admins"
    )
    func spokeAfterRemoval() {
        for retires in [false, true] {
            var world = Self.trio()
            Self.inChat(&world)
            world.postMessage(2, "a", 1)
            world.run(milliseconds: 500)
            world.cutOff = [2]
            world.run(milliseconds: 10_000)
            world.postMessage(2, "a", 2)
            world.run(milliseconds: 100)
            if retires { world.leaveAndRetire("a", at: 0) } else { _ = world.remove(0, "a", by: "o") }
            world.run(milliseconds: 100)
            #expect(world.postMessage(2, "a", 3).status == 201, "this side does not know")
            #expect(world.postMessage(2, "b", 4).status == 201)
            world.cutOff = []
            world.run(milliseconds: 20_000)
            for i in 0..<3 {
                #expect(world.messageIDs(i, as: "b") == [1, 2, 4].map(id) && world.unread(i, "o") == 3)
                let all = world.page(i, as: "o").list
                #expect(all.compactMap { $0["id"] as? String } == (1...4).map(id))
                #expect(all.map { $0["after_removal"] as? Bool ?? false } == [false, false, true, false])
                #expect(world.page(i, as: nil).list.count == 4)
                #expect(world.postMessage(i, "a").status == (retires ? 404 : 403))
            }
            #expect((0..<3).contains { world.metric($0, "chat_after_removal_total")! > 0 })
            if !retires {
                // Adding the participant again does not change the messages that it sent in the meantime.
                #expect(world.setRole(1, "a", nil, by: "o").status == 201)
                world.postMessage(1, "a", 5)
                world.run(milliseconds: 500)
                #expect(world.messageIDs(0, as: "b") == [1, 2, 4, 5].map(id))
            }
            Self.checkAgreement(&world)
        }
    }

    @Test("Members on both sides see each other's messages, and the marks of both sides count")
    func bothSides() {
        var world = Self.trio()
        Self.inChat(&world)
        world.cutOff = [2]
        world.run(milliseconds: 10_000)
        for n in 0..<20 {
            world.postMessage(n % 2 == 0 ? 0 : 2, n % 2 == 0 ? "a" : "b", n)
            world.run(milliseconds: 50)
        }
        _ = world.chats(0, .post("/api/chats/c/messages/\(id(8))/read"), by: "o")
        _ = world.chats(2, .post("/api/chats/c/messages/\(id(13))/read"), by: "o")
        world.cutOff = []
        world.run(milliseconds: 20_000)
        for i in 0..<3 {
            #expect(world.messageIDs(i, as: "o") == (0..<20).map(id))
            #expect(world.unread(i, "o") == 8, "each mark covers the messages of its own side")
        }
        Self.checkAgreement(&world)
    }

    @Test("A merge of states keeps the order of messages, the read marks and the members")
    func merged() {
        var world = Self.trio()
        Self.inChat(&world)
        for n in 0..<6 { world.postMessage(n % 3, "a", n) }
        world.deliver()
        #expect(world.chats(1, .post("/api/chats/c/messages/\(id(2))/read"), by: "b").status == 200)
        world.run(milliseconds: 2_000)
        let before = world.messageIDs(0, as: "b")
        world.cutOff = [2]
        for n in 6..<10 {
            world.run(milliseconds: 5_000)
            world.postMessage(n % 2 * 2, "a", n)
        }
        world.healByMerging()
        for i in 0..<3 {
            #expect(world.messageIDs(i, as: "b") == before + (6..<10).map(id))
            #expect(world.unread(i, "b") == before.drop { $0 != id(2) }.count - 1 + 4)
        }
        world.postMessage(2, "b", 10)
        world.run(milliseconds: 2_000)
        Self.checkAgreement(&world)
    }

    @Test("A node that joins later reads the same chat, from a snapshot if necessary")
    func newcomer() {
        var world = NodeWorld(clocksAheadMs: [], profile: .fast)
        world.hasNetwork = true
        let small = Replication.Settings(retention: .init(entries: 400))
        for _ in 0..<2 { world.add(replication: small, profile: .fast) }
        world.run(milliseconds: 2_000)
        Self.inChat(&world)
        for n in 0..<1_000 {
            let padding = String(repeating: "x", count: Soak.share(10, of: 8_000))
            world.postMessage(n % 2, n % 2 == 0 ? "a" : "b", n, #","metadata":{"pad":"\#(padding)"}"#)
            if n % 50 == 0 { world.run(milliseconds: 50) }
        }
        _ = world.chats(0, .post("/api/chats/c/messages/\(id(900))/read"), by: "o")
        world.run(milliseconds: 2_000)
        world.add(replication: small, profile: .fast)
        world.run(milliseconds: 10_000)
        #expect(world.nodes[2].engine.kernel.snapshotsRead > 0)
        for i in 0..<3 {
            let held = world.messageIDs(i, as: "o", limit: 100_000)
            #expect(
                held.count == 1_000 && held.last == id(999), "the reserve keeps the messages that the log has evicted")
            #expect(world.unread(i, "o") == 99)
            #expect(
                world.nodes[i].core[Chats.self].index.messageCount <= 2
                    * world.nodes[i].engine.kernel.cluster.log.heldEntries
                    + 4_097)
        }
        #expect(Set((0..<3).map { world.chats($0, .get("/api/chats/c")).text }).count == 1)
    }

    @Test("Chats, marks and messages are stored on the disk")
    func restarted() throws {
        for withSnapshot in [false, true] {
            var world = try StoreWorld(segmentBytes: withSnapshot ? 4_096 : nil)
            func send(_ request: Request, _ agent: Name? = nil, _ body: String = "") -> String {
                world.feed(
                    .request(
                        RequestID(UInt64(world.replies.count) + 100), request, by: Credential(agent, .loopback)),
                    body)
                world.feed(.turnEnded)
                return world.replies.last?.text ?? ""
            }
            for agent in ["a", "b"] {
                world.put(DocumentKind.agent.name(Name(agent)), [.create])
            }
            _ = send(.post("/api/chats"), "a", #"{"id":"c","chat_type":"group","participants":["b"],"topic":"t"}"#)
            for n in 0..<60 {
                _ = send(
                    .post("/api/chats/c/messages"), "a",
                    #"{"id":"\#(id(n))","content":"\#(String(repeating: "x", count: 200))"}"#)
            }
            _ = send(.post("/api/chats/c/messages/\(id(49))/read"), "b")
            let pages = [
                send(.get("/api/chats/c/messages?limit=100"), "b"), send(.get("/api/chats/c")),
                send(.get("/api/agents/b/unread"), "b"),
            ]
            #expect(pages[2].contains(#""unread":10"#), "\(pages[2])")
            try world.restart()
            #expect(
                pages == [
                    send(.get("/api/chats/c/messages?limit=100"), "b"), send(.get("/api/chats/c")),
                    send(.get("/api/agents/b/unread"), "b"),
                ])
        }
    }
}
