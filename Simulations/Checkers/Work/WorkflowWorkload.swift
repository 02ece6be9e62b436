import Engine
import Gossip
import JSON
import NodeCore
import Work

/// Starts executions of a random workflow, and performs their steps as an agent that uses a random node for each
/// request.
///
/// Every acknowledged execution must complete with the results of `SumWorkflow`. A node that has reported an execution
/// as completed must not change it or hand out its steps again, unless it has lost its state.
///
/// The last executions only wait a few seconds for an approval. An acknowledged approval must complete its execution,
/// even if other nodes have timed it out.
final class WorkflowWorkload: Workload {
    private unowned let cluster: Cluster
    private var random: SeededRandom
    private let workflow: SumWorkflow
    private var started = 0
    private var acknowledged: [(id: String, source: Acknowledgement)] = []
    /// The executions that each node has reported as completed. The key is the node's index and its count of state
    /// losses (`Node.history`), because a node may forget a completion when it loses its state.
    private var completed: [[Int]: Set<String>] = [:]
    private var held: [SumWorkflow.Work] = []
    private static let sums = ClientPool.executions.prefix(5)
    private static let approvals = Array(ClientPool.executions.dropFirst(sums.count))
    private var asked = 0
    private var unanswered: [String] = []
    /// The executions that were started at a node whose timestamps are days too early, so that they are deleted sooner.
    private var backdated: Set<String> = []
    private var approved: [(id: String, source: Acknowledgement)] = []

    init(_ cluster: Cluster, _ random: SeededRandom) {
        (self.cluster, self.random) = (cluster, random)
        workflow = SumWorkflow(&self.random)
    }

    func step() {
        askOrApprove()
        if started < Self.sums.count, random.oneIn(16), let node = cluster.anyNode(&random) {
            let id = ClientPool.executions[started]
            started += 1
            execute(id, at: node)
            if random.oneIn(3), let other = cluster.anyNode(&random) { execute(id, at: other) }
        }
        work()
        guard let id = random.pick(ClientPool.executions.prefix(started)), let node = cluster.anyNode(&random) else {
            return
        }
        let wasCompleted = completed[[node.index, node.history]]?.contains(id) ?? false
        cluster.send(.get("/api/executions/\(id)"), to: node) { [self] (response) throws(Violation) in
            if workflow.isCompleted(response.json) {
                completed[response.history, default: []].insert(id)
            } else if wasCompleted, response.isSuccess || response.status == 404 && !cluster.hasSkippedAWeek {
                throw Violation("a completed execution never changes", "node \(node.index): \(response.json)")
            }
        }
    }

    private func execute(_ id: String, at node: Node) {
        cluster.send(.put("/api/workflows/w"), workflow.definition(timeoutMs: 5_000), to: node)
        cluster.send(.post("/api/workflows/w/execute?wait_ms=0"), #"{"id":"\#(id)"}"#, to: node) { [self] response in
            if response.isSuccess { acknowledged.append((id, response.source)) }
        }
    }

    private func askOrApprove() {
        guard random.oneIn(16), let node = cluster.anyNode(&random) else { return }
        if let id = unanswered.popLast() {
            cluster.send(.post("/api/executions/\(id)/steps/s/answer"), #"{"approved":true}"#, to: node) {
                [self] response in
                if response.isSuccess { approved.append((id, response.source)) }
            }
        } else if asked < Self.approvals.count, random.oneIn(2) {
            let step = #"{"id":"s","approve":{"within_ms":\#(1_000 + random.below(10_000))}}"#
            let id = Self.approvals[asked]
            (asked, unanswered) = (asked + 1, [id])
            if cluster.backdatesWrites(node) { backdated.insert(id) }
            cluster.send(
                .post("/api/executions?wait_ms=0"), #"{"id":"\#(id)","name":"w","steps":[\#(step)]}"#, to: node)
        }
    }

    /// Claims steps at one node, and reports the steps that the agent holds at others.
    private func work() {
        guard started > 0, let node = cluster.anyNode(&random) else { return }
        let done = completed[[node.index, node.history]] ?? []
        cluster.send(.post("/api/tasks/claim"), SumWorkflow.claim, to: node) { [self] (response) throws(Violation) in
            for task in response.json.array ?? [] {
                let work = try SumWorkflow.Work(task)
                guard !done.contains(String(work.id.prefix { $0 != ":" })) else {
                    throw Violation("a completed execution never runs again", "\(work.id) at node \(node.index)")
                }
                held.append(work)
            }
        }
        for work in held.prefix(3) {
            guard let node = cluster.anyNode(&random) else { return }
            let (request, body) = work.report(fails: random.oneIn(8))
            cluster.send(request, body, to: node) { [self] response in
                if response.status < 500 { held.removeAll { $0 == work } }
            }
        }
    }

    func settle() throws(Violation) {
        let running = Request.get("/api/executions?status=running&workflow=w&limit=1")
        try cluster.eventually("each execution ends", withinMs: 100_000 + cluster.clockSpreadMs) {
            (cluster) throws(Violation) in
            let list = try cluster.response(running, at: 0).1
            guard list != .array([]) else { return nil }
            work()
            // Approve the waiting steps instead of letting them time out, because a deadline set by a wrong clock may
            // be far in the future.
            for id in Self.approvals.prefix(asked) {
                cluster.send(.post("/api/executions/\(id)/steps/s/answer"), #"{"approved":true}"#, to: cluster.nodes[0])
            }
            try cluster.run(milliseconds: 200)
            return "\(list)"
        }
    }

    func check() throws(Violation) {
        for (id, source) in approved where cluster.survives(source) {
            let mayBeGone = backdated.contains(id) ? cluster.hasSkippedABackdatedWeek : cluster.hasSkippedAWeek
            try cluster.everywhere("a timeout does not overrule an approval", .get("/api/executions/\(id)")) {
                $1["status"]?.text == "completed" || $0 == 404 && mayBeGone
            }
        }
        for (id, source) in acknowledged where cluster.survives(source) {
            let mayBeGone = cluster.hasSkippedAWeek && source.at < cluster.jumped.at
            try cluster.everywhere(
                "an execution completes with the results of its steps", .get("/api/executions/\(id)")
            ) {
                workflow.isCompleted($1) || $0 == 404 && mayBeGone
            }
        }
    }
}

/// A random workflow in which each step adds its number to the results of the steps that it depends on.
struct SumWorkflow {
    /// A step that the agent has claimed.
    struct Work: Equatable {
        let id: String
        private let token: Int
        private let result: Int

        init(_ task: JSON) throws(Violation) {
            guard let id = task["id"]?.text, let token = task["token"]?.number, let input = task["input"]?.array else {
                throw Violation("a claimed step has an id, a token and an input", "\(task)")
            }
            (self.id, self.token, result) = (id, Int(token), input.reduce(0) { $0 + Int($1.number ?? 0) })
        }

        /// The request that completes or fails the step.
        func report(fails: Bool) -> (request: Request, body: String) {
            let outcome = fails ? #""reason":"no""# : #""result":\#(result)"#
            return (
                .post("/api/tasks/\(id)/\(fails ? "fail" : "complete")"),
                #"{"agent_id":"\#(agent)","token":\#(token),\#(outcome)}"#
            )
        }
    }

    private static let agent = "ada"
    /// The body of the agent's request for work.
    static let claim = #"{"agent_id":"\#(agent)","max":3,"wait_ms":100}"#

    /// The dependencies of each step.
    private let steps: [[Int]]

    init(_ random: inout SeededRandom) {
        steps = (0..<3 + Int(random.below(4))).map { number in (0..<number).filter { _ in random.oneIn(3) } }
    }

    func definition(timeoutMs: Int) -> String {
        let list = steps.enumerated().map { number, before in
            let input = (["\(number)"] + before.map { "\"{{s\($0).output}}\"" }).joined(separator: ",")
            return #"{"id":"s\#(number)","agent_id":"\#(Self.agent)","input":[\#(input)],"timeout_ms":\#(timeoutMs),"#
                + #""retry":{"attempts":1000,"delays_ms":[100]}}"#
        }
        return #"{"steps":[\#(list.joined(separator: ","))]}"#
    }

    /// Whether an execution has completed with the right result for every step.
    func isCompleted(_ execution: JSON) -> Bool {
        var results: [Int] = []
        for (number, before) in steps.enumerated() { results.append(before.reduce(number) { $0 + results[$1] }) }
        return execution["status"]?.text == "completed"
            && results.enumerated().allSatisfy { execution["step_results"]?["s\($0)"] == .number(Double($1)) }
    }
}
