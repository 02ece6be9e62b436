import CRDT
import Gossip
import Testing

@testable import Engine
@testable import JSON
@testable import NodeCore
@testable import ServiceKit
@testable import Work

extension NodeWorld {
    /// Connects an agent that takes one task at a time, on session 1.
    fileprivate mutating func connectWorker(_ agent: String) {
        open(1, at: 0)
        sendText(1, #"{"type":"identify","agent_id":"\#(agent)"}"#, to: 0)
        sendText(1, #"{"type":"work"}"#, to: 0)
    }

    /// The tasks that were pushed to that agent.
    fileprivate var pushed: [(id: String, token: Int)] {
        sent[0].filter { $0.text.hasPrefix(#"{"type":"task""#) }.map {
            let data = TestResponse(status: 200, text: $0.text, tick: nil).object["data"] as? [String: Any]
            return (data?["id"] as? String ?? "", data?["token"] as? Int ?? 0)
        }
    }

    fileprivate mutating func completePushed() {
        guard let (id, token) = pushed.last else { return }
        sendText(1, #"{"type":"complete","task":"\#(id)","token":\#(token),"result":1}"#, to: 0)
    }

    @discardableResult
    fileprivate mutating func accepted(_ request: Request, _ body: String) -> TestResponse {
        let response = taskResponse(0, request, body)
        #expect((200..<300).contains(response.status), "\(response.text)")
        return response
    }

    /// Posts a task that `bob` claims by its id, and returns the token.
    fileprivate mutating func postAndClaim(_ id: String) -> Int {
        #expect(postTask(0, id: id, #""skills_required":["sew"]"#).status == 201)
        return accepted(.post("/api/tasks/\(id)/claim"), #"{"agent_id":"bob"}"#).object["token"] as? Int ?? 0
    }

    fileprivate mutating func end(_ id: String, _ verb: String, _ token: Int) {
        accepted(.post("/api/tasks/\(id)/\(verb)"), #"{"agent_id":"bob","token":\#(token)}"#)
    }
}

@Suite("A backlog of tasks")
struct BacklogTests {
    enum Backlog: CaseIterable {
        case oneCapability, manyCapabilities, twoSkills, namedAgents, retryDelay, claimed, finished
        case steps, stepsOfOneExecution, dependencies, timers

        fileprivate func add(_ count: Int, to world: inout NodeWorld) {
            func start(_ steps: String) {
                world.accepted(.post("/api/executions?wait_ms=0"), #"{"steps":[\#(steps)]}"#)
            }
            func post(_ id: String, _ terms: String) { #expect(world.postTask(0, id: id, terms).status == 201) }
            for number in 0..<count {
                let id = "old\(number)"
                switch self {
                case .oneCapability: post(id, #""skills_required":["french"]"#)
                case .manyCapabilities: post(id, #""skills_required":["\#(id)"]"#)
                case .twoSkills: post(id, #""skills_required":["sql","\#(id)"]"#)
                case .namedAgents:
                    world.registerAgent(id, at: 0)
                    post(id, #""assigned_to":"\#(id)""#)
                case .retryDelay:
                    post(id, #""skills_required":["sew"],"retry_ms":3600000"#)
                    let claim = world.accepted(.post("/api/tasks/\(id)/claim"), #"{"agent_id":"bob"}"#)
                    world.end(id, "fail", claim.object["token"] as? Int ?? 0)
                case .claimed: _ = world.postAndClaim(id)
                case .finished: world.end(id, "complete", world.postAndClaim(id))
                case .steps: start(#"{"id":"a","capability":"\#(id)"}"#)
                case .stepsOfOneExecution where number == 0:
                    start((0..<count).map { #"{"id":"s\#($0)","capability":"c\#($0)"}"# }.joined(separator: ","))
                case .stepsOfOneExecution: break
                case .dependencies:
                    start(#"{"id":"a","agent_id":"absent"},{"id":"b","agent_id":"ada","depends_on":"a"}"#)
                case .timers: start(#"{"id":"a","wait":{"for_ms":3600000}}"#)
                }
            }
        }
    }

    private static func newWorld() -> NodeWorld {
        var world = NodeWorld()
        world.registerAgent("boss", at: 0)
        world.registerAgent("bob", at: 0, with: ["sew"])
        world.registerAgent("ada", at: 0, with: ["sql"])
        world.connectWorker("ada")
        return world
    }

    /// The steps of the meter for a task that is claimed, one that is pushed, a step, and a change of a manifest.
    private static func steps(beside backlog: Backlog, count: Int) -> Int {
        var world = newWorld()
        backlog.add(count, to: &world)
        world.run(milliseconds: 100)
        let before = world.nodes[0].engine.kernel.meter.total
        world.end("claimed", "complete", world.postAndClaim("claimed"))
        #expect(world.postTask(0, id: "pushed", #""skills_required":["sql"]"#).status == 201)
        world.completePushed()
        world.accepted(.post("/api/executions?wait_ms=0"), #"{"id":"e","steps":[{"id":"a","capability":"sql"}]}"#)
        world.completePushed()
        world.accepted(.patch("/api/agents/bob"), #"{"status":"busy"}"#)
        let steps = world.nodes[0].engine.kernel.meter.total - before
        #expect(world.pushed.map(\.id) == ["pushed", "e:a"])
        #expect(world.send(0, .get("/api/executions/e")).object["status"] as? String == "completed")
        return steps
    }

    @Test("Other tasks add no work to a task", arguments: Backlog.allCases)
    func work(backlog: Backlog) {
        let (few, many) = (Self.steps(beside: backlog, count: 2), Self.steps(beside: backlog, count: 42))
        #expect(many < few + 100, "\(many) steps beside 42 tasks, and \(few) beside 2")
    }

    @Test("A worker that is behind takes the next task without looking at the others")
    func behind() {
        func steps(queues count: Int) -> Int {
            var world = Self.newWorld()
            for number in 0..<count {
                world.registerAgent("other\(number)", at: 0)
                let terms = #""assigned_to":["ada","other\#(number)"],"priority":\#(number % 2)"#
                #expect(world.postTask(0, id: "t\(number + 10)", terms).status == 201)
            }
            let before = world.nodes[0].engine.kernel.meter.total
            for _ in 0..<2 { world.completePushed() }
            #expect(world.pushed.map(\.id) == ["t10", "t11", "t13"])
            return world.nodes[0].engine.kernel.meter.total - before
        }
        #expect(steps(queues: 45) < steps(queues: 5) + 100)
    }

    @Test("A busy worker gets the tasks for a skill that it has gained", arguments: ["resource", "inclusion"])
    func gainedSkill(through: String) {
        var world = Self.newWorld()
        for (id, skills) in [("first", #"["sql"]"#), ("second", #"["sql","fly"]"#), ("third", #"["fly"]"#)] {
            #expect(world.postTask(0, id: id, #""skills_required":\#(skills)"#).status == 201)
        }
        if through == "resource" {
            world.accepted(.patch("/api/agents/ada"), #"{"available_resources":["fly"]}"#)
        } else {
            world.accepted(.put("/api/capabilities/sql"), #"{"includes":["fly"]}"#)
        }
        for _ in 0..<2 { world.completePushed() }
        #expect(world.pushed.map(\.id) == ["first", "second", "third"])
    }
}

@Suite("Documents by age")
struct DocumentsByAgeTests {
    private struct Entry: DocumentEntry {
        let created: HybridTimestamp
        let status = 0
    }

    @Test("Documents keep their order while others are removed, added again and re-created")
    func order() {
        var (index, expected) = (DocumentsByAge<Entry>(), [Name: UInt64]())
        var random = SeededRandom(seed: 1)
        for round in 0..<2_000 {
            let number = UInt64.random(in: 0..<100, using: &random)
            let time = Bool.random(using: &random) ? nil : number + 100 * UInt64.random(in: 0..<3, using: &random)
            let entry = time.map { Entry(created: HybridTimestamp(time: $0, replica: ReplicaID(1))) }
            _ = index.note("d\(number)", entry)
            expected["d\(number)"] = time
            guard round.isMultiple(of: 10) else { continue }
            #expect(index.newest(.max, before: nil) { _ in true } == expected.sorted { $0.value > $1.value }.map(\.key))
        }
    }
}
