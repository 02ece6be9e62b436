import Engine
import Events
import Gossip
import JSON
import NodeCore
import Votes
import Work

/// A scenario in which node 2 has no clients and is cut off. Its timers expire, although the work is done in time at
/// the other nodes.
protocol IdleSide: Scenario {
    func play(_ cluster: Cluster) throws(Violation)
}

extension IdleSide {
    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try play(cluster)
    }
}

private let nextStep = #"{"id":"t","agent_id":"later","depends_on":["s"]}"#

private func payment(withinMs: Int = 90_000) -> String {
    #"{"id":"s","wait":{"topic":"\#(ClientPool.topics[0])","correlation_id":"o1","within_ms":\#(withinMs)}}"#
}

private func approval(else otherwise: String) -> String {
    #"{"id":"s","approve":{"question":"?","within_ms":90000,"else":"\#(otherwise)"}}"#
}

private func singleAttempt(by agent: String, _ more: String = "") -> String {
    #"{"id":"s","agent_id":"\#(agent)","timeout_ms":90000,"retry":{"attempts":1}\#(more)}"#
}

extension Cluster {
    fileprivate func perform(_ request: Request, _ body: String, at node: Int = 0) throws(Violation) {
        try expect(200..<300, "a request succeeds", request, Array(body.utf8), at: node)
    }

    fileprivate func define(_ name: String, _ steps: String...) throws(Violation) {
        try perform(.put("/api/workflows/\(name)"), #"{"steps":[\#(steps.joined(separator: ","))]}"#)
    }

    fileprivate func execute(_ id: String, _ steps: String...) throws(Violation) {
        let body = #"{"id":"\#(id)","name":"\#(ClientPool.idleWorkflow)","steps":[\#(steps.joined(separator: ","))]}"#
        try perform(.post("/api/executions?wait_ms=0"), body)
    }

    fileprivate func postPayment(at node: Int) throws(Violation) {
        let (key, topic) = (PostedID(&faults), ClientPool.topics[0])
        let body =
            #"{"id":"\#(key.text)","topic":"\#(topic)","type":"done","source":"agent-0","correlation_id":"o1","data":{}}"#
        _ = writeHistory.add(
            PostedEvent(key: key, scope: topic, parents: [], body: Array(body.utf8), traits: Traits(topic, "done", 0)))
        try perform(.post("/api/events"), body, at: node)
    }

    /// Claims steps, and throws unless the agent gets exactly `count`.
    @discardableResult
    fileprivate func claim(_ count: Int, as agent: String, at node: Int = 0) throws(Violation) -> [JSON] {
        var tasks: [JSON] = []
        send(.post("/api/tasks/claim"), #"{"agent_id":"\#(agent)","max":10,"wait_ms":1000}"#, to: nodes[node]) {
            tasks = $0.json.array ?? []
        }
        try run(milliseconds: 3_000)
        guard tasks.count == count else { throw Violation("\(agent) gets \(count) steps", "\(tasks)") }
        return tasks
    }

    fileprivate func report(
        _ tasks: [JSON], as agent: String, _ verb: String = "complete", _ rest: String = #""result":1"#,
        at node: Int = 0
    ) throws(Violation) {
        for task in tasks {
            let body = #"{"agent_id":"\#(agent)","token":\#(Int(task["token"]?.number ?? 0)),\#(rest)}"#
            try perform(.post("/api/tasks/\(task["id"]?.text ?? "")/\(verb)"), body, at: node)
        }
    }

    /// Lets the timers of both sides expire, and heals the partition.
    fileprivate func outlastTimers() throws(Violation) {
        try run(milliseconds: 45_000)
        try healAndWait()
    }

    fileprivate func healAndWait() throws(Violation) {
        heal()
        try awaitConvergence(trustMs: 20_000, eventsMs: 10_000)
        try run(milliseconds: 10_000)
    }

    fileprivate func expectStatus(_ status: String, of ids: String...) throws(Violation) {
        for id in ids {
            try everywhere("execution \(id) is \(status)", .get("/api/executions/\(id)")) {
                $1["status"]?.text == status
            }
        }
    }
}

struct IdleSideEnding: IdleSide {
    static let name = "idle-side-ending"
    static let invariant = "A completed execution stays completed although a cut-off node has timed out its step."

    func play(_ cluster: Cluster) throws(Violation) {
        try cluster.execute("e", singleAttempt(by: "x"), nextStep)
        let tasks = try cluster.claim(1, as: "x")
        try cluster.isolate([2])
        try cluster.report(tasks, as: "x")
        try cluster.run(milliseconds: 45_000)
        try cluster.report(try cluster.claim(1, as: "later"), as: "later")
        try cluster.healAndWait()
        try cluster.expectStatus("completed", of: "e")
        try cluster.expectConflict("overruled_timeout", of: "e")
    }
}

struct StepAfterConflict: IdleSide {
    static let name = "step-after-conflict"
    static let invariant = "A step that one side has done is not repeated because both sides did the step before it."

    func play(_ cluster: Cluster) throws(Violation) {
        let each = #"{"id":"t","agent_id":"later","for_each":"{{s.output.list}}","input":"{{s.output.side}}"}"#
        try cluster.execute("e", singleAttempt(by: "x"), each)
        let tasks = try cluster.claim(1, as: "x")
        try cluster.isolate([2])
        try cluster.report(tasks, as: "x", "complete", #""result":{"list":[1],"side":2}"#, at: 2)
        try cluster.run(milliseconds: 1_000)
        try cluster.report(tasks, as: "x", "complete", #""result":{"list":[1],"side":0}"#)
        try cluster.report(try cluster.claim(1, as: "later"), as: "later")
        try cluster.healAndWait()
        try cluster.claim(0, as: "later")
        try cluster.expectStatus("completed", of: "e")
        try cluster.expectConflict("double_execution", of: "e")
    }
}

struct IdleSideTimeouts: IdleSide {
    static let name = "idle-side-timeouts"
    static let invariant = "Executions continue after a partition if their steps were done in time on one side."

    func play(_ cluster: Cluster) throws(Violation) {
        try cluster.execute("strict", singleAttempt(by: "x", #","strict":true"#), nextStep)
        try cluster.execute("approved", approval(else: "reject"), nextStep)
        try cluster.execute("event", payment(), nextStep)
        let tasks = try cluster.claim(1, as: "x")
        try cluster.isolate([2])
        try cluster.report(tasks, as: "x")
        try cluster.perform(.post("/api/executions/approved/steps/s/answer"), #"{"approved":true}"#)
        try cluster.postPayment(at: 0)
        try cluster.run(milliseconds: 45_000)
        let strict = try cluster.response(.get("/api/executions/strict"), at: 2).1
        try cluster.healAndWait()
        try cluster.expectStatus("running", of: "approved", "event", "strict")
        guard strict["status"]?.text == "running" else {
            throw Violation("a minority does not time out a strict step", "\(strict)")
        }
        try cluster.report(try cluster.claim(3, as: "later"), as: "later")
        try cluster.run(milliseconds: 2_000)
        try cluster.expectStatus("completed", of: "strict", "approved", "event")
    }
}

struct IdleSideChildren: IdleSide {
    static let name = "idle-side-children"
    static let invariant =
        "Workflows that a cut-off node started after a timeout are cancelled if the step was rejected."

    func play(_ cluster: Cluster) throws(Violation) {
        try cluster.define("idle-grandchild", #"{"id":"k","agent_id":"publisher"}"#)
        try cluster.define(
            "idle-child", #"{"id":"k","agent_id":"publisher"}"#, #"{"id":"g","workflow":"idle-grandchild"}"#)
        try cluster.execute("e", approval(else: "approve"), #"{"id":"t","workflow":"idle-child","depends_on":["s"]}"#)
        try cluster.run(milliseconds: 1_000)
        try cluster.isolate([2])
        try cluster.perform(.post("/api/executions/e/steps/s/answer"), #"{"approved":false}"#)
        try cluster.outlastTimers()
        try cluster.expectStatus("failed", of: "e")
        try cluster.claim(0, as: "publisher")
        let cancelled = Request.get("/api/executions?status=cancelled&limit=9")
        try cluster.everywhere("both descendants are cancelled", cancelled) { $1.array?.count == 2 }
    }
}

struct IdleSideParents: IdleSide {
    static let name = "idle-side-parents"
    static let invariant = "A parent follows its child when the child's ending was based on an overruled timeout."

    func play(_ cluster: Cluster) throws(Violation) {
        try cluster.define("idle-fails", singleAttempt(by: "x"), nextStep)
        try cluster.define("idle-passes", approval(else: "approve"))
        let reserve = #"{"id":"r","agent_id":"hotel","undo":{"agent_id":"hotel"}}"#
        try cluster.execute("a", reserve, #"{"id":"c","workflow":"idle-fails"}"#)
        try cluster.execute("b", #"{"id":"s","workflow":"idle-passes"}"#, nextStep)
        try cluster.report(try cluster.claim(1, as: "hotel"), as: "hotel")
        let tasks = try cluster.claim(1, as: "x")
        let children = Request.get("/api/executions?workflow=idle-passes&limit=1")
        let child = try cluster.response(children, at: 0).1.array?.first?["id"]?.text ?? ""
        try cluster.isolate([2])
        try cluster.report(tasks, as: "x")
        try cluster.perform(.post("/api/executions/\(child)/steps/s/answer"), #"{"approved":false}"#)
        try cluster.outlastTimers()
        try cluster.claim(0, as: "hotel")
        try cluster.expectStatus("running", of: "a")
        try cluster.expectStatus("failed", of: "b")
        try cluster.report(try cluster.claim(1, as: "later"), as: "later")
        try cluster.run(milliseconds: 2_000)
        try cluster.expectStatus("completed", of: "a")
    }
}

struct IdleSideClaims: IdleSide {
    static let name = "idle-side-claims"
    static let invariant = "A timeout on a cut-off node replaces neither a later attempt nor a final failure."

    func play(_ cluster: Cluster) throws(Violation) {
        try cluster.execute("again", singleAttempt(by: "x"))
        try cluster.execute("final", #"{"id":"s","agent_id":"y","timeout_ms":90000}"#)
        let (lost, refused) = (try cluster.claim(1, as: "x"), try cluster.claim(1, as: "y"))
        try cluster.isolate([2])
        try cluster.report(refused, as: "y", "fail", #""retry":false"#)
        try cluster.report(lost, as: "x", "fail", #""lost":true"#)
        let tasks = try cluster.claim(1, as: "x")
        try cluster.outlastTimers()
        try cluster.expectStatus("running", of: "again")
        try cluster.expectStatus("failed", of: "final")
        try cluster.report(tasks, as: "x")
        try cluster.run(milliseconds: 2_000)
        try cluster.expectStatus("completed", of: "again")
    }
}

struct IdleSideEvent: IdleSide {
    static let name = "idle-side-event"
    static let invariant = "An event counts if it was posted in time at a node that did not know the waiting execution."

    func play(_ cluster: Cluster) throws(Violation) {
        try cluster.isolate([2])
        try cluster.execute("early", payment())
        try cluster.execute("late", payment(withinMs: 5_000))
        try cluster.run(milliseconds: 60_000)
        try cluster.postPayment(at: 2)
        try cluster.outlastTimers()
        try cluster.expectStatus("completed", of: "early")
        try cluster.expectStatus("failed", of: "late")
    }
}

struct IdleSideVote: IdleSide {
    static let name = "idle-side-vote"
    static let invariant =
        "Only a majority ends a vote, and the ballots that it lacks then are late."

    func play(_ cluster: Cluster) throws(Violation) {
        func cast(_ option: String, by agent: String, at node: Int) throws(Violation) {
            try cluster.perform(
                .post("/api/votes/v/ballots"), #"{"agent_id":"\#(agent)","option":"\#(option)"}"#, at: node)
        }
        for agent in ["ada", "bob"] { cluster.introduce(agent, at: cluster.nodes[0]) }
        try cluster.run(milliseconds: 1_000)
        try cluster.perform(
            .post("/api/votes"), #"{"id":"v","question":"?","options":["yes","no"],"closes_in_ms":90000}"#)
        try cast("yes", by: "ada", at: 0)
        try cluster.run(milliseconds: 1_000)
        try cluster.isolate([2])
        try cast("no", by: "ada", at: 0)
        try cast("no", by: "bob", at: 2)
        try cluster.run(milliseconds: 45_000)
        let lone = try cluster.response(.get("/api/votes/v"), at: 2).1
        guard lone["status"]?.text == "open" else { throw Violation("a minority ends no vote", "\(lone)") }
        try cluster.healAndWait()
        try cluster.everywhere("the majority's ballots count", .get("/api/votes/v")) {
            $1["outcome"]?.text == "no" && $1["counts"]?["no"] == .number(1) && $1["late"]?.array == [.string("bob")]
        }
    }
}

/// The successor of a cut-off coordinator proposes a claim of a strict workflow step, but no majority stores it. The
/// first coordinator then grants the step. Either of the two other nodes may be the successor.
struct StrandedStep: IdleSide {
    static let name = "stranded-step"
    static let invariant = "A proposal that no majority had stored does not replace the claim of a strict step."

    func play(_ cluster: Cluster) throws(Violation) {
        try cluster.execute("e", #"{"id":"s","agent_id":"x","timeout_ms":900000,"strict":true}"#)
        // Run and fail one attempt first, so that node 0 has already decided in the first coordinator term.
        try cluster.report(try cluster.claim(1, as: "x"), as: "x", "fail", #""retry_after_ms":5000"#)
        try cluster.run(milliseconds: 2_000)
        cluster.cut(Cut.between([0], [1, 2]))
        try cluster.run(milliseconds: 30_000)
        cluster.cut(Cut.between([0], [1, 2]) + Cut.between([1], [2]))
        for node in 1...2 {
            cluster.send(.post("/api/tasks/claim"), #"{"agent_id":"x","wait_ms":1000}"#, to: cluster.nodes[node]) { _ in
            }
        }
        try cluster.run(milliseconds: 30_000)
        func hasProposal(_ node: Int) throws(Violation) -> Bool {
            try cluster.response(.get("/api/executions/e"), at: node).1["steps"]?.array?.first?["attempt"] == .number(2)
        }
        let successor = try hasProposal(1) ? 1 : 2
        guard try hasProposal(successor) else { throw Violation("a successor makes a proposal", "neither has one") }
        try cluster.isolate([successor])
        let tasks = try cluster.claim(1, as: "x")
        let granted = try cluster.response(.get("/api/executions/e"), at: 0).1["steps"]
        try cluster.healAndWait()
        try cluster.everywhere("an acknowledged claim survives the heal", .get("/api/executions/e")) {
            $1["steps"] == granted
        }
        for node in cluster.nodes { try cluster.claim(0, as: "x", at: node.index) }
        try cluster.report(tasks, as: "x")
        try cluster.run(milliseconds: 2_000)
        try cluster.expectStatus("completed", of: "e")
    }
}

struct IdleSideCancellation: IdleSide {
    static let name = "idle-side-cancellation"
    static let invariant = "A child that a cut-off node has started is cancelled if its parent was."

    func play(_ cluster: Cluster) throws(Violation) {
        try cluster.define("idle-child", #"{"id":"k","agent_id":"publisher"}"#)
        try cluster.execute(
            "e", #"{"id":"s","wait":{"for_ms":90000}}"#, #"{"id":"t","workflow":"idle-child","depends_on":["s"]}"#)
        try cluster.run(milliseconds: 1_000)
        try cluster.isolate([2])
        try cluster.perform(.post("/api/executions/e/cancel"), "{}")
        try cluster.outlastTimers()
        try cluster.expectStatus("cancelled", of: "e")
        try cluster.claim(0, as: "publisher")
    }
}

struct LateResult: IdleSide {
    static let name = "late-result"
    static let invariant = "A result after the last timeout does not revive an execution that is being undone."

    func play(_ cluster: Cluster) throws(Violation) {
        let reserve = #"{"id":"r","agent_id":"hotel","undo":{"agent_id":"hotel"}}"#
        try cluster.execute("e", reserve, singleAttempt(by: "x"))
        try cluster.report(try cluster.claim(1, as: "hotel"), as: "hotel")
        let task = try cluster.claim(1, as: "x")[0]
        try cluster.run(milliseconds: 95_000)
        let body = #"{"agent_id":"x","token":\#(Int(task["token"]?.number ?? 0)),"result":1}"#
        let request = Request.post("/api/tasks/\(task["id"]?.text ?? "")/complete")
        try cluster.expect(409..<410, "a late result is refused", request, Array(body.utf8), at: 0)
        try cluster.report(try cluster.claim(1, as: "hotel"), as: "hotel")
        try cluster.run(milliseconds: 2_000)
        try cluster.expectStatus("failed", of: "e")
    }
}
