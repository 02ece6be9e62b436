import CRDT
import Gossip
import Testing

@testable import Agents
@testable import Chats
@testable import Engine
@testable import JSON
@testable import NodeCore
@testable import Queues
@testable import Replies
@testable import SoormaRegistry
@testable import SoormaTracker

@Suite("Soorma: the registry of agents")
struct SoormaRegistryTests {
    private var world = NodeWorld(clocksAheadMs: [0, 0])

    private mutating func register(_ i: Int, _ body: String) -> TestResponse { world.soorma(i, .registerAgent, body) }

    private mutating func agents(
        _ i: Int, id: String? = nil, name: String? = nil, consumed: String? = nil, produced: String? = nil,
        expired: Bool = false
    ) -> [[String: Any]] {
        let response = world.soorma(
            i,
            .agents(
                id: id, name: name, consumedEvent: consumed, producedEvent: produced, includeExpired: expired))
        let list = response.object["agents"] as? [[String: Any]] ?? []
        #expect(response.status == 200 && response.object["count"] as? Int == list.count)
        return list
    }

    private mutating func ids(
        _ i: Int, name: String? = nil, consumed: String? = nil, produced: String? = nil, expired: Bool = false
    ) -> [String] {
        agents(i, name: name, consumed: consumed, produced: produced, expired: expired)
            .compactMap { $0["agentId"] as? String }
    }

    /// As SDK 0.9 sends it.
    private static let new = #"{"eventName":"in","topic":"action-requests","description":"","payloadSchemaName":null}"#
    private static let capability =
        #"{"taskName":"t","description":"d","consumedEvent":\#(new),"producedEvents":[{"eventName":"out"}],"x":1.0}"#
    private static let agent =
        #"{"agent":{"agentId":"w","name":"W:1.2.0","description":"does","capabilities":[\#(capability)],"#
        + #""consumedEvents":["in","more"],"producedEvents":null,"team":["a"]}}"#

    @Test("An SDK's registration is stored unchanged, and other protocols see an ordinary agent")
    mutating func oneDocument() {
        world.link(0, 1)
        let made = register(0, Self.agent)
        #expect(made.status == 200 && !made.stamp.isEmpty)
        #expect(made.text == #"{"agentId":"w","success":true,"message":"Registered."}"#)
        world.deliver()
        let shown = world.soorma(
            1,
            .agents(id: "w", name: nil, consumedEvent: nil, producedEvent: nil, includeExpired: false))
        #expect(
            shown.text
                == #"{"agents":[{"agentId":"w","name":"W:1.2.0","description":"does","capabilities":[\#(Self.capability)],"#
                + #""consumedEvents":["in","more"],"producedEvents":["out"],"team":["a"]}],"count":1}"#)
        let manifest = world.send(1, .get("/api/agents/w")).text
        let metadata = #"{"consumedEvent":\#(Self.new),"producedEvents":[{"eventName":"out"}],"x":1.0}"#
        #expect(manifest.contains(#""capabilities":[{"name":"t","description":"d","metadata":\#(metadata)}]"#))
        #expect(manifest.contains(#""public_profile":{"name":"W"}"#) && !manifest.contains("team"))
        let registration = world.send(1, .get("/compat/registry/agents/w")).text
        #expect(registration.contains(#""agent_type":"soorma""#) && registration.contains(#""description":"does""#))
        #expect(world.findAgents(1, capability: "t") == ["w"])
        let told = world.announced(1, "AgentLifecycle")
        #expect(told.count == 1 && told.first?["type"] as? String == "AgentIntroduced")
    }

    @Test("Registering again replaces the registration, and publishes no second introduction")
    mutating func again() {
        _ = register(0, Self.agent)
        let again = register(
            0, #"{"agent":{"agentId":"w","name":"V","description":"","capabilities":[],"consumedEvents":[]}}"#)
        #expect(again.status == 200 && again.text.contains("Registered again"))
        let shown = agents(0).first ?? [:]
        #expect(shown["name"] as? String == "V" && (shown["capabilities"] as? [Any])?.isEmpty == true)
        #expect(shown["team"] == nil && (shown["consumedEvents"] as? [String])?.isEmpty == true)
        #expect(ids(0, consumed: "in").isEmpty && ids(0, name: "W").isEmpty && ids(0, name: "V") == ["w"])
        #expect(world.announced(0, "AgentLifecycle").count == 1)
        #expect(world.send(0, .get("/api/agents/w")).text.contains(#""public_profile":{"name":"V"}"#))
    }

    @Test("A profile name that another client set is kept, and so is the agent's type")
    mutating func othersStay() {
        _ = world.send(0, .put("/api/agents/w"), #"{"public_profile":{"name":"Wanda"}}"#)
        _ = world.send(0, .post("/compat/registry/agents"), #"{"name":"w","agent_type":"coder"}"#)
        _ = register(0, Self.agent)
        #expect(world.send(0, .get("/api/agents/w")).text.contains("Wanda"))
        #expect(world.send(0, .get("/compat/registry/agents/w")).text.contains(#""agent_type":"coder""#))
    }

    @Test("Capabilities of SDK 0.7, whose events are strings, are returned unchanged and can be searched")
    mutating func oldCapabilities() {
        let old = #"{"taskName":"t","description":"","consumedEvent":"in","producedEvents":["out"]}"#
        _ = register(0, #"{"agent":{"agentId":"w","name":"W","description":"","capabilities":[\#(old),\#(old)]}}"#)
        let response = world.soorma(
            0, .agents(id: nil, name: nil, consumedEvent: "in", producedEvent: "out", includeExpired: false))
        #expect(
            response.text.contains(
                #""capabilities":[\#(old),\#(old)],"consumedEvents":["in"],"producedEvents":["out"]"#))
    }

    @Test("The flat form and Python's spelling are accepted too")
    mutating func flat() {
        let made = register(
            0,
            #"{"agent_id":"w","name":"W","agent_type":"planner","capabilities":["x"],"events_consumed":["in"],"#
                + #""events_produced":["out"],"metadata":{"k":1}}"#)
        #expect(made.status == 200)
        let placeholder =
            #"{"taskName":"x","description":"Capability: x","consumedEvent":{"eventName":"unknown","topic":"#
            + #""action-requests","description":"Placeholder event for capability: x"},"producedEvents":[]}"#
        let text = world.soorma(
            0, .agents(id: "w", name: nil, consumedEvent: nil, producedEvent: nil, includeExpired: false)
        ).text
        #expect(text.contains(#""capabilities":[\#(placeholder)],"consumedEvents":["in"],"producedEvents":["out"]"#))
        let registration = world.send(0, .get("/compat/registry/agents/w")).text
        #expect(registration.contains(#""agent_type":"planner","capabilities":["x"]"#))
        #expect(registration.contains(#""metadata":{"k":1}"#))
        #expect(ids(0, consumed: "unknown").isEmpty && ids(0, consumed: "in") == ["w"])
    }

    @Test("Agents of other protocols have all fields that SDKs require, and changes to an SDK's agent are visible")
    mutating func otherProtocols() {
        _ = world.send(
            0, .put("/api/agents/m"),
            #"{"capabilities":["b",{"name":"a","metadata":{"consumedEvent":"in","v":2}},"#
                + #"{"name":"c","metadata":{"consumed_event":{"eventName":"e"}}}]}"#
        )
        let shown = agents(0, name: "m").first ?? [:]
        #expect(shown["name"] as? String == "m" && shown["description"] as? String == "")
        let capabilities = shown["capabilities"] as? [[String: Any]] ?? []
        #expect(capabilities.compactMap { $0["taskName"] as? String } == ["a", "b", "c"])
        for one in capabilities {
            let event = one["consumedEvent"] as? [String: Any]
            #expect(event?["eventName"] is String && event?["topic"] is String && event?["description"] is String)
            #expect(one["description"] is String && one["producedEvents"] is [Any])
        }
        #expect(capabilities.first?["v"] as? Int == 2 && shown["consumedEvents"] as? [String] == ["in", "e"])
        #expect(ids(0, consumed: "e") == ["m"] && ids(0, name: "m", consumed: "nothing").isEmpty)

        _ = register(0, Self.agent)
        _ = world.send(0, .post("/compat/registry/agents"), #"{"name":"w","capabilities":["z"],"description":"else"}"#)
        let changed = agents(0, id: "w").first ?? [:]
        #expect((changed["capabilities"] as? [[String: Any]])?.compactMap { $0["taskName"] as? String } == ["z"])
        #expect(changed["description"] as? String == "else" && changed["name"] as? String == "W:1.2.0")
    }

    @Test("Agents are found by id, by name with and without version, and by events; all conditions must match")
    mutating func finding() {
        _ = register(0, Self.agent)
        _ = register(0, #"{"agent":{"agentId":"v","name":"W:2","description":"","producedEvents":["out"]}}"#)
        _ = world.send(0, .put("/api/agents/W"), "{}")
        #expect(ids(0) == ["W", "v", "w"])
        #expect(ids(0, name: "W") == ["W", "v", "w"] && ids(0, name: "W:2") == ["v"] && ids(0, name: "w").isEmpty)
        #expect(ids(0, consumed: "more") == ["w"] && ids(0, produced: "out") == ["v", "w"])
        #expect(ids(0, name: "W:2", produced: "out") == ["v"] && ids(0, name: "W", consumed: "in") == ["w"])
        #expect(agents(0, id: "w", name: "W").count == 1 && agents(0, id: "w", name: "V").isEmpty)
    }

    @Test("After 300 s without a heartbeat an agent is hidden by default, unless it has an open session")
    mutating func expiry() {
        world.link(0, 1)
        _ = register(0, Self.agent)
        _ = register(0, #"{"agent":{"agentId":"v","name":"V","description":""}}"#)
        world.feed(.sessionOpened(SessionID(5), by: Credential("v", .loopback)), [], to: 1)
        world.deliver()
        world.pass(milliseconds: 300_000)
        #expect(ids(0) == ["v", "w"])
        world.pass(milliseconds: 1)
        #expect(ids(0) == ["v"] && ids(1) == ["v"] && ids(1, expired: true) == ["v", "w"])
        #expect(world.soorma(1, .heartbeat(agent: "w")).status == 200)
        world.deliver()
        #expect(ids(0) == ["v", "w"])
    }

    @Test("Heartbeats get 200, are written only once, and get 404 for an unknown agent")
    mutating func heartbeats() {
        #expect(world.soorma(0, .heartbeat(agent: "w")).status == 404)
        _ = register(0, Self.agent)
        for (laterMs, isWritten) in [(9_999, true), (1, false), (9_998, false), (1, false)] as [(UInt64, Bool)] {
            world.pass(milliseconds: laterMs)
            let before = world.nodes[0].engine.kernel.cluster.log.end
            let response = world.soorma(0, .heartbeat(agent: "w"))
            #expect(response.status == 200 && response.text.contains(#""agentId":"w","success":true"#))
            #expect((world.nodes[0].engine.kernel.cluster.log.end > before) == isWritten)
        }
        #expect(world.send(0, .get("/api/agents/w")).text.contains(#""last_seen_at":"2025-02-19T21:20:50.122Z""#))
    }

    @Test("A removed agent is retired at every node, and a second removal does not find it")
    mutating func removal() {
        world.link(0, 1)
        _ = register(0, Self.agent)
        world.deliver()
        #expect(world.soorma(1, .removeAgent("w")).status == 204)
        world.deliver()
        #expect(world.soorma(0, .removeAgent("w")).status == 404)
        #expect(ids(0, expired: true).isEmpty && world.send(0, .get("/api/agents/w")).status == 404)
        #expect(world.announced(0, "AgentLifecycle").last?["type"] as? String == "AgentRetired")
    }

    @Test(
        "An invalid agent is refused with 422",
        arguments: [
            #"{"agent":[]}"#, #"{"agent":null}"#, #"{"agent":{"name":"W"}}"#, #"{"agent":{"agentId":"w"}}"#,
            #"{"agent":{"agentId":"","name":"W"}}"#, #"{"agent":{"agentId":"w","name":7}}"#,
            #"{"agent":{"agentId":"w","name":"W","description":1}}"#,
            #"{"agent":{"agentId":"w","name":"W","capabilities":[{}]}}"#,
            #"{"agent":{"agentId":"w","name":"W","capabilities":"x"}}"#,
            #"{"agent":{"agentId":"w","name":"W","consumedEvents":[1]}}"#,
            #"{"agent":{"agentId":"w","name":"W","producedEvents":"x"}}"#,
            #"{"agent":{"agentId":"w","agent_id":"v","name":"W"}}"#, "[]", "{",
        ])
    mutating func refusals(_ body: String) {
        let response = register(0, body)
        #expect(response.status == 422 && response.object["detail"] as? String == response.message, "\(response)")
        #expect(ids(0).isEmpty)
    }

    @Test(
        "The later registration in a partition wins, and capabilities that another protocol added are kept")
    mutating func sides() {
        world.link(0, 1)
        _ = register(0, Self.agent)
        world.deliver()
        world.unlink(0, 1)
        _ = register(0, Self.agent.replacingFirst("does", with: "did"))
        _ = world.send(1, .patch("/api/agents/w"), #"{"capabilities":["t",{"name":"extra"}],"status":"busy"}"#)
        world.link(0, 1)
        world.deliver()
        for i in [0, 1] {
            let shown = agents(i, id: "w").first ?? [:]
            #expect(shown["description"] as? String == "did")
            let names = (shown["capabilities"] as? [[String: Any]])?.compactMap { $0["taskName"] as? String }
            #expect(names == ["t", "extra"])
        }
    }
}

extension String {
    fileprivate func replacingFirst(_ old: String, with new: String) -> String {
        guard let range = firstRange(of: old) else { return self }
        return replacingCharacters(in: range, new)
    }
    private func firstRange(of text: String) -> Range<Index>? { ranges(of: text).first }
    private func replacingCharacters(in range: Range<Index>, _ new: String) -> String {
        String(self[..<range.lowerBound]) + new + String(self[range.upperBound...])
    }
}
