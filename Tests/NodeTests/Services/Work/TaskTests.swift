import CRDT
import Gossip
import Testing

@testable import Engine
@testable import Events
@testable import JSON
@testable import NodeCore
@testable import ServiceKit
@testable import Work

private func claim(_ agent: String) -> String { "{\"agent_id\":\"\(agent)\"}" }

private func linked(_ terms: String = "") -> NodeWorld {
    var world = NodeWorld.linked(3)
    for agent in ["boss", "ada", "bob"] { world.registerAgent(agent, at: 0) }
    world.registerAgent("able", at: 1, with: ["sew", "é"])
    _ = world.postTask(1, terms)
    return world
}

@Suite("Tasks")
struct TaskTests {
    @Test("A task is posted, claimed, completed and rated, each at another node, and the reputation counts it")
    func flow() {
        var world = linked()
        let claimed = world.taskResponse(2, .post("/api/tasks/t/claim"), claim("ada"))
        #expect(claimed.status == 200 && claimed.object["status"] as? String == "claimed")
        let token = claimed.object["token"] as? Int ?? 0
        #expect(
            (0..<3).map { i in world.nodes[i].core[TaskBoard.self].claimedCount(by: "ada") } == [1, 1, 1])
        let refusal = world.taskResponse(0, .post("/api/tasks/t/claim"), claim("bob"))
        let until = claimed.object["lease_expires_at"] as? String ?? "?"
        #expect(refusal.status == 409 && refusal.message.contains("claimed by ada until \(until)"))
        let body = "{\"agent_id\":\"ada\",\"token\":\(token),\"result\":{\"n\":[1,null]}}"
        let done = world.taskResponse(0, .post("/api/tasks/t/complete"), body)
        #expect(done.status == 200 && (done.object["result"] as? [String: Any]) != nil)
        #expect(world.taskResponse(2, .post("/api/tasks/t/complete"), body).status == 200, "again")
        #expect(world.taskResponse(2, .post("/api/tasks/t/rate"), "{\"agent_id\":\"bob\",\"rating\":1}").status == 403)
        #expect(
            world.taskResponse(2, .post("/api/tasks/t/rate"), "{\"agent_id\":\"boss\",\"rating\":1}").object["rating"]
                as? Int == 1)
        for i in 0..<3 {
            let found = world.taskResponse(i, .get("/api/agents/ada/reputation")).object
            #expect(found["score"] as? Int == 2 && found["completed"] as? Int == 1 && found["rated_up"] as? Int == 1)
            #expect(world.taskResponse(i, .get("/api/agents/nobody/reputation")).status == 404)
        }
        let told = world.announced(0, "hypha.tasks").compactMap { $0["type"] as? String }
        #expect(told == ["TaskPosted", "TaskClaimed", "TaskCompleted", "TaskRated"])
    }

    @Test("Missing skills are named, and capabilities and resources count as skills")
    func skills() {
        var world = linked("\"skills_required\":[\"sew\",\"é\",\"fly\"]")
        let refusal = world.taskResponse(0, .post("/api/tasks/t/claim"), claim("able"))
        #expect(refusal.status == 403 && refusal.message.contains("able lacks skills that task t requires: fly;"))
        #expect(
            world.taskResponse(2, .post("/api/tasks/t/claim"), claim("ada")).message.contains("requires: sew, é, fly;"))
        #expect(world.send(2, .patch("/api/agents/able"), "{\"available_resources\":[\"fly\"]}").status == 200)
        world.deliver()
        #expect(world.taskResponse(0, .post("/api/tasks/t/claim"), claim("able")).status == 200)
    }

    @Test("Leases, backoffs and deadlines expire at one node, and all nodes see that")
    func time() {
        var world = linked("\"lease_ms\":1000,\"retry_ms\":500,\"max_attempts\":2")
        _ = world.postTask(2, id: "u", "\"deadline_at\":\(NodeWorld.startMs + 2_000)")
        let first = world.taskResponse(0, .post("/api/tasks/t/claim"), claim("ada"))
        world.run(milliseconds: 900)
        _ = world.taskResponse(2, .post("/api/tasks/t/claim"), claim("ada"))
        world.run(milliseconds: 900)
        func status(_ i: Int, _ id: String) -> String? {
            world.send(i, .get("/api/tasks/\(id)")).object["status"] as? String
        }
        for i in 0..<3 { #expect(status(i, "t") == "claimed", "renewed") }
        world.run(milliseconds: 300)
        for i in 0..<3 { #expect(status(i, "t") == "waiting" && status(i, "u") == "expired") }
        #expect(
            world.taskResponse(0, .post("/api/tasks/t/claim"), claim("bob")).message.contains(
                "has failed 1 of 2 times, and reopens at"))
        world.run(milliseconds: 500)
        for i in 0..<3 { #expect(status(i, "t") == "open") }
        let token = first.object["token"] as? Int ?? 0
        let stale = world.taskResponse(0, .post("/api/tasks/t/heartbeat"), "{\"agent_id\":\"ada\",\"token\":\(token)}")
        #expect(stale.status == 409 && stale.message.contains("has ended"), "\(stale.text)")
        _ = world.taskResponse(0, .post("/api/tasks/t/claim"), claim("bob"))
        world.run(milliseconds: 1_100)
        for i in 0..<3 { #expect(status(i, "t") == "failed") }
        let told = world.announced(1, "hypha.tasks").compactMap { $0["type"] as? String }
        #expect(
            told.suffix(6) == ["TaskClaimed", "TaskFailed", "TaskExpired", "TaskReopened", "TaskClaimed", "TaskFailed"])
        #expect(world.taskResponse(1, .get("/api/agents/bob/reputation")).object["score"] as? Int == -1)
    }

    @Test("A node that cannot write when it learns of a better result revokes its own as soon as it can")
    func lateRevocation() {
        var world = NodeWorld(clocksAheadMs: [])
        world.hasNetwork = true
        for _ in 0..<3 { world.add() }
        world.run(milliseconds: 3_000)
        for agent in ["boss", "ada", "bob"] { world.registerAgent(agent, at: 0) }
        _ = world.postTask(1)
        world.run(milliseconds: 1_000)
        world.cutOff = [2]
        world.run(milliseconds: 5_000)
        for (i, agent) in [(0, "ada"), (2, "bob")] {
            let token = world.taskResponse(i, .post("/api/tasks/t/claim"), claim(agent)).object["token"] as? Int ?? 0
            #expect(
                world.taskResponse(i, .post("/api/tasks/t/complete"), "{\"agent_id\":\"\(agent)\",\"token\":\(token)}")
                    .status == 200)
        }
        func revoked() -> [String] {
            world.announced(1, "hypha.tasks").filter { $0["type"] as? String == "TaskRevoked" }
                .compactMap { $0["agent_id"] as? String }
        }
        let recovering = Recovering(
            blocked: [], ends: VersionVector(), needsPeer: true, until: world.now.advanced(milliseconds: 1 << 40))
        func setRecovering(_ isOn: Bool, _ engine: inout Engine) {
            (engine.transfers, engine.kernel.conditions.recovery) = (SnapshotTransfers(), (false, false))
            if isOn { engine.transfers.begin(recovering, &engine.kernel) }
            engine.kernel.cluster.isRecovering = false
        }
        for i in 0..<3 { world.tamper(i) { setRecovering(true, &$0.engine) } }
        world.cutOff = []
        world.run(milliseconds: 20_000)
        #expect(revoked() == [])
        for i in 0..<3 { world.tamper(i) { setRecovering(false, &$0.engine) } }
        world.run(milliseconds: 5_000)
        #expect(revoked().count == 1)
    }

    @Test("A retired agent's task is reopened, at whichever node the agent retired")
    func retired() {
        for i in 0..<3 {
            var world = linked()
            _ = world.taskResponse(0, .post("/api/tasks/t/claim"), claim("ada"))
            world.removeAgent("ada", at: i)
            for j in 0..<3 {
                #expect(world.send(j, .get("/api/tasks/t")).object["status"] as? String == "open")
            }
            #expect(world.taskResponse(2, .post("/api/tasks/t/claim"), claim("bob")).object["attempt"] as? Int == 2)
        }
    }

    @Test("Lists are sorted newest first, filtered by status, skill or agent, and paged")
    func lists() {
        var world = linked("\"skills_required\":[\"sew\"]")
        for number in 1...4 {
            world.run(milliseconds: 2)
            _ = world.postTask(number % 3, id: "n\(number)")
        }
        _ = world.taskResponse(0, .post("/api/tasks/n2/claim"), claim("ada"))
        _ = world.taskResponse(1, .delete("/api/tasks/n3"))
        func found(
            _ i: Int, status: String? = nil, skill: String? = nil, agent: String? = nil, cursor: String? = nil,
            limit: Int = 100
        ) -> [String] {
            let query: Request.Query = [
                "status": status, "skill": skill, "agent_id": agent, "cursor": cursor, "limit": limit,
            ]
            return world.send(i, .get("/api/tasks", query: query)).list.compactMap { $0["id"] as? String }
        }
        for i in 0..<3 {
            #expect(found(i) == ["n4", "n3", "n2", "n1", "t"])
            let cursor = world.send(i, .get("/api/tasks?limit=2")).cursor
            #expect(found(i, cursor: cursor, limit: 2) == ["n2", "n1"])
            #expect(found(i, status: "open") == ["n4", "n1", "t"] && found(i, status: "cancelled") == ["n3"])
            #expect(found(i, skill: "sew") == ["t"] && found(i, agent: "ada") == ["n2"] && found(i, agent: "bob") == [])
            for wrong in [("odd", nil), (nil, "nowhere")] as [(String?, String?)] {
                let request = Request.get("/api/tasks?limit=5", query: ["status": wrong.0, "cursor": wrong.1])
                #expect(world.send(i, request).status == 400)
            }
            let text = world.send(i, .get("/metrics")).text
            #expect(
                text.contains("hypha_tasks{status=\"claimed\"} 1\n")
                    && text.contains("hypha_tasks{status=\"open\"} 3\n"))
        }
    }

    @Test("A posted task is validated, and may be repeated under its id")
    func posting() {
        var world = linked()
        #expect(world.postTask(0).status == 200)
        let other = world.postTask(0, "\"lease_ms\":5000")
        #expect(other.status == 409 && other.message.contains("different content"))
        let rows: [(String, Name?, UInt16, String)] = [
            ("{\"description\":\"d\"}", nil, 400, "created_by"), ("{\"created_by\":\"boss\"}", nil, 400, "description"),
            ("{\"description\":\"d\"}", "boss", 201, ""),
            ("{\"description\":\"d\"}", "somebody", 201, ""),
            ("{\"created_by\":\"ada\",\"description\":\"d\"}", "boss", 403, "comes from boss"),
            (
                "{\"created_by\":\"boss\",\"description\":\"d\",\"assigned_to\":\"nobody\"}", nil, 404,
                "unknown agent nobody"
            ),
            ("{\"created_by\":\"boss\",\"description\":\"d\",\"deadline_at\":5}", nil, 400, "deadline_at: has passed"),
            ("{\"created_by\":\"boss\",\"description\":\"d\",\"max_attempts\":0}", nil, 400, "max_attempts"),
            ("{\"created_by\":\"boss\",\"description\":\"d\",\"status\":\"completed\"}", nil, 400, "status"),
        ]
        for (body, agent, status, text) in rows {
            let response = world.send(0, .post("/api/tasks"), by: agent, body)
            #expect(response.status == status && (text.isEmpty || response.message.contains(text)), "\(response.text)")
        }
        world.begin(.delete("/api/tasks/t"), by: "ada", at: 2, id: 8)
        world.run(milliseconds: 100)
        #expect(world.responses(2, to: 8).last?.message.contains("only its poster, boss, may") == true)
        #expect(world.taskResponse(2, .delete("/api/tasks/t")).object["status"] as? String == "cancelled")
    }
}
