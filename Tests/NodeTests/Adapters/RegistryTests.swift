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

@Suite("The registry")
struct RegistryTests {
    private var world = NodeWorld(clocksAheadMs: [0, 0])

    private mutating func register(_ i: Int, _ body: String) -> TestResponse {
        world.send(i, .post("/compat/registry/agents"), body)
    }

    private mutating func names(
        _ i: Int, type: String? = nil, status: String? = nil, capability: String? = nil, cursor: String? = nil,
        limit: Int = 100
    ) -> [String] {
        world.send(
            i,
            .get(
                "/compat/registry/agents",
                query: ["type": type, "status": status, "capability": capability, "cursor": cursor, "limit": limit])
        ).list.compactMap { $0["name"] as? String }
    }

    private mutating func leastBusy(_ i: Int, _ capability: String? = nil, key: String? = nil) -> String? {
        world.send(i, .get("/compat/registry/least-busy", query: ["capability": capability, "key": key])).object["name"]
            as? String
    }

    @Test("A registration has exactly the specified fields, and capabilities are stored unchanged")
    mutating func layout() {
        let made = register(
            0,
            #"{"name":"w","agent_type":"coder","capabilities":[{"name":"y","metadata":{"v":1.0}},"x"],"metadata":{"m":[1]}}"#
        )
        #expect(made.status == 201)
        let time = "2025-02-19T21:20:30.123Z"
        #expect(
            made.text
                == #"{"name":"w","agent_type":"coder","capabilities":["x",{"name":"y","metadata":{"v":1.0}}],"status":"active","#
                + #""metadata":{"m":[1]},"registered_at":"\#(time)","last_heartbeat":"\#(time)","message_count":0,"#
                + #""claimed_tasks":0}"#)
        #expect(world.send(0, .get("/api/agents/w")).text.contains(#""metadata":{"m":[1]}"#), "one document, two views")
        #expect(world.announced(0, "AgentLifecycle").count == 1)
        world.pass(milliseconds: 1_000)
        let again = register(0, #"{"name":"w","capabilities":["x"],"description":"d"}"#)
        #expect(again.status == 200 && again.text.contains(#""agent_type":"coder","capabilities":["x"],"#))
        #expect(again.text.contains(#""registered_at":"2025-02-19T21:20:31.123Z""#))
        #expect(again.text.contains(#""description":"d","metadata":{"m":[1]}"#))
        #expect(world.announced(0, "AgentLifecycle").count == 1, "it was introduced already")
    }

    @Test("An agent with a manifest is in the registry too, and registering it is no second introduction")
    mutating func bothViews() {
        _ = world.send(0, .put("/api/agents/m"), #"{"available_resources":["x"],"status":"pondering"}"#)
        #expect(names(0, capability: "x") == ["m"] && names(0, status: "pondering") == ["m"])
        #expect(register(0, #"{"name":"m","agent_type":"t"}"#).status == 201)
        #expect(world.announced(0, "AgentLifecycle").count == 1)
        #expect(world.send(0, .get("/compat/registry/agents/m")).text.contains(#""status":"pondering""#))
        #expect(world.findAgents(0, resource: "x") == ["m"])
    }

    @Test("Only the first heartbeat is written")
    mutating func heartbeats() {
        _ = register(0, #"{"name":"w"}"#)
        let first = world.send(0, .post("/compat/registry/agents/w/heartbeat"))
        #expect(first.status == 200 && !first.stamp.isEmpty)
        for laterMs: UInt64 in [1, 9_999, 10_000] {
            world.pass(milliseconds: laterMs)
            let before = world.nodes[0].engine.kernel.cluster.log.end
            let response = world.send(0, .post("/compat/registry/agents/w/heartbeat"))
            #expect(response.status == 200 && world.nodes[0].engine.kernel.cluster.log.end == before)
            #expect(response.stamp.isEmpty)
        }
        #expect(world.send(0, .get("/api/agents/w")).text.contains(#""last_seen_at":"2025-02-19T21:20:50.123Z""#))
    }

    @Test("An agent is offline after 300 seconds without a heartbeat and active at the next, and that is published")
    mutating func offline() {
        world.link(0, 1)
        _ = register(0, #"{"name":"w","status":"busy","capabilities":["x"]}"#)
        world.deliver()
        world.pass(milliseconds: 300_000)
        for i in 0...1 { #expect(names(i, status: "busy") == ["w"] && names(i, status: "offline").isEmpty) }
        world.pass(milliseconds: 1)
        for i in 0...1 {
            #expect(names(i, status: "offline") == ["w"] && names(i, status: "busy").isEmpty)
            #expect(world.send(i, .get("/compat/registry/agents/w")).object["status"] as? String == "offline")
            #expect(world.send(i, .get("/compat/registry/least-busy?capability=x")).status == 404)
            #expect(names(i, capability: "x") == ["w"] && world.findAgents(i, status: "busy") == ["w"])
        }
        #expect(world.send(1, .post("/compat/registry/agents/w/heartbeat")).text.contains(#""status":"active""#))
        world.deliver()
        for i in 0...1 { #expect(names(i, status: "active") == ["w"] && names(i, status: "offline").isEmpty) }
        let told = world.announced(0, "AgentStatusUpdates")
        #expect(told.map { $0["new_status"] as? String } == ["active"])
    }

    @Test("A connected agent is offline only if it reports that itself")
    mutating func connected() {
        world.link(0, 1)
        _ = register(0, #"{"name":"w"}"#)
        world.feed(.sessionOpened(SessionID(5), by: Credential("w", .loopback)), [], to: 0)
        world.deliver()
        world.pass(milliseconds: 400_000)
        // A node that stood still for so long closes its links.
        for i in 0...1 { world.feed(.tick, [], to: i) }
        world.deliver()
        world.link(0, 1)
        for i in 0...1 { #expect(names(i, status: "active") == ["w"]) }
        #expect(
            world.send(0, .post("/compat/registry/agents/w/status"), #"{"status":"offline"}"#).text.contains(
                #""status":"offline""#))
        world.deliver()
        for i in 0...1 { #expect(names(i, status: "offline") == ["w"]) }
        #expect(
            world.send(1, .post("/compat/registry/agents/w/status"), #"{"status":"idle"}"#).text.contains(
                #""status":"idle""#))
        world.deliver()
        #expect(names(0, status: "idle") == ["w"])
        #expect(
            world.send(0, .post("/compat/registry/agents/w/status"), #"{"status":"odd"}"#).message.contains(
                #"expected one of active, idle, busy, offline, found "odd""#))
        #expect(
            world.send(0, .post("/compat/registry/agents/w/status"), "{}").message.contains(
                "status: required, one of active, idle, busy, offline"))
    }

    @Test("Agents are filtered by type, status and capability together, page by page")
    mutating func finding() {
        _ = register(0, #"{"name":"b","agent_type":"coder","capabilities":["x"],"status":"idle"}"#)
        _ = register(0, #"{"name":"a","agent_type":"coder","capabilities":["x","y"]}"#)
        _ = register(0, #"{"name":"c","agent_type":"judge","capabilities":["x"]}"#)
        #expect(names(0) == ["a", "b", "c"] && names(0, cursor: Page<Name>.cursor(at: "a"), limit: 1) == ["b"])
        #expect(names(0, type: "coder") == ["a", "b"] && names(0, type: "coder", status: "active") == ["a"])
        #expect(names(0, capability: "y") == ["a"] && names(0, type: "judge", capability: "y").isEmpty)
    }

    @Test("Least busy prefers agents that are not busy, then the fewest waiting messages, then the fewest in total")
    mutating func load() {
        world.link(0, 1)
        for (name, status) in [("a", "busy"), ("b", "active"), ("c", "idle"), ("d", "offline")] {
            _ = register(0, #"{"name":"\#(name)","status":"\#(status)","capabilities":["x"]}"#)
        }
        func send(_ world: inout NodeWorld, _ to: String) {
            let message =
                #"{"sender":"s","receiver":"\#(to)","message_type":"query","content":1}"#
            #expect(world.send(0, .post("/api/bus/messages"), message).status == 201)
        }
        send(&world, "b")
        world.deliver()
        for i in 0...1 { #expect(leastBusy(i, "x") == "c") }
        send(&world, "c")
        send(&world, "c")
        world.deliver()
        for i in 0...1 { #expect(leastBusy(i, "x") == "b") }
        #expect(
            world.send(0, .get("/compat/registry/least-busy?capability=x")).text.hasSuffix(
                #""message_count":1,"claimed_tasks":0,"waiting_messages":1}"#))
        // Messages that were taken are no longer pending, but they still count towards the agent's load.
        _ = world.take(0, "c")
        world.deliver()
        #expect(leastBusy(0, "x") == "c")
        _ = world.take(0, "b")
        world.deliver()
        #expect(leastBusy(0, "x") == "b")
        for name in ["b", "c"] { _ = world.send(0, .delete("/api/agents/\(name)")) }
        #expect(leastBusy(0, "x") == "a", "a busy one is better than none")
        let nobody = world.send(0, .get("/compat/registry/least-busy?capability=z"))
        #expect(nobody.status == 404 && nobody.message.hasPrefix("no agent with the capability z is available"))
    }

    @Test(
        "A key breaks ties the same way at every node; keys are spread, and a new agent moves only its own keys")
    mutating func ties() {
        world.link(0, 1)
        for n in 0..<8 { _ = register(0, #"{"name":"w\#(n)","capabilities":["x"]}"#) }
        world.deliver()
        let keys = (0..<64).map { "key-\($0)" }
        let before = keys.map { leastBusy(0, "x", key: $0) }
        #expect(before == keys.map { leastBusy(1, "x", key: $0) })
        #expect(Set(before).count == 8)
        _ = register(1, #"{"name":"w8","capabilities":["x"]}"#)
        let after = keys.map { leastBusy(1, "x", key: $0) }
        #expect(zip(before, after).allSatisfy { $0 == $1 || $1 == "w8" } && after.contains("w8"))
    }

    @Test(
        "An invalid request is refused with the reason",
        arguments: [
            ("{}", 400, "name: required"), (#"{"name":7}"#, 400, "name: expected a string of 1 to 1024 bytes"),
            (#"{"name":"w","status":"odd"}"#, 400, "status: expected one of active, idle, busy, offline"),
            (#"{"name":"w","description":7}"#, 400, "description: expected a string, found the number 7"),
            (#"{"name":"w","metadata":[]}"#, 400, "metadata: expected an object, found an array"),
            (#"{"name":"w","owner":"z"}"#, 400, "owner: unknown field"),
            (#"{"name":"w","agent_type":""}"#, 400, "agent_type: expected a string of 1 to 1024 bytes"),
        ])
    mutating func refusals(body: String, status: Int, message: String) {
        let response = register(0, body)
        #expect(Int(response.status) == status && response.message.contains(message), "\(response)")
        #expect(world.send(0, .post("/compat/registry/agents"), by: "v", #"{"name":"w"}"#).status == 403)
        #expect(
            world.send(0, .post("/compat/registry/agents"), by: "v", "{}").status == 201,
            "whoever asks need not name itself")
    }
}
