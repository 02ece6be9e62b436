import CRDT
import Gossip
import Testing

@testable import Engine
@testable import JSON
@testable import NodeCore
@testable import Work

@Suite("The queue of a concurrency key or an agent")
struct PermitQueueTests {
    private let tenure = PermitQueue.Tenure(node: ReplicaID(1), sinceMs: 100)

    private func permit(
        _ id: Name, _ state: Permit.State = .waiting, isStrict: Bool = false, priority: Int = 0, by node: UInt64 = 1,
        atMs: UInt64 = 100
    ) -> Permit {
        var permit = Permit()
        (permit.id, permit.state, permit.isStrict, permit.priority) = (id, state, isStrict, priority)
        (permit.node, permit.atMs) = (ReplicaID(node), atMs)
        return permit
    }

    private func queue(_ resource: Permit.Resource, _ permits: Permit...) -> PermitQueue {
        permits.reduce(into: PermitQueue(resource, "q")) { $0.insert($1) }
    }

    @Test("A permit that arrives late goes next, but does not displace the holder")
    func lateArrival() {
        var key = queue(.key, permit("b", .granted), permit("c"), permit("a"))
        #expect(key.actions(limit: 1, nil).isEmpty)
        #expect(key.count(before: permit("c")) == 2)
        key.remove(permit("b", .granted))
        #expect(key.actions(limit: 1, nil) == [.grant("a")])
    }

    @Test("After a partition, the holders of both sides finish first")
    func twoHolders() {
        #expect(queue(.key, permit("a", .granted), permit("b", .granted), permit("c")).actions(limit: 1, nil).isEmpty)
    }

    @Test("The free slots of an agent are granted by priority")
    func slots() {
        let agent = queue(.agent, permit("a", .granted), permit("b"), permit("c"), permit("d", priority: 1))
        #expect(agent.actions(limit: 3, nil) == [.grant("d"), .grant("b")])
    }

    @Test("Without a majority, a strict permit stops a key but not an agent")
    func minority() {
        let (strict, plain) = (permit("a", isStrict: true), permit("b"))
        #expect(queue(.key, strict, plain).actions(limit: 1, nil).isEmpty)
        #expect(queue(.agent, strict, plain).actions(limit: 1, nil) == [.grant("b")])
        #expect(queue(.key, strict, plain).actions(limit: 1, tenure) == [.propose("a")])
    }

    @Test("Only the latest proposal counts, and is confirmed only within the tenure that has made it")
    func proposals() {
        let (own, later) = (permit("b", .proposed), permit("c", .proposed, by: 2, atMs: 200))
        #expect(queue(.key, permit("a"), own).actions(limit: 1, tenure) == [.confirm("b")])
        #expect(queue(.key, permit("a"), own).actions(limit: 1, nil).isEmpty)
        #expect(queue(.key, own, later).actions(limit: 1, tenure) == [.propose("c")])
        #expect(queue(.key, own, permit("c", .granted)).actions(limit: 1, tenure).isEmpty)
        #expect(queue(.key, permit("b", .proposed, atMs: 99)).actions(limit: 1, tenure) == [.propose("b")])
    }
}

@Suite("Concurrency keys, limits of agents and reserved ids")
struct PermitTests {
    private static let key = #""concurrency_key":"k""#
    private var world = NodeWorld.linked(3)

    init() {
        world.hasNetwork = true
        for agent in ["boss", "ada"] { world.registerAgent(agent, at: 0) }
        world.run(milliseconds: 100)
    }

    @discardableResult
    private mutating func act(_ verb: String, _ task: String, _ more: String = "") -> TestResponse {
        defer { world.run(milliseconds: 50) }
        return world.taskResponse(2, .post("/api/tasks/\(task)/\(verb)"), #"{"agent_id":"ada"\#(more)}"#)
    }

    /// Returns the field with the claim's token.
    private mutating func claim(_ task: String) throws -> String {
        let response = act("claim", task)
        let token = try #require(response.object["token"] as? Int, "\(response.text)")
        return #","token":\#(token)"#
    }

    private mutating func postTwo(_ terms: String = key) {
        for (node, id) in ["a", "b"].enumerated() { #expect(world.postTask(node, id: id, terms).status == 201) }
    }

    @Test(
        "A task keeps its key during a retry delay and a rebuild, and leaves nothing behind", arguments: [false, true])
    mutating func retry(isStrict: Bool) throws {
        postTwo(Self.key + #","strict":\#(isStrict)"#)
        act("fail", "a", try claim("a"))
        for node in 0..<3 { world.rebuild(node) }
        #expect(act("claim", "b").message.contains("which task a holds"))
        world.run(milliseconds: 1_100)
        for task in ["a", "b"] { act("complete", task, try claim(task)) }
        world.run(milliseconds: 1_000)
        for node in world.nodes { #expect(node.core[Permits.self].all.isEmpty) }
    }

    @Test("A cancelled task keeps its key until its agent has stopped, or has had time to", arguments: [false, true])
    mutating func cancellation(isConfirmed: Bool) throws {
        postTwo()
        let token = try claim("a")
        #expect(world.taskResponse(0, .delete("/api/tasks/a")).status == 200)
        world.run(milliseconds: 25_000)
        #expect(act("claim", "b").status == 409)
        if isConfirmed { act("fail", "a", token) } else { world.run(milliseconds: 5_100) }
        #expect(act("claim", "b").status == 200)
    }

    @Test("Heartbeats keep the key of a cancelled task")
    mutating func slowStop() throws {
        postTwo()
        let token = try claim("a")
        #expect(world.taskResponse(0, .delete("/api/tasks/a")).status == 200)
        for _ in 0..<7 {
            world.run(milliseconds: 5_000)
            #expect(act("heartbeat", "a", token).status == 409)
        }
        #expect(act("claim", "b").status == 409)
        world.run(milliseconds: 10_100)
        #expect(act("claim", "b").status == 200)
    }

    @Test("Heartbeats after a timeout hold back the next task, and a retry", arguments: [1, 2])
    mutating func timeout(attempts: Int) throws {
        postTwo(Self.key + #","timeout_ms":1000,"retry_ms":0,"max_attempts":\#(attempts)"#)
        let (token, next) = (try claim("a"), attempts == 1 ? "b" : "a")
        for _ in 0..<3 {
            world.run(milliseconds: 5_000)
            #expect(act("heartbeat", "a", token).status == 409)
        }
        #expect(act("claim", next).status == 409)
        world.run(milliseconds: 10_100)
        #expect(act("claim", next).status == 200)
    }

    @Test("A key waits for an attempt that has lost its lease, although a later one has completed the task")
    mutating func earlierAttempt() throws {
        postTwo(Self.key + #","lease_ms":1000,"retry_ms":0"#)
        let token = try claim("a")
        world.run(milliseconds: 1_500)
        #expect(act("complete", "a", try claim("a")).status == 200)
        #expect(act("claim", "b").status == 409)
        act("fail", "a", token)
        #expect(act("claim", "b").status == 200)
    }

    @Test("A task follows one that another node has accepted but not replicated yet", arguments: 0..<3)
    mutating func order(first: Int) throws {
        let (second, terms) = ((first + 1) % 3, #"{"created_by":"boss","description":"d",\#(Self.key)}"#)
        world.silent = [first]
        let earlier = try #require(world.taskResponse(first, .post("/api/tasks"), terms).object["id"] as? String)
        #expect(world.task(second, .post("/api/tasks"), terms, as: 9) == nil)
        world.run(milliseconds: 200)
        world.silent = []
        world.run(milliseconds: 1_000)
        let later = try #require(world.responses(second, to: 9).first?.object["id"] as? String)
        #expect(act("claim", later).message.contains("which task \(earlier) holds"))
    }

    @Test("The limit of an agent counts an earlier claim, and a retry delay frees the slot")
    mutating func limit() throws {
        postTwo("")
        let token = try claim("a")
        #expect(world.send(0, .put("/api/agents/ada"), #"{"cluster_concurrency":1}"#).status == 200)
        world.deliver()
        #expect(act("claim", "b").message.contains("cluster_concurrency of 1"))
        act("fail", "a", token)
        #expect(act("claim", "b").status == 200)
    }

    @Test(
        "One id that is posted at three nodes at once is created once, whichever have just seen a change",
        arguments: 0..<8)
    mutating func sameID(changed: Int) {
        world.run(milliseconds: 6_000)
        for node in 0..<3 where changed >> node & 1 == 1 {
            world.nodes[node].core.engine.kernel.notifications.occurrences.append(.membersChanged)
            _ = world.send(node, .get("/health"))
        }
        for node in 0..<3 {
            world.begin(.post("/api/tasks"), by: "boss", #"{"id":"t","description":"d"}"#, at: node, id: 9)
        }
        world.run(milliseconds: 500)
        let statuses = (0..<3).flatMap { world.responses($0, to: 9).map(\.status) }
        #expect(statuses.sorted() == [200, 200, 201])
    }

    @Test("A wait for peers takes no place among the long polls")
    mutating func separatePool() {
        world.silent = [1, 2]
        #expect(world.task(0, .post("/api/tasks"), #"{"created_by":"boss","description":"d",\#(Self.key)}"#) == nil)
        let parked = world.nodes[0].core.services.dispatcher.parked
        #expect(parked.pool.count == 0 && parked.peerPool.count == 1)
    }

    @Test("A node whose loop is late after its start keeps looking for its peers before it grants anything")
    func lateStart() {
        let node = NodeWorld(clocksAheadMs: [0], profile: .fast).nodes[0]
        let end = node.engine.kernel.settledAt
        node.core.engine.staleness = Staleness(until: end)
        node.core.engine.kernel.conditions.isStale = true
        node.core.engine.kernel.wakes.tickDue = end
        func stall(_ engine: inout Engine) {
            engine.staleness.noteStall(now: end.advanced(milliseconds: 50), &engine.kernel)
        }
        stall(&node.core.engine)
        let until = node.engine.staleness.until
        #expect(until == end.advanced(milliseconds: 350))
    }

    @Test("A silent coordinator keeps no node from accepting an id")
    mutating func silentCoordinator() {
        world.silent = [1, 2]
        for number in 0..<8 { #expect(world.postTask(0, id: "t\(number)").status == 201) }
    }
}
