import CRDT
import Testing

@testable import Accounts
@testable import Engine
@testable import JSON
@testable import NodeCore
@testable import ServiceKit
@testable import Work
@testable import Votes

extension NodeWorld {
    /// An agent that waits for work over a session of its own.
    fileprivate mutating func employ(_ agent: String, _ session: UInt64, with capabilities: [String] = []) {
        registerAgent(agent, at: 0, with: capabilities)
        open(session, at: 0)
        sendText(session, "{\"type\":\"identify\",\"agent_id\":\"\(agent)\"}", to: 0)
        sendText(session, "{\"type\":\"work\",\"max\":1}", to: 0)
    }

    fileprivate mutating func balance(_ agent: String, at i: Int = 0) -> Int? {
        send(i, .get("/api/accounts/\(agent)")).object["balance"] as? Int
    }

    fileprivate mutating func grant(_ agent: String, _ amount: Int, at i: Int = 0) {
        let response = send(i, .post("/api/accounts/\(agent)/grants"), "{\"amount\":\(amount)}")
        #expect(response.status == 200, "\(response.text)")
    }
}

@Suite("The market")
struct MarketTests {
    private var world = NodeWorld(clocksAheadMs: [0])

    init() { world.registerAgent("boss", at: 0) }

    @Test("An unreadable slot of an account is a counted error, and its credits cannot be spent")
    mutating func unreadableSlot() {
        world.registerAgent("ada", at: 0)
        world.grant("boss", 10)
        let slot = DocumentMap.Change.set(field: "credits/00000000000000ff", value: Array(#"{"spent":"all"}"#.utf8))
        world.put("account/boss", [slot], at: 0)
        let before = world.metric(0, "stored_values_unreadable_total") ?? 0
        #expect(world.send(0, .get("/api/accounts/boss")).status == 500)
        #expect(world.send(0, .post("/api/accounts/boss/transfers"), #"{"to":"ada","amount":1}"#).status == 500)
        #expect(world.metric(0, "stored_values_unreadable_total") ?? 0 >= before + 2)
        #expect(world.balance("ada") == 0)
    }

    /// Posts tasks one after the other. Whoever gets one does it; `w0` fails every second time while it is broken. Returns how
    /// many tasks went to `w0` first.
    private mutating func work(_ numbers: Range<Int>, isBroken: Bool) -> Int {
        var (first, tries) = (0, 0)
        for number in numbers {
            let terms = "\"skills_required\":[\"sums\"],\"choose\":\"signals\",\"retry_ms\":0,\"max_attempts\":100"
            _ = world.postTask(0, id: "t\(number)", terms)
            for attempt in 0..<20 {
                let task = world.send(0, .get("/api/tasks/t\(number)")).object
                guard let agent = (task["assigned_to"] as? [String])?.first, let token = task["token"] as? Int else {
                    world.run(milliseconds: 10)
                    continue
                }
                if agent == "w0", attempt == 0 { first += 1 }
                if agent == "w0" { tries += 1 }
                let fails = isBroken && agent == "w0" && tries % 2 == 1
                let body = "{\"agent_id\":\"\(agent)\",\"token\":\(token)}"
                #expect(
                    world.taskResponse(0, .post("/api/tasks/t\(number)/\(fails ? "fail" : "complete")"), body).status
                        == 200)
                if !fails { break }
            }
        }
        return first
    }

    @Test("Rankings keep work away from a failing agent, and count each of its attempts")
    mutating func rankedPaths() throws {
        for i in 0..<5 { world.employ("w\(i)", UInt64(i + 1), with: ["sums"]) }
        _ = work(0..<50, isBroken: true)
        // The signals fade meanwhile.
        world.run(milliseconds: 120 * 60_000)
        let late = work(50..<100, isBroken: true)
        #expect(late < 5, "\(late) of the last 50")
        let ranking = world.send(0, .get("/api/rankings/paths.sums")).list
        #expect(ranking.count == 5)
        for row in ranking {
            #expect((try #require(row["failures"] as? Double) > 0) == (row["pattern"] as? String == "w0"))
        }
    }

    @Test("A task is not assigned to a bidder that has retired")
    mutating func retiredBidders() {
        let terms = "\"choose\":\"bids\",\"bid_ms\":1000,\"assigned_to\":[\"ada\",\"bob\"]"
        for agent in ["ada", "bob", "eve"] { world.registerAgent(agent, at: 0) }
        _ = world.postTask(0, terms)
        func bid(_ agent: String, _ world: inout NodeWorld) -> UInt16 {
            world.send(0, .post("/api/tasks/t/bids"), "{\"agent_id\":\"\(agent)\",\"price\":0}").status
        }
        #expect(bid("ada", &world) == 200 && bid("bob", &world) == 200)
        #expect(bid("eve", &world) == 403, "the task is not for her")
        for agent in ["ada", "bob"] { #expect(world.send(0, .delete("/api/agents/\(agent)")).status < 300) }
        world.run(milliseconds: 2_000)
        #expect(world.send(0, .get("/api/tasks/t")).object["status"] as? String == "open")
    }

    @Test("The only bidder gets the task, however many idle workers rank before it")
    mutating func bidderAmongMany() {
        let count = 2 * Workers.shortlist
        for i in 0..<count { world.employ("w\(100 + i)", UInt64(i + 1), with: ["sums"]) }
        _ = world.postTask(0, #""choose":"bids","bid_ms":1000,"skills_required":["sums"]"#)
        let last = "w\(99 + count)"
        #expect(world.send(0, .post("/api/tasks/t/bids"), #"{"agent_id":"\#(last)","price":0}"#).status == 200)
        world.run(milliseconds: 2_000)
        #expect(world.send(0, .get("/api/tasks/t")).object["assigned_to"] as? [String] == [last])
    }

    @Test("An agent whose name is not valid in a topic is paid too")
    mutating func strangeNames() {
        world.registerAgent("Acme, Inc..*", at: 0)
        world.grant("boss", 9)
        let body = "{\"to\":\"Acme, Inc..*\",\"amount\":4}"
        #expect(world.send(0, .post("/api/accounts/boss/transfers"), body).status == 200)
        #expect(world.balance("Acme, Inc..*") == 4 && world.balance("boss") == 5)
        #expect(world.send(0, .get("/api/accounts/\("Acme, Inc..*")/statement?limit=10")).list.count == 1)
    }

    @Test("A transfer that is sent twice while its credits are elsewhere is carried out once")
    func twice() {
        var world = NodeWorld.linked(2)
        for agent in ["ada", "bob"] { world.registerAgent(agent, at: 0) }
        world.grant("ada", 8, at: 1)
        world.deliver()
        let body = Array("{\"to\":\"bob\",\"amount\":3,\"id\":\"\(id(1))\"}".utf8)
        for request: UInt64 in [50, 51] {
            world.feed(.request(RequestID(request), .post("/api/accounts/ada/transfers"), by: .local), body, to: 0)
        }
        #expect(world.responses(0, to: 50).isEmpty, "it has to ask the other node")
        world.run(milliseconds: 3_000)
        #expect(world.responses(0, to: 50).map(\.status) == [200] && world.responses(0, to: 51).map(\.status) == [200])
        #expect((0..<2).map { world.balance("bob", at: $0) } == [3, 3])
        let other = "{\"to\":\"ada\",\"amount\":3,\"id\":\"\(id(1))\"}"
        world.begin(.post("/api/accounts/bob/transfers"), other, at: 0, id: 52)
        world.run(milliseconds: 100)
        #expect(world.responses(0, to: 52).map(\.status) == [409], "the id is that of something else")
    }

    @Test("A grant, a transfer or a reward that is sent to all nodes at once takes effect once", arguments: 1...4)
    func concurrentCopies(number: Int) {
        var world = NodeWorld.linked(3)
        for agent in ["ada", "bob"] { world.registerAgent(agent, at: 0) }
        world.deliver()
        for node in 0..<3 { world.grant("ada", 4, at: node) }
        world.run(milliseconds: 3_000)
        let requests: [(URLText, String, [Int])] = [
            ("/api/accounts/bob/grants", #"{"amount":100,"id":"\#(id(number))"}"#, [100, 12]),
            // No single node holds this many of the credits.
            ("/api/accounts/ada/transfers", #"{"to":"bob","amount":5,"id":"\#(id(10 + number))"}"#, [105, 7]),
            ("/api/tasks", #"{"id":"t\#(number)","created_by":"bob","description":"d","reward":1}"#, [104, 7]),
        ]
        for (index, (path, body, balances)) in requests.enumerated() {
            let request = UInt64(50 + index)
            for node in 0..<3 { world.begin(.post(path), body, at: node, id: request) }
            world.run(milliseconds: 1_000)
            for node in 0..<3 {
                #expect(world.responses(node, to: request).map { $0.status / 100 } == [2], "\(path)")
                #expect([world.balance("bob", at: node), world.balance("ada", at: node)] == balances, "\(path)")
            }
        }
    }

    @Test("An agent gets no reputation for doing its own tasks")
    mutating func ownTasks() {
        _ = world.postTask(0)
        let token =
            world.taskResponse(0, .post("/api/tasks/t/claim"), "{\"agent_id\":\"boss\"}").object["token"] as? Int ?? 0
        #expect(
            world.taskResponse(0, .post("/api/tasks/t/complete"), "{\"agent_id\":\"boss\",\"token\":\(token)}").status
                == 200)
        #expect(world.taskResponse(0, .post("/api/tasks/t/rate"), "{\"agent_id\":\"boss\",\"rating\":1}").status == 200)
        #expect(world.taskResponse(0, .get("/api/agents/boss/reputation")).object["score"] as? Int == 0)
    }
}

@Suite("Votes")
struct VoteTests {
    private static func state(_ results: [(node: UInt64, votes: [String: Int], atMs: Int)]) throws -> VoteState? {
        var documents = DocumentMap()
        var time: UInt64 = 1_000
        func put(_ changes: [DocumentMap.Change]) {
            var bytes: [UInt8] = []
            DocumentMap.encode("vote/v", changes, into: &bytes)
            time += 1
            #expect(throws: Never.self) {
                try documents.apply(bytes.span.bytes, at: HybridTimestamp(milliseconds: time, replica: ReplicaID(1)))
            }
        }
        let terms = """
            {"id":"v","created_by":"a","question":"?","options":["x","y"],"voters":[],"quorum":2,"deadline_at":"2026-01-01T00:00:00.000Z"}
            """
        put([.create, .set(field: VoteState.termsField.name, value: Array(terms.utf8))])
        for agent in ["a", "b", "c", "d", "e"] {
            let option = results.contains { $0.votes[agent] == 1 } ? "y" : "x"
            put([.set(field: "ballot/\(agent)", value: Array("\"\(option)\"".utf8))])
        }
        for result in results {
            let ballots = result.votes.sorted { $0.key < $1.key }.map { ($0.key, JSONValue.number($0.value)) }
            let json = JSONValue.object([("ballots", .object(ballots)), ("at", .number(result.atMs))])
            put([.set(field: "result/\(ReplicaID(result.node))", value: json.encoded())])
        }
        return try VoteState("v", documents)
    }

    @Test("The result with more votes wins, then the earlier one; votes outside it count as late")
    func results() throws {
        let more = try #require(try Self.state([(1, ["a": 0, "b": 0], 5), (2, ["c": 1, "d": 1, "e": 1], 9)]))
        #expect(more.outcome == "y" && more.late == ["a", "b"] && more.status == .decided)
        let earlier = try #require(try Self.state([(1, ["a": 0, "b": 0], 9), (2, ["c": 1, "d": 1], 5)]))
        #expect(earlier.outcome == "y" && earlier.late == ["a", "b", "e"])
        let tie = try #require(try Self.state([(1, ["a": 0, "b": 1], 9)]))
        #expect(tie.outcome == nil && tie.status == .undecided)
        let few = try #require(try Self.state([(1, ["a": 0], 9)]))
        #expect(few.outcome == nil && few.json["undecided_by"]?.string == "quorum")
        // What no node writes is an error.
        #expect(throws: NodeError.self) { try Self.state([(1, ["a": 7], 1 << 60)]) }
    }

    @Test("Only members see the votes in their chat, and only the creator of a vote can cancel it")
    func members() {
        var world = NodeWorld(clocksAheadMs: [0])
        for agent in ["ada", "bob", "eve"] { world.registerAgent(agent, at: 0) }
        let chat = "{\"id\":\"c\",\"chat_type\":\"group\",\"created_by\":\"ada\",\"participants\":[\"bob\"]}"
        #expect(world.send(0, .post("/api/chats"), chat).status == 201)
        let vote = "{\"id\":\"v\",\"question\":\"?\",\"options\":[\"x\",\"y\"],\"chat_id\":\"c\"}"
        #expect(world.send(0, .post("/api/votes"), by: "eve", vote).status == 403)
        #expect(world.send(0, .post("/api/votes"), by: "ada", vote).status == 201)
        #expect(world.send(0, .get("/api/votes/v"), by: "eve").status == 403)
        #expect(world.send(0, .get("/api/votes?limit=10"), by: "eve").text == "[]")
        #expect(world.send(0, .get("/api/votes?limit=10"), by: "bob").list.count == 1)
        #expect(world.send(0, .delete("/api/votes/v"), by: "bob").status == 403)
        #expect(world.send(0, .delete("/api/votes/v"), by: "ada").status == 200)
    }
}
