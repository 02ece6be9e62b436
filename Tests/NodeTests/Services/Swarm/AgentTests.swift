import CRDT
import Gossip
import Soak
import Testing

@testable import Agents
@testable import Chats
@testable import Engine
@testable import Events
@testable import JSON
@testable import NodeCore
@testable import Queues
@testable import ServiceKit
@testable import SoormaEvents
@testable import Work

@Suite("Agents")
struct AgentTests {
    private var world = NodeWorld(clocksAheadMs: [0, 0])

    private static let alpha = """
        {"status":"busy","current_activities":["task_001"],"room_participation":["room_beta","room_alpha"],
        "available_resources":["translation","data_analysis","translation"],
        "public_profile":{"name":"Alpha","bio":null,"links":{"a":[1.50]}},
        "metadata":{"team":{"lead":"bob"},"note":null},"agent_type":"coder","description":"d","price":3}
        """

    private mutating func register(_ i: Int, _ agent: String, _ body: String = "{}") -> TestResponse {
        world.send(i, .put("/api/agents/\(agent)"), body)
    }

    @Test("A manifest has exactly the fields of the specification, byte for byte at every node")
    mutating func layout() {
        world.link(0, 1)
        let made = register(0, "agent/é", Self.alpha)
        #expect(made.status == 201 && !made.stamp.isEmpty && !made.clock.isEmpty)
        #expect(
            made.text
                == #"{"agent_id":"agent/é","status":"busy","agent_type":"coder","description":"d","price":3,"#
                + #""current_activities":["task_001"],"room_participation":["#
                + #""room_alpha","room_beta"],"available_resources":["data_analysis","translation"],"capabilities":[],"#
                + #""public_profile":{"links":{"a":[1.50]},"name":"Alpha"},"metadata":{"team":{"lead":"bob"}},"#
                + #""online_status":"offline","last_seen_at":null,"claimed_tasks":0,"#
                + #""current_focus":null,"reputation":0,"updated_at":"2025-02-19T21:20:30.123Z"}"#
        )
        world.deliver()
        #expect(world.send(1, .get("/api/agents/\("agent/é")")).text == made.text)
        // The same text in another Unicode form is another agent.
        #expect(world.send(1, .get("/api/agents/\("agent/e\u{301}")")).status == 404)
    }

    @Test("PUT replaces the whole manifest, and writes only the fields that differ")
    mutating func replacing() throws {
        _ = register(0, "a", #"{"capabilities":["x"]}"#)
        _ = register(0, "a", Self.alpha)
        let before = world.nodes[0].engine.kernel.cluster.log.end
        let again = register(0, "a", Self.alpha)
        #expect((again.status, again.stamp) == (200, ""))
        #expect(world.nodes[0].engine.kernel.cluster.log.end == before, "what is there is not written again")
        let whole = register(0, "a", #"{"available_resources":["translation"]}"#)
        #expect(whole.status == 200)
        #expect(
            whole.text.contains(
                #""status":"active","agent_type":null,"description":null,"price":null,"current_activities":[],"#
                    + #""room_participation":[],"available_resources":["translation"],"capabilities":[],"#
                    + #""public_profile":{},"metadata":{},"online_status":"offline""#))
    }

    @Test("A heartbeat keeps an agent alive, and only agents that are alive can be the least busy")
    mutating func liveness() {
        func ids(_ world: inout NodeWorld, _ query: Request.Query) -> [String] {
            world.send(0, .get("/api/agents", query: query)).list.compactMap { $0["agent_id"] as? String }
        }
        _ = register(0, "a", #"{"agent_type":"coder","capabilities":["x"]}"#)
        _ = register(0, "b", #"{"agent_type":"judge","capabilities":["x"]}"#)
        #expect(ids(&world, ["alive": "true"]) == ["a", "b"] && ids(&world, ["agent_type": "judge"]) == ["b"])
        world.pass(milliseconds: 300_001)
        #expect(world.send(0, .get("/api/least-busy-agent?capability=x")).status == 404)
        let beat = world.send(0, .post("/api/agents/b/heartbeat"), by: "b")
        #expect(beat.status == 200 && beat.object["last_seen_at"] as? String == "2025-02-19T21:25:30.124Z")
        #expect(ids(&world, ["alive": "true"]) == ["b"] && ids(&world, ["alive": "false"]) == ["a"])
        let chosen = world.send(0, .get("/api/least-busy-agent?capability=x")).text
        #expect(chosen == beat.text.dropLast() + #","waiting_messages":0}"#)
    }

    @Test("Heartbeats that the coordinator has missed in a partition are not recorded as ended", arguments: [0, 1])
    mutating func missedHeartbeats(at node: Int) {
        func isBeating(_ world: inout NodeWorld, at i: Int) -> Bool {
            var value: [UInt8]?
            world.tamper(i) { value = $0.engine.kernel.documents.value(of: "beating", in: "agent/a") }
            return value != nil
        }
        world.link(0, 1)
        _ = register(node, "a")
        #expect(world.send(node, .post("/api/agents/a/heartbeat"), by: "a").status == 200)
        world.deliver()
        world.unlink(0, 1)
        world.pass(milliseconds: 200_000)
        #expect(world.send(node, .post("/api/agents/a/heartbeat"), by: "a").status == 200)
        world.pass(milliseconds: 200_000)
        for _ in 0..<3 { world.tick(1 - node, afterMs: 10_000) }
        world.hasNetwork = true
        world.run(milliseconds: 30_000)
        #expect(isBeating(&world, at: 0) && isBeating(&world, at: 1))
        world.run(milliseconds: 200_000)
        #expect(!isBeating(&world, at: 0) && !isBeating(&world, at: 1))
    }

    @Test("PATCH follows RFC 7396 for each field, and a removal alone also counts as a change")
    mutating func patching() {
        _ = register(0, "a", Self.alpha)
        func patch(_ world: inout NodeWorld, _ body: String) -> TestResponse {
            world.pass(milliseconds: 1)
            return world.send(0, .patch("/api/agents/a"), body)
        }
        let merged = patch(
            &world,
            #"{"public_profile":{"links":{"b":2,"a":null},"name":null},"price":null,"#
                + #""metadata":{"team":{"lead":null,"size":3},"new":[null]}}"#)
        #expect(merged.status == 200)
        #expect(merged.text.contains(#""public_profile":{"links":{"b":2}},"#))
        #expect(merged.text.contains(#""metadata":{"new":[null],"team":{"size":3}},"#))
        #expect(merged.text.contains(#""updated_at":"2025-02-19T21:20:30.124Z""#))
        #expect(merged.text.contains(#""agent_type":"coder","description":"d","price":null,"#))
        #expect(merged.text.contains(#""status":"busy""#) && merged.text.contains(#"["room_alpha","room_beta"]"#))
        let less = patch(
            &world, #"{"current_activities":null,"available_resources":["translation"],"metadata":{"team":null}}"#)
        #expect(less.text.contains(#""current_activities":[]"#) && less.text.contains(#"["translation"]"#))
        #expect(!less.text.contains("team") && less.text.contains("30.125Z"), "a removal moves updated_at")
        let nothing = patch(&world, #"{"metadata":{"gone":null},"status":"busy"}"#)
        #expect((nothing.status, nothing.stamp) == (200, "") && nothing.text.contains("30.125Z"))
        #expect(
            patch(&world, #"{"capabilities":[{"name":"c","metadata":{"v":1}},"d"]}"#).text.contains(
                #"[{"name":"c","metadata":{"v":1}},"d"]"#))
        #expect(patch(&world, #"{"capabilities":null}"#).text.contains(#""capabilities":[]"#))
    }

    @Test("Edits of different fields on two sides of a partition both survive; for one field the later wins")
    mutating func partition() {
        var world = NodeWorld(clocksAheadMs: [])
        world.hasNetwork = true
        for _ in 0..<3 { world.add(profile: .fast) }
        world.run(milliseconds: 2_000)
        _ = world.send(0, .put("/api/agents/a"), #"{"available_resources":["x"],"public_profile":{"k":0}}"#)
        world.run(milliseconds: 500)
        world.cutOff = [2]
        world.run(milliseconds: 5_000)
        _ = world.send(
            0, .patch("/api/agents/a"),
            #"{"status":"busy","available_resources":["x","left"],"public_profile":{"l":1}}"#)
        world.run(milliseconds: 5)
        _ = world.send(
            2, .patch("/api/agents/a"),
            #"{"available_resources":["right"],"public_profile":{"r":2,"k":9},"metadata":{"team":"t"}}"#)
        _ = world.send(2, .patch("/api/agents/a"), #"{"status":"idle"}"#)
        #expect(world.findAgents(2, resource: "left").isEmpty && world.findAgents(0, resource: "right").isEmpty)
        world.cutOff = []
        world.run(milliseconds: 5_000)
        let answers = (0..<3).map { world.send($0, .get("/api/agents/a")).text }
        #expect(Set(answers).count == 1)
        #expect(answers[0].contains(#""status":"idle""#), "the later of two writes of one field")
        #expect(answers[0].contains(#""available_resources":["left","right"]"#))
        #expect(answers[0].contains(#""public_profile":{"k":9,"l":1,"r":2}"#) && answers[0].contains(#""team":"t""#))
        for i in 0..<3 {
            #expect(world.findAgents(i, resource: "left") == ["a"] && world.findAgents(i, capability: "right") == ["a"])
            #expect(world.findAgents(i, resource: "x").isEmpty && world.findAgents(i, status: "busy").isEmpty)
        }
    }

    @Test("An agent that one side retires and the other edits stays retired")
    mutating func retiredAndEdited() {
        world.link(0, 1)
        _ = register(0, "a", Self.alpha)
        world.deliver()
        _ = world.send(0, .delete("/api/agents/a"))
        world.pass(milliseconds: 5)
        #expect(world.send(1, .patch("/api/agents/a"), #"{"status":"idle"}"#).status == 200)
        #expect(register(1, "a", #"{"available_resources":["new"]}"#).status == 200)
        world.deliver()
        for i in 0...1 {
            #expect(world.send(i, .get("/api/agents/a")).status == 404)
            #expect(world.findAgents(i).isEmpty && world.findAgents(i, capability: "new").isEmpty)
        }
        // An agent that registers again keeps nothing of its old manifest.
        #expect(register(1, "a").text.contains(#""available_resources":[]"#))
        world.deliver()
        #expect(world.findAgents(0) == ["a"])
    }

    @Test("Lifecycle events of agents are published with the specified topics and fields")
    mutating func lifecycle() throws {
        world.link(0, 1)
        _ = world.send(0, .put("/api/agents/a"), by: "a", #"{"status":"idle"}"#)
        _ = world.send(0, .put("/api/agents/a"), #"{"status":"idle","price":1}"#)
        _ = world.send(0, .patch("/api/agents/a"), by: "a", #"{"status":"busy"}"#)
        world.deliver()
        _ = world.send(1, .delete("/api/agents/a"))
        world.deliver()
        let told = world.announced(0, "AgentLifecycle")
        #expect(told.map { $0["type"] as? String } == ["AgentIntroduced", "AgentRetired"])
        #expect(told.allSatisfy { $0["agent_id"] as? String == "a" && $0["timestamp"] is String })
        #expect((told.first?["manifest"] as? [String: Any])?["status"] as? String == "idle")
        let statuses = world.announced(1, "AgentStatusUpdates")
        #expect(statuses.count == 1)
        #expect(
            statuses.first?["old_status"] as? String == "idle" && statuses.first?["new_status"] as? String == "busy")
        let text = world.send(0, .get("/api/events/topic/AgentStatusUpdates?limit=9")).text
        #expect(text.contains(#""type":"AgentStatusUpdated","source":"a","data":{"agent_id":"a","#))
    }

    @Test("An oversized manifest is omitted from its agent's introduction event")
    mutating func longManifest() {
        let text = String(repeating: "x", count: 70_000)
        #expect(register(0, "a", #"{"description":"\#(text)"}"#).status == 201)
        let told = world.announced(0, "AgentLifecycle")
        #expect(told.count == 1 && told[0]["agent_id"] as? String == "a" && told[0]["manifest"] == nil)
    }

    @Test("Retiring an agent ends its sessions at every node, and no other sessions")
    mutating func sessionsEnd() {
        world.link(0, 1)
        _ = register(0, "a")
        for i in 0...1 {
            world.feed(.sessionOpened(SessionID(5), by: Credential("a", .loopback)), [], to: i)
            world.feed(.sessionOpened(SessionID(6), by: Credential("b", .loopback)), [], to: i)
        }
        world.deliver()
        #expect(world.send(1, .delete("/api/agents/a")).status == 204)
        world.deliver()
        for i in 0...1 {
            #expect(world.closedSessions[i].map(\.session) == [SessionID(5)])
            #expect(world.closedSessions[i].map(\.code) == [1_000])
        }
        // After registering again, the agent may connect again.
        _ = register(0, "a")
        world.deliver()
        world.feed(.sessionOpened(SessionID(7), by: Credential("a", .loopback)), [], to: 1)
        #expect(world.send(0, .patch("/api/agents/a"), #"{"status":"idle"}"#).status == 200)
        world.deliver()
        #expect(world.closedSessions[1].count == 1)
    }

    @Test("Online means connected to any node; the end of the last session is written, at most every ten seconds")
    mutating func online() {
        world.link(0, 1)
        _ = register(0, "a")
        func status(_ world: inout NodeWorld, _ i: Int) -> [String?] {
            let manifest = world.send(i, .get("/api/agents/a")).object
            return [manifest["online_status"] as? String, manifest["last_seen_at"] as? String]
        }
        #expect(status(&world, 0) == ["offline", nil])
        world.feed(.sessionOpened(SessionID(5), by: Credential("a", .loopback)), [], to: 1)
        world.feed(.sessionOpened(SessionID(5), by: Credential("a", .loopback)), [], to: 0)
        world.deliver()
        for i in 0...1 { #expect(status(&world, i) == ["online", nil]) }
        world.close(5, at: 1)
        world.deliver()
        for i in 0...1 { #expect(status(&world, i) == ["online", nil], "it is still connected elsewhere") }
        world.pass(milliseconds: 1_000)
        world.close(5, at: 0)
        world.deliver()
        let seen = "2025-02-19T21:20:31.123Z"
        for i in 0...1 { #expect(status(&world, i) == ["offline", seen]) }
        let entries = world.nodes[0].engine.kernel.cluster.log.end
        for (laterMs, isWritten) in [(9_999, false), (1, true)] as [(UInt64, Bool)] {
            world.pass(milliseconds: laterMs)
            world.feed(.sessionOpened(SessionID(8), by: Credential("a", .loopback)), [], to: 0)
            world.close(8, at: 0)
            world.deliver()
            #expect((status(&world, 1)[1] != seen) == isWritten)
        }
        // For an unregistered agent, a connection writes only its mailbox.
        world.feed(.sessionOpened(SessionID(9), by: Credential("stranger", .loopback)), [], to: 0)
        let strangers = world.nodes[0].engine.kernel.cluster.log.end
        world.close(9, at: 0)
        #expect(world.nodes[0].engine.kernel.cluster.log.end == strangers && strangers > entries)
    }

    @Test("If an agent's node is gone, one other node records when the agent was last seen")
    mutating func gone() throws {
        var world = NodeWorld(clocksAheadMs: [])
        world.hasNetwork = true
        for _ in 0..<3 { world.add(profile: .fast) }
        world.run(milliseconds: 2_000)
        _ = world.send(0, .put("/api/agents/a"), "{}")
        world.feed(.sessionOpened(SessionID(5), by: Credential("a", .loopback)), [], to: 2)
        world.run(milliseconds: 500)
        #expect(world.send(0, .get("/api/agents/a")).text.contains(#""online_status":"online""#))
        world.cutOff = [2]
        world.run(milliseconds: 20_000)
        let shown = (0...1).map { world.send($0, .get("/api/agents/a")) }
        #expect(shown[0].text == shown[1].text)
        #expect(shown[0].text.contains(#""online_status":"offline","last_seen_at":"2025"#))
        let fields = world.nodes[0].engine.kernel.documents.fields(of: "agent/a")
        #expect(fields.filter { $0.name == "last_seen" }.count == 1)
    }

    @Test("Agents are filtered by status, resource and capability together, and paged in the order of their ids")
    mutating func finding() {
        for (id, body) in [
            ("c", #"{"status":"busy","available_resources":["x","y"]}"#), ("a", #"{"available_resources":["x"]}"#),
            ("é", #"{"available_resources":["y"],"status":"busy"}"#), ("b", #"{"capabilities":["x"]}"#),
        ] { _ = register(0, id, body) }
        #expect(world.findAgents(0) == ["a", "b", "c", "é"])
        #expect(world.findAgents(0, status: "busy") == ["c", "é"])
        #expect(world.findAgents(0, resource: "x") == ["a", "c"])
        #expect(world.findAgents(0, capability: "x") == ["a", "b", "c"], "capabilities and resources alike")
        #expect(world.findAgents(0, status: "busy", resource: "y", capability: "x") == ["c"])
        #expect(world.findAgents(0, status: "nobody").isEmpty && world.findAgents(0, resource: "z").isEmpty)
        #expect(world.findAgents(0, capability: "x", limit: 2) == ["a", "b"])
        #expect(world.findAgents(0, capability: "x", after: "b") == ["c"])
        #expect(world.findAgents(0, after: "bb", limit: 1) == ["c"] && world.findAgents(0, after: "é").isEmpty)
        _ = world.send(0, .patch("/api/agents/c"), #"{"available_resources":["y"],"status":"idle"}"#)
        #expect(world.findAgents(0, capability: "x") == ["a", "b"] && world.findAgents(0, status: "busy") == ["é"])
        #expect(world.findAgents(0, resource: "y") == ["c", "é"] && world.findAgents(0, status: "idle") == ["c"])
    }

    @Test("Search results after many changes equal those of a rebuilt index")
    mutating func index() {
        var rng = SeededRandom(seed: 7)
        var model: [String: (status: String, resources: Set<String>)] = [:]
        func check(_ world: inout NodeWorld) {
            for status in ["s0", "s1", "s2"] {
                let wanted = model.filter { $0.value.status == status }.keys.sorted()
                #expect(world.findAgents(0, status: status, limit: 1_000) == wanted)
            }
            for resource in 0..<6 {
                let wanted = model.filter { $0.value.resources.contains("r\(resource)") }.keys.sorted()
                #expect(world.findAgents(0, resource: "r\(resource)", limit: 1_000) == wanted)
                #expect(world.findAgents(0, capability: "r\(resource)", limit: 1_000) == wanted)
            }
            #expect(world.findAgents(0, limit: 1_000) == model.keys.sorted())
            #expect(world.metric(0, "agents") == model.count)
        }
        for round in 0..<Soak.share(300, of: 1_500) {
            let agent = "agent-\(rng.next() % Soak.share(140, of: 700))"
            world.pass(milliseconds: 1)
            if rng.next() % 4 == 0, model[agent] != nil {
                #expect(world.send(0, .delete("/api/agents/\(agent)")).status == 204)
                model[agent] = nil
            } else {
                let status = "s\(rng.next() % 3)"
                let resources = Set((0..<rng.next() % 4).map { _ in "r\(rng.next() % 6)" })
                let list = resources.sorted().map { "\"\($0)\"" }.joined(separator: ",")
                _ = register(0, agent, #"{"status":"\#(status)","available_resources":[\#(list)]}"#)
                model[agent] = (status, resources)
            }
            if round % 250 == 0 { check(&world) }
        }
        check(&world)
        world.rebuild(0)
        check(&world)
    }

    @Test("The public page shows the profile escaped and without scripts; other clients get JSON")
    mutating func page() {
        let nasty = #"<script>alert('x')</script>\"&"#
        _ = register(
            0, "a<b",
            """
            {"status":"\(nasty)","available_resources":["<r>"],"metadata":{"secret":"never"},
            "public_profile":{"name":"\(nasty)","home":"https://example.org/?a=\\"&b","n":[1,"<"],"js":"javascript:x"}}
            """)
        let page = world.send(0, .make(.get, "/agents/a%3Cb", headers: ["Accept": "text/html"])).text
        #expect(page.hasPrefix("<!doctype html>") && page.contains("default-src 'none'"))
        #expect(page.contains("<h1>&lt;script&gt;alert(&#39;x&#39;)&lt;/script&gt;&quot;&amp;</h1>"))
        #expect(page.contains("<li>&lt;r&gt;</li>") && page.contains("a&lt;b · ") && page.contains("offline"))
        #expect(page.contains(#"href="https://example.org/?a=&quot;&amp;b""#) && !page.contains(#"href="java"#))
        #expect(!page.contains("<script") && !page.contains("never") && page.contains("[1,&quot;&lt;&quot;]"))
        let json = world.send(0, .get("/agents/a%3Cb"))
        #expect(
            Set(json.object.keys) == [
                "agent_id", "status", "online_status", "available_resources", "public_profile", "reputation",
            ])
        #expect(world.send(0, .make(.get, "/agents/nobody", headers: ["Accept": "text/html"])).status == 404)
    }

    @Test("An agent can change only its own manifest; a caller that names no agent can change all")
    mutating func permission() {
        _ = register(0, "a")
        for request in [
            Request.put("/api/agents/a"), .patch("/api/agents/a"), .delete("/api/agents/a"),
            .post("/api/agents/a/heartbeat"), .delete("/compat/registry/agents/a"),
            .post("/compat/registry/agents/a/heartbeat"), .post("/compat/registry/agents/a/status"),
        ] {
            let response = world.send(
                0, request, by: "b", request.endpoint?.operation.body == nil ? "" : #"{"status":"idle"}"#)
            #expect(
                response.status == 403 && response.message.hasPrefix("b may not access the data of a; only that agent"))
        }
        #expect(world.send(0, .put("/api/agents/new"), by: "b", "{}").status == 403)
        #expect(world.send(0, .patch("/api/agents/a"), by: "a", #"{"status":"idle"}"#).status == 200)
        #expect(world.send(0, .get("/api/agents/a"), by: "b").status == 200)
    }

    @Test(
        "An invalid request is refused with the reason",
        arguments: [
            ("[]", 400, "the body"), ("", 400, "invalid JSON"),
            (#"{"status":3}"#, 400, "status: expected a string of 1 to 1024 bytes, found the number 3"),
            (#"{"status":""}"#, 400, "status: expected a string of 1 to 1024 bytes"),
            (#"{"agent_id":"b"}"#, 400, "agent_id: differs from"),
            (#"{"statsu":"busy"}"#, 400, "statsu: unknown field; the known ones are status, agent_type"),
            (#"{"price":"3"}"#, 400, "price: expected a whole number"),
            (#"{"current_activities":"x"}"#, 400, "current_activities: expected an array"),
            (#"{"available_resources":[1]}"#, 400, "available_resources[0]: expected a string of 1 to 1024 bytes"),
            (#"{"capabilities":[1]}"#, 400, "capabilities[0]: expected a string of 1 to 1024 bytes, or an"),
            (#"{"capabilities":[{}]}"#, 400, "capabilities[0].name: required"),
            (#"{"capabilities":[{"name":"c","v":1}]}"#, 400, "capabilities[0].v: unknown field"),
            (#"{"capabilities":{}}"#, 400, "capabilities: expected an array of at most 1000"),
            (#"{"public_profile":[]}"#, 400, "public_profile: expected an object, found an array"),
            (#"{"public_profile":{"":1}}"#, 400, "public_profile: expected keys of 1 to 1024 bytes"),
        ])
    mutating func refusals(body: String, status: Int, message: String) {
        for (request, isPatch) in [(Request.put("/api/agents/a"), false), (.patch("/api/agents/a"), true)] {
            if isPatch { _ = register(0, "a") }
            let response = world.send(0, request, body)
            #expect(Int(response.status) == status && response.message.contains(message), "\(response)")
        }
    }

    @Test("Every field has a limit, and the error names it")
    mutating func bounds() {
        func texts(_ prefix: String, _ count: Int) -> String {
            (0..<count).map { "\"\(prefix)\($0)\"" }.joined(separator: ",")
        }
        func members(_ count: Int) -> String { (0..<count).map { "\"m\($0)\":1" }.joined(separator: ",") }
        #expect(register(0, "a", #"{"available_resources":[\#(texts("r", 1_001))]}"#).message.contains("at most 1000"))
        #expect(register(0, "a", #"{"public_profile":{\#(members(257))}}"#).message.contains("at most 256 fields"))
        #expect(
            register(0, "a", #"{"metadata":{\#(members(257))}}"#).message.contains(
                "metadata: may have at most 256 fields"))
        let full = #"{"available_resources":[\#(texts("r", 1_000))],"public_profile":{\#(members(256))}}"#
        #expect(register(0, "a", full).status == 201)
        #expect(world.send(0, .patch("/api/agents/a"), #"{"public_profile":{"n":1}}"#).status == 400)
        #expect(world.send(0, .patch("/api/agents/a"), #"{"public_profile":{"n":1,"m1":null}}"#).status == 200)
        let sets = ["current_activities", "room_participation", "available_resources", "capabilities"]
        let all = sets.map { "\"\($0)\":[\(texts("n", 1_000))]" }.joined(separator: ",")
        let response = register(0, "a", "{\(all)}")
        #expect(
            response.status == 413 && response.message.contains("fields would change, and one request may change 4000"))
        #expect(world.send(0, .get("/api/agents/a")).text.contains(#""r999""#), "all or nothing")
        let long = String(repeating: "x", count: 1_025)
        #expect(register(0, long).status == 400)
        for request in [
            Request.get("/api/agents/no"), .patch("/api/agents/no"), .delete("/api/agents/no"),
            .post("/api/agents/no/heartbeat"), .get("/compat/registry/agents/no"),
            .post("/compat/registry/agents/no/heartbeat"),
        ] {
            let response = world.send(0, request, "{}")
            #expect(response.status == 404 && response.message.hasPrefix("unknown agent no; register it with PUT"))
        }
    }
}
