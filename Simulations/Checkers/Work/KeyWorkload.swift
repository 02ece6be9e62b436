import Gossip
import JSON
import NodeCore

/// Each node receives tasks and executions with concurrency keys, for an agent with six workers and a cluster-wide limit.
///
/// The checks use only the assignments that the workers receive. The work of one key never overlaps or interleaves, even if an attempt fails;
/// it begins in the order in which each node has accepted it; and no more workers are busy than the limit allows.
final class KeyWorkload {
    enum Mode {
        /// The work is not strict, and nodes only restart gracefully.
        case healthy
        case strict
        /// The work is not strict, so faults may let it overlap. It must still get done and free its permits.
        case bestEffort
    }

    private struct Job {
        let key: Int, node: Int
        var hasBegun = false, isFinished = false
    }

    private struct Attempt {
        let job: Int, task: String, token: Int, endsAt: UInt64
    }

    /// A request that is repeated until it has a definite response.
    private final class Call {
        let request: Request, body: String
        var dueAt: UInt64 = 0, isOver = false

        init(_ request: Request, _ body: String) { (self.request, self.body) = (request, body) }
    }

    private static let agent = "keyed", workerCount = 6, limit = 2, keyCount = 3
    /// The time after which a request counts as lost with its node, in microseconds.
    private static let patienceUs: UInt64 = 7_000_000

    private let cluster: Cluster, mode: Mode
    private var random: SeededRandom
    private var jobs: [Job] = []
    /// By node: the request for its latest job.
    private var posts: [Int: Call] = [:]
    private var reports: [Call] = []
    private var attempts: [Attempt] = []
    /// For each worker: when it polls again.
    private var nextPolls = [UInt64](repeating: 0, count: KeyWorkload.workerCount)
    /// By key: the job that has begun last.
    private var latest: [Int: Int] = [:]
    private var peak = 0

    init(_ cluster: Cluster, _ random: SeededRandom, mode: Mode) throws(Violation) {
        (self.cluster, self.random, self.mode) = (cluster, random, mode)
        let manifest = Array(#"{"cluster_concurrency":\#(Self.limit)}"#.utf8)
        try cluster.expect(200..<300, "an agent registers", .put("/api/agents/\(Self.agent)"), manifest, at: 0)
        try cluster.run(milliseconds: 1_000)
    }

    func run(milliseconds: UInt64, isPosting: Bool = true) throws(Violation) {
        for _ in 0..<milliseconds / 50 {
            for node in cluster.nodes where node.takesClients { post(at: node, mayAdd: isPosting) }
            report()
            for worker in nextPolls.indices where nextPolls[worker] <= cluster.now { poll(as: worker) }
            try cluster.run(milliseconds: 50)
        }
    }

    /// Checks that all work gets done, and leaves no permit behind.
    func settle() throws(Violation) {
        for _ in 0..<180 where jobs.contains(where: { !$0.isFinished }) {
            try run(milliseconds: 1_000, isPosting: false)
        }
        if let stuck = jobs.firstIndex(where: { !$0.isFinished }) {
            throw Violation("all work with a concurrency key gets done", "job \(stuck): \(jobs[stuck])")
        }
        guard peak >= Self.limit else { throw Violation("different keys run in parallel", "at most \(peak) ran") }
        // If its result was refused, the last attempt takes ten seconds to time out, and keeps its key for ten more.
        try run(milliseconds: 25_000, isPosting: false)
        for node in cluster.running {
            let lines = String(decoding: try cluster.ask(node, .get("/metrics")).body, as: UTF8.self)
                .split(separator: "\n").filter { $0.hasPrefix("hypha_permits_") }
            guard lines == ["hypha_permits_held 0", "hypha_permits_waiting 0"] else {
                throw Violation("finished work keeps no permit", "node \(node.index): \(lines)")
            }
        }
    }

    private func post(at node: Node, mayAdd: Bool) {
        if posts[node.index]?.isOver != false {
            guard mayAdd, jobs.count(where: { !$0.isFinished && $0.node == node.index }) < 5 else { return }
            let key = Int(random.below(UInt64(Self.keyCount)))
            posts[node.index] = start(jobs.count, key: key)
            jobs.append(Job(key: key, node: node.index))
        }
        if let call = posts[node.index] { send(call, to: node) }
    }

    private func start(_ job: Int, key: Int) -> Call {
        let common = #""id":"job\#(job)","input":\#(job),"concurrency_key":"key\#(key)""#
        let settings = #""strict":\#(mode == .strict),"timeout_ms":10000,"priority":\#(random.below(3))"#
        guard random.oneIn(3) else {
            return Call(
                .post("/api/tasks"),
                #"{\#(common),\#(settings),"created_by":"agent-0","description":"d","max_attempts":100,"retry_ms":0}"#)
        }
        let step = #"{"id":"s","agent_id":"\#(Self.agent)","input":"{{input}}",\#(settings),"retry":{"attempts":100}}"#
        return Call(
            .post("/api/executions?wait_ms=0"), #"{\#(common),"name":"\#(ClientPool.idleWorkflow)","steps":[\#(step)]}"#
        )
    }

    private func send(_ call: Call, to node: Node) {
        guard call.dueAt <= cluster.now else { return }
        call.dueAt = cluster.now + Self.patienceUs
        cluster.send(call.request, call.body, to: node) { [cluster] response in
            if response.isSuccess || response.status == 409 { call.isOver = true }
            call.dueAt = cluster.now + 200_000
        }
    }

    private func poll(as worker: Int) {
        guard let node = cluster.anyNode(&random) else { return }
        let abandonedAt = cluster.now + Self.patienceUs
        nextPolls[worker] = abandonedAt
        cluster.send(.post("/api/tasks/claim"), #"{"agent_id":"\#(Self.agent)","wait_ms":1000}"#, to: node) {
            [self] (response) throws(Violation) in
            // The worker has given up on this request, and has sent another.
            guard cluster.now < abandonedAt else { return }
            nextPolls[worker] = cluster.now
            guard response.isSuccess, let task = response.json.array?.first else { return }
            guard let job = task["input"]?.number, let id = task["id"]?.text, let token = task["token"]?.number else {
                throw Violation("an assignment has its id, input and token", "\(task)")
            }
            nextPolls[worker] += 100_000 + random.below(300_000)
            try begin(Attempt(job: Int(job), task: id, token: Int(token), endsAt: nextPolls[worker]))
        }
    }

    private func checkTurn(of number: Int) throws(Violation) {
        let job = jobs[number]
        if let last = latest[job.key], last != number {
            guard jobs[last].isFinished, !job.hasBegun, !attempts.contains(where: { $0.job == last }) else {
                throw Violation("the work of one key runs one at a time", "jobs \(last) and \(number)")
            }
        }
        if let earlier = jobs[..<number].firstIndex(where: { $0.key == job.key && $0.node == job.node && !$0.hasBegun })
        {
            throw Violation("the work of one key runs in order", "job \(number) before job \(earlier)")
        }
    }

    private func begin(_ attempt: Attempt) throws(Violation) {
        if mode != .bestEffort { try checkTurn(of: attempt.job) }
        (latest[jobs[attempt.job].key], jobs[attempt.job].hasBegun) = (attempt.job, true)
        attempts.append(attempt)
        peak = max(peak, attempts.count)
        guard peak <= Self.limit || mode == .bestEffort else {
            throw Violation("an agent stays within its limit", "\(attempts.map(\.task))")
        }
    }

    private func report() {
        for attempt in attempts where attempt.endsAt <= cluster.now {
            let (fails, sender) = (random.oneIn(6), #""agent_id":"\#(Self.agent)","token":\#(attempt.token)"#)
            if !fails { jobs[attempt.job].isFinished = true }
            reports.append(
                fails
                    ? Call(.post("/api/tasks/\(attempt.task)/fail"), #"{\#(sender),"retry_after_ms":200}"#)
                    : Call(.post("/api/tasks/\(attempt.task)/complete"), #"{\#(sender),"result":1}"#))
        }
        attempts.removeAll { $0.endsAt <= cluster.now }
        reports.removeAll(where: \.isOver)
        for call in reports { if let node = cluster.anyNode(&random) { send(call, to: node) } }
    }
}
