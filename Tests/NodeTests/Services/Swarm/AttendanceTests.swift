import CRDT
import Gossip
import Testing

@testable import Engine
@testable import JSON
@testable import NodeCore

/// Three nodes with the chat `c`. Its members can all translate, and none is connected.
private struct Lab {
    static let members: [Name] = ["ada", "bob", "cyd"]
    /// Long enough to detect a failure, and for the time to reconnect.
    static let absenceMs = Presence.reconnectMs + 4_000

    var world = NodeWorld(clocksAheadMs: [], profile: .fast)
    private var sessions: [Name: (id: UInt64, node: Int)] = [:]
    private var lastSession: UInt64 = 100

    init(nodes: Int = 3) {
        world.hasNetwork = true
        for _ in 0..<nodes { world.add(profile: .fast) }
        createChat()
    }

    /// One node with a disk.
    static func durable() throws -> Lab {
        var world = NodeWorld(clocksAheadMs: [], profile: .fast)
        world.hasNetwork = true
        try world.addWithStore(profile: .fast)
        return Lab(world)
    }

    private init(_ world: NodeWorld) {
        self.world = world
        createChat()
    }

    private mutating func createChat() {
        world.run(milliseconds: 2_000)
        for agent in Self.members { register(agent) }
        let created = call(.post("/api/chats"), by: "ada", #"{"id":"c","participants":["bob","cyd"]}"#)
        #expect(created.status == 201, "\(created.text)")
        setRules(#"{"slot_ms":3600000}"#)
    }

    @discardableResult
    mutating func call(_ request: Request, by agent: Name? = nil, at node: Int = 0, _ body: String = "") -> TestResponse
    {
        world.forget(node, 7)
        world.begin(request, by: agent, body, at: node)
        world.deliver()
        for _ in 0..<400 where world.responses(node).isEmpty { world.run(milliseconds: 20) }
        return world.responses(node).last ?? TestResponse(status: 0, text: "no response", tick: nil)
    }

    mutating func register(_ agent: Name) {
        call(.put("/api/agents/\(agent.text)"), #"{"capabilities":["translate"]}"#)
    }
    mutating func setRules(_ rules: String) { #expect(call(.patch("/api/chats/c/speaker"), rules).status == 200) }

    mutating func connect(_ agent: Name, at node: Int = 0) {
        lastSession += 1
        sessions[agent] = (lastSession, node)
        world.open(lastSession, at: node)
        world.sendText(lastSession, #"{"type":"identify","agent_id":"\#(agent)"}"#, to: node)
        world.deliver()
    }

    mutating func crash(_ agent: Name) {
        if let (id, node) = sessions[agent] { world.close(id, at: node) }
        world.deliver()
    }

    @discardableResult
    mutating func ask(_ agent: Name, at node: Int = 0, _ body: String = "") -> TestResponse {
        call(.post("/api/chats/c/speaker/request"), by: agent, at: node, body)
    }

    mutating func release(_ agent: Name, at node: Int = 0) {
        #expect(call(.post("/api/chats/c/speaker/release"), by: agent, at: node).status == 200)
    }

    /// The speaker, or "-", and then the queue.
    mutating func turn(at node: Int = 0) -> [String] {
        let shown = call(.get("/api/chats/c/speaker"), at: node).object
        return [shown["current_speaker"] as? String ?? "-"] + (shown["queue"] as? [String] ?? [])
    }

    /// The agents that a search finds. The lookup of single agents must agree with it.
    mutating func present(at node: Int = 0) -> [String] {
        func ids(alive: String) -> [String] {
            call(.get("/api/agents", query: ["alive": alive]), at: node).list.compactMap { $0["agent_id"] as? String }
        }
        let (found, absent) = (ids(alive: "true"), ids(alive: "false"))
        for agent in found + absent {
            let status = call(.get("/compat/registry/agents/\(agent)"), at: node).object["status"] as? String
            #expect((status == "offline") == absent.contains(agent), "\(agent) by another way")
        }
        return found
    }

    mutating func reputation(of agent: Name) -> Int? {
        call(.get("/api/agents/\(agent.text)")).object["reputation"] as? Int
    }
}

@Suite("An agent is present")
struct PresentAgentTests {
    @Test("for ten seconds after its connection, and again by a heartbeat or a registration")
    func connections() {
        var lab = Lab()
        for agent in ["ada", "bob"] as [Name] {
            lab.connect(agent, at: 1)
            lab.crash(agent)
        }
        lab.world.run(milliseconds: Presence.reconnectMs - 1)
        for node in 0..<3 { #expect(lab.present(at: node) == ["ada", "bob", "cyd"]) }
        lab.world.run(milliseconds: 2)
        for node in 0..<3 { #expect(lab.present(at: node) == ["cyd"]) }
        #expect(lab.call(.get("/api/least-busy-agent?capability=translate")).object["agent_id"] as? String == "cyd")

        lab.call(.post("/api/agents/ada/heartbeat"), at: 2)
        lab.register("bob")
        for node in 0..<3 { #expect(lab.present(at: node) == ["ada", "bob", "cyd"]) }
    }

    @Test("not by a heartbeat or a registration from the time of a connection that has ended")
    func heartbeatsWhileConnected() {
        var lab = Lab()
        lab.connect("ada", at: 1)
        lab.call(.post("/api/agents/ada/heartbeat"), at: 2)
        lab.connect("dee", at: 1)
        lab.register("dee")
        lab.crash("ada")
        lab.crash("dee")
        lab.world.run(milliseconds: Presence.reconnectMs + 1)
        #expect(lab.present() == ["bob", "cyd"])
    }

    @Test("on its own side of a partition, and everywhere after the heal")
    func partition() {
        var lab = Lab()
        for (node, agent) in Lab.members.enumerated() { lab.connect(agent, at: node) }
        lab.world.cutOff = [2]
        lab.world.run(milliseconds: Lab.absenceMs)
        #expect(lab.present(at: 0) == ["ada", "bob"] && lab.present(at: 2) == ["cyd"])
        lab.world.cutOff = []
        lab.world.run(milliseconds: 5_000)
        for node in 0..<3 { #expect(lab.present(at: node) == ["ada", "bob", "cyd"]) }
    }

    @Test("while a gateway is, if it is a prompt agent")
    func promptAgent() {
        var lab = Lab(nodes: 1)
        #expect(lab.call(.put("/api/prompt-agents/poet"), #"{"model":"m"}"#).status == 201)
        #expect(!lab.present().contains("poet"))
        lab.call(.put("/api/agents/gate"), #"{"capabilities":["llm"]}"#)
        lab.connect("gate")
        lab.crash("gate")
        #expect(lab.present().contains("poet"))
        lab.world.run(milliseconds: Presence.reconnectMs + 1)
        #expect(!lab.present().contains("poet"))
    }

    @Test("without a write for each connection")
    func writes() {
        var lab = Lab(nodes: 1)
        lab.connect("ada")
        lab.crash("ada")
        let before = lab.world.nodes[0].engine.kernel.documents.hash
        for _ in 0..<20 {
            lab.connect("ada")
            lab.crash("ada")
        }
        #expect(lab.world.nodes[0].engine.kernel.documents.hash == before)
    }
}

@Suite("Turns follow presence")
struct AttendanceTests {
    @Test("A crashed holder loses the turn, a crashed waiter its place, and neither any reputation")
    func crashes() {
        var lab = Lab()
        for (node, agent) in Lab.members.enumerated() { lab.connect(agent, at: node) }
        let token = lab.ask("ada").object["token"] as? Int ?? 0
        lab.ask("bob")
        lab.ask("cyd")
        let before = lab.reputation(of: "ada")
        lab.crash("bob")
        lab.crash("ada")
        lab.world.run(milliseconds: Presence.reconnectMs - 1)
        #expect(lab.turn() == ["ada", "bob", "cyd"])
        lab.world.run(milliseconds: 100)
        #expect(lab.turn() == ["cyd"])
        #expect(lab.call(.post("/api/chats/c/messages"), by: "ada", #"{"content":1,"token":\#(token)}"#).status == 409)
        #expect(lab.reputation(of: "ada") == before)
    }

    @Test("A turn that expires just after its holder's crash costs no reputation")
    func crashBeforeExpiry() {
        var lab = Lab(nodes: 1)
        lab.setRules(#"{"slot_ms":1000}"#)
        let before = lab.reputation(of: "ada") ?? 0
        for agent in ["ada", "bob"] as [Name] {
            lab.connect(agent)
            lab.ask(agent)
        }
        lab.crash("ada")
        lab.world.run(milliseconds: 3_000)
        #expect(lab.turn() == ["-"] && lab.reputation(of: "ada") == before)
        #expect(lab.reputation(of: "bob") ?? 0 < before)
    }

    @Test("A holder that reconnects at another node keeps the turn")
    func reconnection() {
        var lab = Lab()
        lab.connect("ada", at: 1)
        lab.ask("ada")
        lab.crash("ada")
        lab.world.run(milliseconds: Presence.reconnectMs / 2)
        lab.connect("ada", at: 2)
        lab.world.run(milliseconds: Lab.absenceMs)
        #expect(lab.turn() == ["ada"])
    }

    @Test("A request keeps an agent present until it connects, and then its crash is noticed")
    func requestBeforeConnection() {
        var lab = Lab()
        lab.connect("ada")
        lab.crash("ada")
        lab.ask("ada", at: 1)
        lab.world.run(milliseconds: Lab.absenceMs)
        #expect(lab.turn() == ["ada"])
        lab.connect("ada", at: 2)
        lab.crash("ada")
        lab.world.run(milliseconds: Lab.absenceMs)
        #expect(lab.turn() == ["-"])
    }

    @Test("A request that is decided after its agent's crash does not keep the agent present", arguments: 0..<3)
    func requestOvertakenByCrash(node: Int) {
        var lab = Lab()
        lab.connect("ada", at: node)
        lab.world.lostFrames = [0: [.forward], 1: [.forward], 2: [.forward]]
        lab.world.begin(.post("/api/chats/c/speaker/request"), by: "ada", "", at: node, id: 9)
        lab.world.deliver()
        lab.crash("ada")
        lab.world.lostFrames = [:]
        lab.world.run(milliseconds: Presence.reconnectMs / 2)
        #expect(lab.turn() == ["ada"])
        lab.world.run(milliseconds: Presence.reconnectMs)
        #expect(lab.turn() == ["-"])
    }

    @Test("Each side of a partition skips the agents of the other, which keep their places", arguments: [true, false])
    func partition(areConnected: Bool) {
        var lab = Lab()
        for (agent, node) in [("ada", 0), ("cyd", 2), ("bob", 1)] as [(Name, Int)] {
            if areConnected { lab.connect(agent, at: node) }
            lab.ask(agent, at: node)
        }
        lab.world.cutOff = [2]
        lab.world.run(milliseconds: Lab.absenceMs)
        #expect(lab.turn(at: 2) == ["cyd", "bob"] && lab.turn(at: 0) == ["ada", "cyd", "bob"])
        lab.release("ada")
        #expect(lab.turn(at: 0) == ["bob", "cyd"])
    }

    @Test("A strict turn stays with a holder beyond a partition, and ends once its absence is certain")
    func strict() {
        var lab = Lab()
        lab.setRules(#"{"strict":true}"#)
        for (agent, node) in [("cyd", 2), ("ada", 0)] as [(Name, Int)] {
            lab.connect(agent, at: node)
            lab.ask(agent, at: node)
        }
        lab.world.cutOff = [2]
        lab.world.run(milliseconds: Lab.absenceMs)
        #expect(lab.turn() == ["cyd", "ada"])
        lab.world.cutOff = []
        lab.world.run(milliseconds: 5_000)
        #expect(lab.turn() == ["cyd", "ada"])
        lab.crash("cyd")
        lab.world.run(milliseconds: Lab.absenceMs)
        #expect(lab.turn() == ["ada"])
    }

    @Test("A moderator can call on a silent agent, but not on one that has crashed or is offline")
    func moderator() {
        var lab = Lab(nodes: 1)
        lab.setRules(#"{"moderator":"ada"}"#)
        lab.connect("bob")
        lab.crash("bob")
        lab.call(.patch("/api/agents/ada"), #"{"status":"offline"}"#)
        lab.world.run(milliseconds: PresenceRecord.heartbeatTimeoutMs + 1)
        #expect(lab.ask("ada").message.contains("ada has the status offline"))
        let grant = Request.post("/api/chats/c/speaker/grant")
        #expect(lab.call(grant, #"{"agent_id":"bob"}"#).message.contains("bob is not present"))
        #expect(lab.call(grant, #"{"agent_id":"cyd"}"#).status == 200)
        lab.world.run(milliseconds: Lab.absenceMs)
        #expect(lab.turn() == ["cyd"])
    }

    @Test("A request waits for the turn at any node", arguments: [false, true])
    func waiting(isStrict: Bool) {
        var lab = Lab()
        lab.setRules(#"{"strict":\#(isStrict)}"#)
        #expect(lab.ask("ada", #"{"wait_ms":60000}"#).object["granted"] as? Bool == true)
        let timedOut = lab.ask("bob", at: 1, #"{"wait_ms":500}"#).object
        #expect(timedOut["granted"] as? Bool == false && timedOut["position"] as? Int == 1)
        for (agent, node) in [("bob", 1), ("cyd", 0)] as [(Name, Int)] {
            lab.world.begin(.post("/api/chats/c/speaker/request"), by: agent, #"{"wait_ms":60000}"#, at: node, id: 9)
        }
        lab.world.run(milliseconds: 6_000)
        #expect(lab.world.responses(0, to: 9).isEmpty && lab.world.responses(1, to: 9).isEmpty)

        lab.release("ada", at: 2)
        lab.world.run(milliseconds: 500)
        #expect(lab.world.responses(1, to: 9).map { $0.object["granted"] as? Bool } == [true])
        #expect(lab.world.responses(0, to: 9).isEmpty)

        // Leaving the queue ends the wait, which does not ask again.
        lab.release("cyd", at: 2)
        #expect(lab.world.responses(0, to: 9).map { $0.object["granted"] as? Bool } == [false])
        #expect(lab.turn() == ["bob"])
    }

    @Test("A waiting request keeps its agent present without its connection, until it ends", arguments: 0..<3)
    func waitingWithoutConnection(node: Int) {
        var lab = Lab()
        lab.ask("ada")
        for (agent, id) in [("bob", 9), ("cyd", 10)] as [(Name, UInt64)] {
            lab.connect(agent, at: 2)
            lab.world.begin(.post("/api/chats/c/speaker/request"), by: agent, #"{"wait_ms":60000}"#, at: node, id: id)
            lab.world.run(milliseconds: 100)
            lab.crash(agent)
        }
        lab.world.feed(.requestAbandoned(RequestID(10)), [], to: node)
        lab.world.run(milliseconds: Lab.absenceMs)
        #expect(lab.turn() == ["ada", "bob"])
        lab.release("ada")
        lab.world.run(milliseconds: 500)
        #expect(lab.world.responses(node, to: 9).map { $0.object["granted"] as? Bool } == [true])
        lab.world.run(milliseconds: Lab.absenceMs)
        #expect(lab.turn() == ["-"])
    }

    @Test("A waiting request that the node has refused keeps its agent present no longer")
    func waitingOnFullDisk() throws {
        var lab = try Lab.durable()
        lab.ask("ada")
        lab.connect("bob")
        lab.world.begin(.post("/api/chats/c/speaker/request"), by: "bob", #"{"wait_ms":3000}"#, at: 0, id: 9)
        lab.world.run(milliseconds: 1_000)
        lab.world.fullDisks = [0]
        lab.register("dee")
        lab.world.run(milliseconds: 3_000)
        #expect(lab.world.responses(0, to: 9).map(\.status) == [507])
        lab.world.fullDisks = []
        lab.crash("bob")
        lab.world.run(milliseconds: Lab.absenceMs)
        #expect(lab.turn() == ["ada"] && !lab.present().contains("bob"))
    }
}
