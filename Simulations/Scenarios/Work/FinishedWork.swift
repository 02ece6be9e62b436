import Engine
import Gossip
import JSON
import NodeCore
import Work
import Votes
import Work

private let dayMs: UInt64 = 86_400_000

/// A node is off while its peers finish a scheduled run, a child workflow, a task and a vote. Weeks later it starts
/// before its network is up, and creates all four again.
struct FinishedWhileOff: Scenario {
    static let name = "finished-while-off"
    static let invariant = "Finished work is forgotten only when no member can start it again."

    func options(_ rng: inout SeededRandom) -> Options {
        rng.oneIn(2) ? .longAbsence(size: 3, &rng) : .scripted(size: 3, hasDisks: true, &rng)
    }

    func run(_ cluster: Cluster) throws(Violation) {
        func post(at node: Int) throws(Violation) {
            try cluster.submit(.post("/api/tasks"), #"{"id":"t","created_by":"ada","description":"d"}"#, at: node)
            try cluster.submit(
                .post("/api/votes"), #"{"id":"v","created_by":"ada","question":"q","options":["a","b"]}"#, at: node)
        }
        try cluster.startTogether()
        try cluster.submit(.put("/api/workflows/pay"), Cluster.oneStep)
        try cluster.submit(
            .put("/api/workflows/pay-later"),
            #"{"steps":[{"id":"s","wait":{"for_ms":3600000}},{"id":"t","workflow":"pay","depends_on":["s"]}]}"#)
        try cluster.submit(.post("/api/workflows/pay-later/execute?wait_ms=0"), "{}")
        try cluster.submit(.put("/api/schedules/pay"), #"{"workflow":"pay","every_ms":\#(300 * dayMs)}"#)
        try cluster.run(milliseconds: 3_000)
        cluster.crash(2)
        // Skip to the schedule's next time.
        for _ in 0..<60 where try cluster.executions(at: 0).count < 3 { try cluster.pass(days: 5) }
        guard try cluster.completeSteps() == 2 else { throw Violation("both steps are handed out", "node 0") }
        try post(at: 0)
        try cluster.submit(.delete("/api/tasks/t"), "")
        try cluster.submit(.delete("/api/votes/v"), "")
        for _ in 0..<3 { try cluster.pass(days: 4) }
        try cluster.overflowLog(at: 0)

        cluster.cut(Cut.between([0, 1], [2]))
        cluster.start(2)
        try cluster.run(milliseconds: 10_000)
        try post(at: 2)
        try cluster.healAndConverge()
        guard try cluster.completeSteps() == 0 else { throw Violation(Self.invariant, "a step is handed out again") }
        let requests: [Request] = [.get("/api/tasks/t"), .get("/api/votes/v")]
        for request in requests {
            try cluster.everywhere(Self.invariant, request) { $1["status"] == .string("cancelled") }
        }

        try cluster.submit(.delete("/api/schedules/pay"), "")
        try cluster.pass(days: 8)
        try cluster.run(milliseconds: 60_000)
        let guarantee = "work is forgotten a week after its end if every member has read it"
        for request in requests { try cluster.everywhere(guarantee, request) { status, _ in status == 404 } }
        try cluster.everywhere(guarantee, Cluster.allExecutions) { $1 == .array([]) }
    }
}

/// A node stays away while its peers finish more tasks than they can keep for it.
struct FinishedAtTheLimit: Scenario {
    static let name = "finished-at-the-limit"
    static let invariant =
        "Finished work is kept for an absent member only up to a memory limit, and the oldest is dropped "
        + "first."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3, hasDisks: true, &rng)
        options.documentsBytes = 8 << 20
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        cluster.crash(2)
        // Wait until the node is declared dead, so that no request is forwarded to it.
        try cluster.run(milliseconds: 30_000)
        let input = String(repeating: "x", count: 50_000)
        for number in 0..<20 {
            let body = #"{"id":"t\#(number)","created_by":"ada","description":"d","input":"\#(input)"}"#
            try cluster.submit(.post("/api/tasks"), body, at: number % 2)
            try cluster.submit(.delete("/api/tasks/\("t\(number)")"), "", at: number % 2)
            try cluster.run(milliseconds: 1_000)
        }
        for _ in 0..<3 { try cluster.pass(days: 4) }
        for (number, expected) in [(0, 404), (7, 404), (12, 200), (19, 200)] {
            try cluster.everywhere(Self.invariant, .get("/api/tasks/\("t\(number)")")) { status, _ in status == expected
            }
        }
    }
}

/// A task ends, and all nodes learn of that before one goes down. Eight days later a client posts a new task with the
/// same id. The absent node then restarts in a partition, still holding the old task.
struct ReusedTaskID: Scenario {
    static let name = "reused-task-id"
    static let invariant = "A node that was away does not delete a new task because an old one had its id."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.submit(.post("/api/tasks"), #"{"id":"t","created_by":"ada","description":"old"}"#)
        try cluster.submit(.delete("/api/tasks/t"), "")
        try cluster.run(milliseconds: 90_000)
        cluster.crash(2)
        for _ in 0..<2 { try cluster.pass(days: 4) }
        let body = Array(#"{"id":"t","created_by":"ada","description":"new"}"#.utf8)
        let isAccepted = try cluster.response(.post("/api/tasks"), body, at: 0).0 == 201
        cluster.cut(Cut.between([0, 1], [2]))
        cluster.start(2)
        try cluster.pass(days: 1)
        try cluster.run(milliseconds: 60_000)
        try cluster.healAndConverge()
        try cluster.run(milliseconds: 60_000)
        try cluster.everywhere(Self.invariant, .get("/api/tasks/t")) { status, _ in status == (isAccepted ? 200 : 404) }
    }
}

/// One side of a partition deletes a schedule, and the other side, which has no agent, keeps starting its runs.
struct DeletedSchedule: Scenario {
    static let name = "deleted-schedule"
    static let invariant = "A run that was due after its schedule's deletion is cancelled, unless its work has begun."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.submit(.put("/api/workflows/pay"), Cluster.oneStep)
        try cluster.submit(
            .put("/api/schedules/pay"), #"{"workflow":"pay","every_ms":\#(dayMs),"overlap":"allow"}"#)
        try cluster.run(milliseconds: 3_000)
        try cluster.isolate([2])
        try cluster.pass(days: 1)
        let due = try cluster.executions(at: 0).count
        try cluster.submit(.delete("/api/schedules/pay"), "")
        for _ in 0..<3 { try cluster.pass(days: 1) }
        try cluster.healAndConverge()
        let (done, all) = (try cluster.completeSteps(), try cluster.executions(at: 0))
        guard due > 0, done == due, all.count(where: { $0["status"] == .string("cancelled") }) >= 3 else {
            throw Violation(Self.invariant, "\(done) steps for \(due) runs: \(all)")
        }
    }
}

/// The first run of a daily schedule finds no agent for five days.
struct OverlappingRuns: Scenario {
    static let name = "overlapping-runs"
    static let invariant = "With `overlap: skip`, a schedule starts no run until its last one has ended."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 2, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        func expectRuns(_ count: Int) throws(Violation) {
            try cluster.everywhere(Self.invariant, Cluster.allExecutions) { $1.array?.count == count }
        }
        try cluster.startTogether()
        try cluster.submit(.put("/api/workflows/pay"), Cluster.oneStep)
        try cluster.submit(.put("/api/schedules/pay"), #"{"workflow":"pay","every_ms":\#(dayMs)}"#)
        for _ in 0..<5 { try cluster.pass(days: 1) }
        try expectRuns(1)
        _ = try cluster.completeSteps()
        try cluster.pass(days: 1)
        try expectRuns(2)
    }
}

extension Cluster {
    fileprivate static let oneStep = #"{"steps":[{"id":"s","agent_id":"ada","input":[]}]}"#
    fileprivate static var allExecutions: Request {
        .get("/api/executions?limit=100")
    }

    func submit(_ request: Request, _ body: String, at node: Int = 0) throws(Violation) {
        try expect(200..<300, "a valid request succeeds", request, Array(body.utf8), at: node)
    }

    fileprivate func pass(days: UInt64) throws(Violation) {
        jump(milliseconds: days * dayMs)
        try run(milliseconds: 15_000)
    }

    fileprivate func executions(at node: Int) throws(Violation) -> [JSON] {
        try response(Self.allExecutions, at: node).1.array ?? []
    }

    /// Completes the steps that node 0 hands out, and returns their number.
    fileprivate func completeSteps() throws(Violation) -> Int {
        var count = 0
        for _ in 0..<5 {
            var claimed: [SumWorkflow.Work] = []
            send(.post("/api/tasks/claim"), SumWorkflow.claim, to: nodes[0]) { (response) throws(Violation) in
                for task in response.json.array ?? [] { claimed.append(try SumWorkflow.Work(task)) }
            }
            try run(milliseconds: 1_000)
            for (request, body) in claimed.map({ $0.report(fails: false) }) { try submit(request, body) }
            count += claimed.count
        }
        return count
    }
}
