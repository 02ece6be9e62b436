import CRDT
import Gossip
import Testing

@testable import Agents
@testable import Chats
@testable import Engine
@testable import JSON
@testable import Mailboxes
@testable import NodeCore
@testable import Queues
@testable import ServiceKit
@testable import SoormaMemory

@Suite("Attention")
struct AttentionTests {
    private var world = NodeWorld(clocksAheadMs: [0, 0])

    init() {
        world.link(0, 1)
        _ = world.send(0, .put("/api/agents/a"), "{}")
        world.deliver()
    }

    private mutating func set(_ i: Int, _ dialogue: String, _ body: String = "{}") -> TestResponse {
        let response = world.send(i, .put("/api/agents/a/attention/\(dialogue)"), body)
        world.deliver()
        return response
    }

    private mutating func next(_ i: Int, _ body: String = "") -> TestResponse {
        let response = world.send(i, .post("/api/agents/a/attention/next"), body)
        world.deliver()
        return response
    }

    private mutating func order(_ i: Int) -> [String] {
        (world.send(i, .get("/api/agents/a/attention")).object["attention_queue"] as? [[String: Any]] ?? []).compactMap
        {
            $0["dialogue_id"] as? String
        }
    }

    private mutating func focus(_ i: Int) -> String? {
        world.send(i, .get("/api/agents/a")).object["current_focus"] as? String
    }

    @Test(
        "Priority weighs importance by 4, the deadline by 3, the relation by 2 and the waiting time by 1",
        arguments: [
            // importance, deadline in ms from now, relation, waiting ms, priority
            (5, nil, 0.5, 0, 3.0), (10, nil, 0, 0, 4.0), (0, nil, 1, 0, 2.0), (0, nil, 0, 3_600_000, 1.0),
            (0, nil, 0, 1_800_000, 0.5), (0, nil, 0, 9_999_999, 1.0), (0, 0, 0, 0, 3.0), (0, -5, 0, 0, 3.0),
            (0, 43_200_000, 0, 0, 1.5), (0, 86_400_000, 0, 0, 0.0), (0, 99_999_999, 0, 0, 0.0),
            (10, -1, 1, 4_000_000, 10.0),
        ] as [(Double, Int?, Double, Int, Double)])
    func priority(importance: Double, deadline: Int?, relation: Double, waiting: Int, priority: Double) {
        var dialogue = AttentionQueue.Dialogue("d")
        (dialogue.importance, dialogue.relation) = (importance, relation)
        let now = 1_740_000_000_000
        dialogue.lastMs = UInt64(now - waiting)
        dialogue.deadlineMs = deadline.map { UInt64(now + $0) }
        #expect(abs(dialogue.priority(at: UInt64(now)) - priority) < 1e-9)
    }

    @Test("The queue is ordered by priority, then by longest wait, then by id")
    mutating func ordering() {
        _ = (set(0, "b"), set(0, "a"))
        #expect(order(1) == ["a", "b"])
        world.pass(milliseconds: 100)
        _ = (set(1, "0"), set(1, "z", #"{"importance":5.1}"#))
        #expect(order(0) == ["z", "a", "b", "0"])
        #expect(set(0, "b", #"{"relation":0.9}"#).status == 200)
        #expect(order(1) == ["b", "z", "a", "0"])
    }

    @Test("A queue returns its dialogues byte for byte")
    mutating func layout() {
        let made = set(0, "d/1", #"{"deadline_at":"2025-02-20T21:20:30.123Z","importance":7.5,"state":{"at":[1]}}"#)
        #expect(made.status == 201 && !made.stamp.isEmpty)
        let time = "2025-02-19T21:20:30.123Z"
        #expect(
            made.text
                == #"{"agent_id":"a","current_focus":null,"attention_queue":[{"dialogue_id":"d/1","priority":4.0,"#
                + #""last_interaction_at":"\#(time)","importance":7.5,"deadline_at":"2025-02-20T21:20:30.123Z","relation":0.5,"#
                + #""state":{"at":[1]}}],"updated_at":"\#(time)"}"#)
        #expect(world.send(1, .get("/api/agents/a/attention")).text == made.text)
        let before = world.nodes[0].engine.kernel.cluster.log.end
        #expect(set(0, "d/1", #"{"importance":7.5}"#).text == made.text, "what is not named stays")
        #expect(world.nodes[0].engine.kernel.cluster.log.end == before)
        let reset = set(1, "d/1", #"{"importance":null,"deadline_at":null,"state":null}"#)
        #expect(reset.text.contains(#""importance":5.0,"deadline_at":null,"relation":0.5,"state":null"#))
    }

    @Test("next saves the state of the current dialogue, switches to the most urgent other one, and publishes that")
    mutating func switching() {
        #expect(next(0).text.contains(#""current_focus":null,"dialogue":null,"attention_queue":[]"#))
        _ = (set(0, "x", #"{"importance":9,"state":"new"}"#), set(0, "y"), set(0, "z", #"{"importance":1}"#))
        #expect(next(1, #"{"state":1}"#).status == 409, "there is nothing whose state it could be")
        let first = next(1)
        #expect(first.text.contains(#""current_focus":"x""#) && first.text.contains(#""state":"new""#))
        world.pass(milliseconds: 1_000)
        let second = next(0, #"{"state":{"page":2}}"#)
        #expect(second.object["current_focus"] as? String == "y")
        #expect((second.object["dialogue"] as? [String: Any])?["dialogue_id"] as? String == "y")
        let third = next(1, #"{"state":[]}"#)
        #expect(third.object["current_focus"] as? String == "x")
        #expect(third.text.contains(#""dialogue":{"dialogue_id":"x""#) && third.text.contains(#""state":{"page":2}"#))
        #expect(third.text.contains(#""last_interaction_at":"2025-02-19T21:20:31.123Z""#), "what was left was touched")
        for i in 0...1 { #expect(focus(i) == "x") }
        let told = world.announced(0, "AgentStatusUpdates")
        #expect(told.map { $0["current_focus"] as? String } == ["x", "y", "x"])
        #expect(told.allSatisfy { $0["new_status"] as? String == "active" && $0["old_status"] as? String == "active" })
    }

    @Test("Without another dialogue the focus stays, and its state is still saved")
    mutating func alone() {
        _ = set(0, "x")
        _ = next(0)
        let again = next(0, #"{"state":7}"#)
        #expect(again.object["current_focus"] as? String == "x" && again.text.contains(#""state":7"#))
        #expect(world.announced(0, "AgentStatusUpdates").count == 1)
        #expect(next(0, #"{"state":null}"#).text.contains(#""state":null"#))
    }

    @Test("Dropping the focused dialogue clears the focus, even if the other side of a partition focused it")
    mutating func dropping() {
        _ = (set(0, "x"), set(0, "y", #"{"importance":9}"#))
        _ = next(0)
        #expect(world.send(0, .delete("/api/agents/a/attention/y")).status == 204)
        world.deliver()
        for i in 0...1 { #expect(focus(i) == nil && order(i) == ["x"]) }
        #expect(world.announced(1, "AgentStatusUpdates").last?["current_focus"] as? String == nil)
        let gone = world.send(1, .delete("/api/agents/a/attention/y"))
        #expect(gone.status == 404 && gone.message.hasPrefix("a has no dialogue y"))
        // Both sides at once.
        #expect(world.send(0, .post("/api/agents/a/attention/next")).object["current_focus"] as? String == "x")
        world.pass(milliseconds: 1)
        #expect(world.send(1, .delete("/api/agents/a/attention/x")).status == 204)
        world.deliver()
        for i in 0...1 {
            #expect(focus(i) == nil && order(i).isEmpty)
            #expect(world.send(i, .get("/api/agents/a/attention")).text.contains(#""current_focus":null"#))
        }
    }

    @Test("Dialogues that two sides add or reweight concurrently are all kept")
    mutating func concurrent() {
        _ = (set(0, "x"), set(0, "y"))
        _ = world.send(0, .put("/api/agents/a/attention/x"), #"{"importance":6}"#)
        _ = world.send(0, .put("/api/agents/a/attention/l"), #"{"importance":1}"#)
        world.pass(milliseconds: 1)
        _ = world.send(1, .put("/api/agents/a/attention/y"), #"{"importance":7}"#)
        _ = world.send(1, .put("/api/agents/a/attention/r"), #"{"importance":2}"#)
        world.deliver()
        for i in 0...1 { #expect(order(i) == ["y", "x", "r", "l"]) }
    }

    @Test("A retired agent has no dialogues, and starts without any when it is introduced again")
    mutating func retiring() {
        _ = set(0, "x")
        _ = next(0)
        _ = world.send(1, .delete("/api/agents/a"))
        world.deliver()
        for i in 0...1 { #expect(world.send(i, .get("/api/agents/a/attention")).status == 404) }
        _ = world.send(0, .put("/api/agents/a"), "{}")
        #expect(order(0).isEmpty && focus(0) == nil)
    }

    @Test(
        "An invalid request is refused with the reason",
        arguments: [
            (#"{"importance":11}"#, "importance: expected a number from 0.0 to 10.0"),
            (#"{"relation":"x"}"#, "relation: expected a number from 0.0 to 1.0"),
            (#"{"deadline_at":"soon"}"#, "deadline_at: expected a time like 2026-01-31T12:00:00Z"),
            ("[]", "the body must be one JSON object"),
        ])
    mutating func refusals(body: String, message: String) {
        let response = set(0, "x", body)
        #expect(response.status == 400 && response.message.contains(message), "\(response)")
        for request in [
            Request.get("/api/agents/a/attention"), .put("/api/agents/a/attention/x"),
            .post("/api/agents/a/attention/next"),
        ] {
            #expect(world.send(0, request, by: "b", "{}").status == 403)
            #expect(world.send(0, request, by: "a", "{}").status < 300)
        }
        #expect(world.send(0, .get("/api/agents/nobody/attention")).status == 404)
    }

    @Test("An agent has at most a thousand dialogues")
    mutating func bound() {
        // In one write, because each answer lists all dialogues.
        world.put(
            DocumentKind.attention.name("a"), [.create] + (0..<999).map { AttentionQueue.Dialogue("d\($0)").change },
            at: 0)
        #expect(world.send(0, .put("/api/agents/a/attention/last"), "{}").status == 201)
        let more = world.send(0, .put("/api/agents/a/attention/more"), "{}")
        #expect(more.status == 409 && more.message.hasPrefix("the limit of 1000 dialogues for a is reached"))
        #expect(world.send(0, .put("/api/agents/a/attention/d7"), #"{"importance":9}"#).status == 200)
        #expect(world.send(0, .delete("/api/agents/a/attention/d8")).status == 204)
        #expect(world.send(0, .put("/api/agents/a/attention/more"), "{}").status == 201)
    }
}
