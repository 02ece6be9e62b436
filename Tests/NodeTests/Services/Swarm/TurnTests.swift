import CRDT
import Gossip
import Testing
@testable import NodeCore

@testable import Agents
@testable import Chats
@testable import Engine
@testable import Events
@testable import JSON
@testable import Queues
@testable import ServiceKit
@testable import SoormaMemory
@testable import SoormaRegistry

extension NodeWorld {
    /// Sends a request about turns as an agent or the operator, and runs the cluster until the response arrives.
    fileprivate mutating func turn(
        _ i: Int, _ request: Request, as agent: Name? = nil, _ body: String = ""
    ) -> TestResponse {
        let response = sendAndWait(i, request, by: agent, body)
        deliver()
        return response
    }

    fileprivate mutating func speaker(_ i: Int) -> String? {
        turn(i, .get("/api/chats/c/speaker")).object["current_speaker"] as? String
    }

    fileprivate mutating func postInChat(_ i: Int, _ agent: String, _ more: String = "") -> TestResponse {
        let body = "{\"from\":\"\(agent)\",\"content\":\"hi\"\(more)}"
        let response = send(i, .post("/api/chats/c/messages"), body)
        deliver()
        return response
    }

    /// Agents ada (the owner), bob, cyd and the guest gus in a chat that is made at the first node.
    fileprivate mutating func openChat() {
        for agent in ["ada", "bob", "cyd", "gus", "out"] { registerAgent(agent, at: 0) }
        let body =
            "{\"id\":\"c\",\"chat_type\":\"group\",\"created_by\":\"ada\",\"participants\":[\"ada\",\"bob\",\"cyd\"]}"
        #expect(sendAndWait(0, .post("/api/chats"), body).status == 201)
        let guest = send(0, .put("/api/chats/c/members/gus"), by: "ada", "{\"role\":\"guest\"}")
        #expect(guest.status < 300, "\(guest.text)")
        deliver()
    }

    fileprivate mutating func changes(_ i: Int) -> [String] {
        announced(i, "ChatEvents").compactMap { event in
            guard let change = event["change"] as? String, change.hasPrefix("speaker_") else { return nil }
            return "\(change) \(event["agent_id"] as? String ?? "-")"
        }
    }
}

private func linked() -> NodeWorld {
    var world = NodeWorld.linked(3)
    world.openChat()
    return world
}

private func trio() -> NodeWorld {
    var world = NodeWorld(clocksAheadMs: [], profile: .fast)
    world.hasNetwork = true
    for _ in 0..<3 { world.add(profile: .fast) }
    world.run(milliseconds: 2_000)
    world.openChat()
    world.run(milliseconds: 500)
    return world
}

private let rules = Request.patch("/api/chats/c/speaker")
private let request = Request.post("/api/chats/c/speaker/request")
private let release = Request.post("/api/chats/c/speaker/release")
private let grant = Request.post("/api/chats/c/speaker/grant")
private let revoke = Request.post("/api/chats/c/speaker/revoke")

@Suite("Taking turns in a chat")
struct TurnTests {
    @Test("A turn is requested, granted and released, each at another node; the others learn its holder and expiry")
    func flow() {
        var world = linked()
        #expect(world.turn(1, .get("/api/chats/c/speaker")).object["queue"] as? [String] == [])
        let first = world.turn(0, request, as: "ada")
        #expect(first.status == 200 && first.object["granted"] as? Bool == true, "\(first.text)")
        let waits = world.turn(1, request, as: "bob")
        #expect(waits.object["granted"] as? Bool == false && waits.object["position"] as? Int == 1)
        for i in 0..<3 { #expect(world.speaker(i) == "ada") }
        #expect(world.postInChat(2, "ada").status == 201)
        let refusal = world.postInChat(2, "bob")
        #expect(refusal.status == 409)
        let until = first.object["expires_at"] as? String ?? "?"
        #expect(refusal.message.contains("not your turn: ada has the turn in chat c until \(until)"), "\(refusal.text)")
        #expect(
            world.postInChat(1, "bob", ",\"is_private\":true,\"to\":\"ada\"").status == 201, "private messages are free"
        )
        let next = world.turn(2, release, as: "ada", "{\"token\":\(first.object["token"] as? Int ?? 0)}")
        #expect(next.object["current_speaker"] as? String == "bob")
        #expect(world.postInChat(0, "bob", ",\"token\":\(next.object["token"] as? Int ?? 0)").status == 201)
        let stale = world.postInChat(1, "ada", ",\"token\":\(first.object["token"] as? Int ?? 0)")
        #expect(
            stale.status == 409 && stale.message.contains("stale token") && stale.message.contains("bob has it until"))
        #expect(world.turn(0, revoke, as: "ada").object["current_speaker"] is String == false)
        #expect(world.postInChat(1, "cyd").status == 201, "the floor is free")
        let late = world.postInChat(1, "bob", ",\"token\":\(next.object["token"] as? Int ?? 0)")
        #expect(late.status == 409 && late.message.contains("your turn in chat c is over"))
        #expect(
            world.changes(2) == [
                "speaker_requested ada", "speaker_granted ada", "speaker_requested bob", "speaker_released ada",
                "speaker_granted bob", "speaker_revoked bob",
            ])
        #expect(Set(world.nodes.map { $0.engine.kernel.documents.hash }).count == 1)
    }

    @Test("If turns are required, no member speaks without one; guests never speak")
    func required() {
        var world = linked()
        #expect(world.postInChat(0, "gus").message.contains("guests need it to send"))
        #expect(world.postInChat(0, "cyd").status == 201)
        #expect(world.turn(2, rules, as: "ada", "{\"required\":true}").object["required"] as? Bool == true)
        let refusal = world.postInChat(0, "cyd")
        #expect(refusal.status == 409 && refusal.message.contains("every sender needs it"))
        #expect(world.turn(1, request, as: "gus").status == 200)
        #expect(world.postInChat(0, "gus").status == 201 && world.postInChat(0, "ada").status == 409)
        let unknown = world.postInChat(0, "gus", ",\"token\":9007199254740991")
        #expect(unknown.status == 409 && unknown.message.contains("unknown token"))
    }

    @Test("A message from the millisecond before a turn does not count towards its limit", arguments: 0..<3)
    func messageBeforeTheTurn(node: Int) {
        var world = linked()
        #expect(world.turn(node, rules, as: "ada", "{\"max_messages\":1}").status == 200)
        #expect(world.postInChat(node, "ada").status == 201)
        #expect(world.turn(node, request, as: "ada").object["granted"] as? Bool == true)
        world.run(milliseconds: 500)
        #expect(world.speaker(node) == "ada")
        #expect(world.postInChat(node, "ada").status == 201)
        world.run(milliseconds: 500)
        #expect(world.speaker(node) == nil)
    }

    @Test("A node refuses a message beyond the limit before the coordinator has ended the turn", arguments: 0..<3)
    func messageBeyondTheLimit(node: Int) throws {
        var world = linked()
        #expect(world.turn(node, rules, as: "ada", "{\"max_messages\":2}").status == 200)
        let token = try #require(world.turn(node, request, as: "ada").object["token"] as? Int)
        let body = "{\"from\":\"ada\",\"content\":\"hi\",\"token\":\(token)}"
        let responses = (0..<3).map { _ in world.send(node, .post("/api/chats/c/messages"), body) }
        #expect(responses.map(\.status) == [201, 201, 409])
        #expect(responses[2].object["reason"] as? String == "turn_ended")
    }

    @Test("A late message of a turn with a limit costs no more than an early one", arguments: 0..<3)
    func costOfCounting(node: Int) throws {
        var world = linked()
        #expect(world.turn(node, rules, as: "ada", "{\"max_messages\":300}").status == 200)
        let token = try #require(world.turn(node, request, as: "ada").object["token"] as? Int)
        var statuses: [UInt16] = []
        let costs = (0..<301).map { _ in
            let before = world.nodes[node].engine.kernel.meter.total
            let body = "{\"from\":\"ada\",\"content\":\"hi\",\"token\":\(token)}"
            statuses.append(world.send(node, .post("/api/chats/c/messages"), body).status)
            return world.nodes[node].engine.kernel.meter.total - before
        }
        #expect(statuses == Array(repeating: 201, count: 300) + [409])
        #expect(costs[250] < 2 * costs[10])
    }

    @Test("Every refusal names who has the permission")
    func refusals() {
        var world = linked()
        for i in 0..<3 {
            let rows: [(TestResponse, UInt16, String)] = [
                (world.turn(i, request, as: "out"), 403, "out is not a member of chat c"),
                (world.turn(i, request, as: "nobody"), 404, "unknown agent nobody"),
                (world.turn(i, .post("/api/chats/x/speaker/request"), as: "ada"), 404, "unknown chat x"),
                (world.turn(i, .get("/api/chats/x/speaker")), 404, "unknown chat x"),
                (world.turn(i, request), 400, "agent_id"),
                (world.turn(i, request, as: "ada", "{\"agent_id\":\"bob\"}"), 403, "the request comes from ada"),
                (world.turn(i, request, as: "ada", "{\"priority\":11}"), 400, "priority"),
                (world.turn(i, grant, as: "bob"), 403, "bob has the role member in chat c and may not grant"),
                (world.turn(i, revoke, as: "gus"), 403, "ask its owner or an admin"),
                (world.turn(i, rules, as: "bob", "{\"slot_ms\":500}"), 403, "change how turns are taken"),
                (world.turn(i, rules, as: "ada", "{\"slot_ms\":5}"), 400, "slot_ms"),
                (world.turn(i, rules, as: "ada", "{\"moderator\":\"out\"}"), 403, "out is not a member"),
                (world.turn(i, rules, as: "ada", "{\"nonsense\":1}"), 400, "nonsense"),
                (world.turn(i, grant, as: "ada"), 409, "no agent is waiting"),
                (world.turn(i, grant, as: "ada", "{\"agent_id\":\"out\"}"), 403, "out is not a member"),
                (world.turn(i, release, as: "bob"), 409, "no agent has had it yet"),
                (world.turn(i, release, as: "bob", "{\"token\":\"x\"}"), 400, "token"),
            ]
            for (response, status, text) in rows {
                #expect(
                    response.status == status && response.message.contains(text), "\(response.status) \(response.text)")
            }
        }
    }

    @Test("Only the moderator and the owner can grant a turn")
    func moderator() {
        var world = linked()
        #expect(world.turn(1, rules, as: "ada", "{\"moderator\":\"bob\",\"slot_ms\":5000}").status == 200)
        #expect(world.turn(2, request, as: "cyd").object["granted"] as? Bool == false)
        #expect(world.turn(0, grant, as: "cyd").message.contains("the moderator bob, the owner or an admin"))
        #expect(world.turn(0, grant, as: "bob").object["current_speaker"] as? String == "cyd")
        #expect(
            world.turn(1, grant, as: "ada", "{\"agent_id\":\"gus\"}").message.contains(
                "cyd has the turn in chat c until"))
        #expect(world.turn(2, revoke, as: "bob").status == 200)
        #expect(world.turn(1, grant, as: "ada", "{\"agent_id\":\"gus\"}").object["current_speaker"] as? String == "gus")
    }

    @Test("A turn expires at the coordinator, and the next one follows")
    func expiry() {
        var world = linked()
        _ = world.turn(0, rules, as: "ada", "{\"slot_ms\":1000}")
        _ = world.turn(1, request, as: "bob")
        _ = world.turn(2, request, as: "cyd")
        world.run(milliseconds: 900)
        for i in 0..<3 { #expect(world.speaker(i) == "bob") }
        world.run(milliseconds: 200)
        for i in 0..<3 { #expect(world.speaker(i) == "cyd") }
        world.run(milliseconds: 1_100)
        for i in 0..<3 { #expect(world.speaker(i) == nil) }
        #expect(world.changes(1).suffix(3) == ["speaker_expired bob", "speaker_granted cyd", "speaker_expired cyd"])
        #expect((0..<3).compactMap { world.metric($0, "turns_expired_total") }.reduce(0, +) == 2)
        #expect((0..<3).compactMap { world.metric($0, "turns_timed") }.reduce(0, +) == 0)
    }

    @Test(
        "An agent that is removed, leaves or retires loses its turn at every node; deleting a chat deletes its turns"
    )
    func gone() {
        for i in 0..<3 {
            var world = linked()
            _ = world.turn(0, request, as: "bob")
            _ = world.turn(0, request, as: "gus")
            _ = world.turn(0, request, as: "cyd")
            #expect(world.send(i, .delete("/api/chats/c/members/bob"), by: "ada").status < 300)
            world.deliver()
            for j in 0..<3 { #expect(world.speaker(j) == "gus", "of two who asked at once the first one") }
            world.removeAgent("gus", at: i)
            for j in 0..<3 { #expect(world.speaker(j) == "cyd") }
            #expect(
                world.changes(i).filter { $0.hasPrefix("speaker_revoked") } == [
                    "speaker_revoked bob", "speaker_revoked gus",
                ])
            #expect(world.send(i, .delete("/api/chats/c"), by: "ada").status < 300)
            world.deliver()
            for j in 0..<3 { #expect(world.nodes[j].engine.kernel.documents.names(prefix: "turn/").isEmpty) }
            #expect((0..<3).compactMap { world.metric($0, "turns_active") }.reduce(0, +) == 0)
        }
    }

    @Test("When the coordinator is gone, another node resumes from the stored document")
    func takeover() {
        var world = trio()
        _ = world.turn(0, rules, as: "ada", "{\"slot_ms\":8000}")
        _ = world.turn(0, request, as: "bob")
        let before = world.turn(1, request, as: "cyd")
        world.run(milliseconds: 200)
        let decider = (0..<3).first { before.object["decided_by"] as? String == "n\($0)" }!
        let others = [0, 1, 2].filter { $0 != decider }
        world.cutOff = [decider]
        world.run(milliseconds: 3_000)
        #expect(world.speaker(others[0]) == "bob", "its time is not over")
        world.run(milliseconds: 6_000)
        for i in others { #expect(world.speaker(i) == "cyd") }
        let token = world.turn(others[0], .get("/api/chats/c/speaker")).object["token"] as? Int ?? 0
        #expect(token >> 32 == 2, "a new term")
        // The former coordinator has also granted the turn. After the partition heals, the lower token is revoked.
        world.cutOff = []
        world.run(milliseconds: 20_000)
        for i in 0..<3 { #expect(world.speaker(i) == nil) }
        #expect(Set(world.nodes.map { $0.engine.kernel.documents.hash }).count == 1)
    }

    @Test("If both sides of a partition grant, the higher token wins afterwards, and the other is visibly revoked")
    func partition() {
        var world = trio()
        world.cutOff = [2]
        world.run(milliseconds: 5_000)
        let here = world.turn(0, request, as: "bob")
        let there = world.turn(2, request, as: "cyd")
        #expect(here.object["granted"] as? Bool == true && there.object["granted"] as? Bool == true)
        #expect(world.postInChat(1, "bob").status == 201 && world.postInChat(2, "cyd").status == 201)
        world.cutOff = []
        world.run(milliseconds: 20_000)
        let speakers = (0..<3).map { world.speaker($0) }
        #expect(Set(speakers).count == 1 && speakers[0] != nil)
        let loser = speakers[0] == "bob" ? "cyd" : "bob"
        let token = (loser == "bob" ? here : there).object["token"] as? Int ?? 0
        for i in 0..<3 {
            #expect(world.changes(i).filter { $0.hasPrefix("speaker_revoked") } == ["speaker_revoked \(loser)"])
            #expect(world.postInChat(i, loser).message.contains("not your turn: \(speakers[0] ?? "") has"))
            #expect(world.postInChat(i, loser, ",\"token\":\(token)").status == 409)
        }
        let healed = world.send(0, .get("/api/events/topic/hypha.cluster?limit=50")).text
        #expect(healed.contains("double_grant") && healed.contains("bob, cyd"), "\(healed)")
        #expect(Set(world.nodes.map { $0.engine.kernel.documents.hash }).count == 1)
    }

    @Test("With strict turns the minority side refuses and gives the counts, and the majority continues")
    func strict() {
        var world = trio()
        _ = world.turn(0, rules, as: "ada", "{\"strict\":true}")
        world.run(milliseconds: 500)
        world.cutOff = [2]
        world.run(milliseconds: 5_000)
        let refusal = world.turn(2, request, as: "cyd")
        #expect(refusal.status == 503)
        #expect(refusal.message.contains("this side reaches 1 node and needs 2"), "\(refusal.text)")
        #expect(world.turn(1, request, as: "bob").object["granted"] as? Bool == true)
        world.cutOff = []
        world.run(milliseconds: 20_000)
        for i in 0..<3 { #expect(world.speaker(i) == "bob") }
        #expect(world.changes(0).filter { $0.hasPrefix("speaker_revoked") }.isEmpty)
    }
}
