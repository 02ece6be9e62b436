import Engine
import Gossip
import JSON
import NodeCore

/// Runs random `DurableFunction`s as steps and as posted tasks, strict or not. This class is their client and the agent
/// that they call. It starts a `JournalWorker` for each claim.
final class JournalWorkload: Workload {
    unowned let cluster: Cluster
    var random: SeededRandom
    /// Whether the scenario injects no faults, so that each request has exactly its intended effect.
    let isCalm: Bool

    private let concurrency: Int
    private var runs: [FunctionRun] = []
    private var workers: [JournalWorker] = []
    /// The tasks that the called agent has not reported yet.
    private var calls: [JSON] = []
    /// The requests that follow from responses. They are sent in the next step.
    private var reactions: [() -> Void] = []
    private var splits = SplitHistory()
    private var count = 0

    init(_ cluster: Cluster, _ random: SeededRandom, concurrency: Int = 4, isCalm: Bool = false) {
        (self.cluster, self.random, self.concurrency, self.isCalm) = (cluster, random, concurrency, isCalm)
    }

    private var timeout: String { #""timeout_ms":\#(isCalm ? 120_000 : 10_000)"# }
    var stepSettings: String { #"\#(timeout),"retry":{"attempts":1000,"delays_ms":[0]}"# }

    func nextNumber() -> Int {
        count += 1
        return count
    }

    func post(_ path: String, _ body: String, _ handle: @escaping (Response) throws(Violation) -> Void = { _ in }) {
        send(.post(URLText(stringLiteral: path)), body, handle)
    }

    private func send(_ request: Request, _ body: String = "", _ handle: @escaping (Response) throws(Violation) -> Void)
    {
        if let node = cluster.anyNode(&random) { cluster.send(request, body, to: node, handle) }
    }

    func step() {
        if runs.count < 5 * concurrency, runs.count(where: { !$0.hasEnded }) < concurrency, random.oneIn(2) { start() }
        work()
    }

    private func work() {
        splits.update(cluster)
        for reaction in exchange(&reactions, with: []) { reaction() }
        for run in runs where !run.hasEnded || random.oneIn(20) {
            send(.get(URLText(stringLiteral: run.path))) { [self] response in
                reactions.append { [unowned self] in attend(to: run, response) }
            }
        }
        post("/api/tasks/claim", #"{"agent_id":"\#(FunctionRun.stepAgent)","max":50,"wait_ms":100}"#) {
            [self] (response) throws(Violation) in
            for task in response.json.array ?? [] { try startWorker(for: task, at: response.source.node) }
        }
        post("/api/tasks/claim", #"{"agent_id":"\#(FunctionRun.callee)","max":50,"wait_ms":100}"#) { [self] in
            calls += $0.json.array ?? []
        }
        for call in exchange(&calls, with: []) { if random.oneIn(3) { complete(call) } else { calls.append(call) } }
        workers.removeAll(where: \.hasStopped)
        for worker in workers { worker.step() }
    }

    // MARK: The client

    private func start() {
        guard let node = cluster.anyNode(&random), let host = random.pick(FunctionRun.Host.allCases) else { return }
        // Subscribers expect the events of workflows with this prefix.
        let name = "\(RandomWorkflow.name)-journal"
        let run = FunctionRun(
            id: "\(name)-\(nextNumber())", host: host, isStrict: random.oneIn(2),
            function: DurableFunction(&random, canPause: host == .execution), at: cluster.now)
        runs.append(run)
        let request: Request, terms: String
        switch host {
        case .execution:
            request = .post("/api/executions?wait_ms=0")
            terms =
                #""name":"\#(name)","steps":[{"id":"run","agent_id":"\#(run.agent)","strict":\#(run.isStrict),\#(stepSettings)}]"#
        case .postedTask:
            cluster.introduce(run.agent, at: node)
            request = .post("/api/tasks")
            terms =
                #""description":"d","created_by":"\#(run.agent)","assigned_to":"\#(run.agent)","#
                + #""strict":\#(run.isStrict),\#(timeout),"retry_ms":0,"max_attempts":1000"#
        }
        cluster.send(request, #"{"id":"\#(run.id)",\#(terms)}"#, to: node) { [self] (response) throws(Violation) in
            guard response.isSuccess || !isCalm else { throw Violation("a function starts", "\(response.json)") }
            if response.isSuccess { run.start = response.source }
        }
    }

    /// Sends the retry, claim, message or cancellation that lets a run continue.
    private func attend(to run: FunctionRun, _ response: Response) {
        let (status, operations) = (response.json["status"]?.text, run.function.operations)
        if isCalm, run.hasEnded { checkCallsHaveEnded(of: run) }
        run.hasEnded =
            run.mayEnd(as: status) || response.status == 404 && run.start.map { cluster.survives($0) } != true
        guard response.isSuccess, !run.hasEnded else { return }
        switch status {
        case "failed" where operations.contains(.failingStep),
            "paused" where operations.contains(.buggyStep) || run.hasBuggyCleanup:
            run.isRepaired = true
            post("\(run.path)/\(status == "failed" ? "retry" : "resume")", "{}") { [self] in noteExpiry(in: run, $0) }
        case "open" where !workers.contains { $0.run === run }: claim(run)
        default: break
        }
        if random.oneIn(3) { sendMessage(to: run) }
        guard operations.contains(.endlessWait), !run.acknowledged.isEmpty, random.oneIn(10) else { return }
        run.isCancelled = true
        send(run.host == .execution ? .post("/api/executions/\(run.id)/cancel") : .delete("/api/tasks/\(run.id)"), "{}")
        { _ in }
    }

    /// A failure cancels the open calls, which are deleted a week later. A merge can write to their caller and thus keep
    /// it longer, but its retry then gets 409 (docs/reference/journal.md).
    private func noteExpiry(in run: FunctionRun, _ response: Response) {
        guard response.status == 409, cluster.hasSkippedABackdatedWeek, cluster.jumped.at >= run.startedAt,
            let message = response.json["message"]?.text,
            let child = run.children.first(where: { message.hasPrefix("the child execution \($0) was deleted") })
        else { return }
        run.expiredChild = child
    }

    /// There is one message id for each `receive`, so a function that loses a message never ends.
    private func sendMessage(to run: FunctionRun) {
        let operations = run.function.operations
        guard let number = random.pick(0..<operations.count { $0 == .receive }) else { return }
        let id = "\(DurableFunction.messagePrefix)\(number)"
        post("\(run.path)/messages", #"{"id":"\#(id)","data":"\#(id)"}"#)
    }

    // MARK: The agents

    private func claim(_ run: FunctionRun) {
        guard let node = cluster.anyNode(&random) else { return }
        if cluster.hadHoles { cluster.introduce(run.agent, at: node) }
        cluster.send(.post("/api/tasks/\(run.id)/claim"), #"{"agent_id":"\#(run.agent)"}"#, to: node) {
            [self] (response) throws(Violation) in
            // A second request only renews the claim.
            guard response.isSuccess, !workers.contains(where: { $0.run === run }) else { return }
            try startWorker(for: response.json, at: node.index)
        }
    }

    private func startWorker(for task: JSON, at node: Int) throws(Violation) {
        guard let run = runs.first(where: { $0.task == task["id"]?.text }), let token = task["token"]?.number else {
            return
        }
        let suspended = exchange(&run.suspension, with: nil)
        if isCalm, !run.isCancelled, let position = suspended?.position,
            position.next == .wait(.endlessWait)
                || position.next == .wait(.call) && run.callResults[position.arguments] == nil
        {
            throw Violation("a suspended task is not offered before its wait has ended", "\(position.name): \(task)")
        }
        let cached = suspended?.head == task["journal"]?.text && random.oneIn(2) ? suspended : nil
        workers.append(JournalWorker(run, token: Int(token), cached: cached, at: node, in: self))
    }

    private func complete(_ call: JSON) {
        guard let id = call["id"]?.text, let token = call["token"]?.number, let input = call["input"]?.array,
            let run = runs.first(where: { $0.id == input.first?.text }), let arguments = input.last?.text
        else { return }
        let result = "call-\(nextNumber())"
        run.callResults[arguments, default: []].append(result)
        post(
            "/api/tasks/\(id)/complete",
            #"{"agent_id":"\#(FunctionRun.callee)","token":\#(Int(token)),"result":"\#(result)"}"#)
    }

    // MARK: Checks

    func noteCommit(_ head: String, of run: FunctionRun, _ position: DurableFunction.Position, floor: Int)
        throws(Violation)
    {
        if isCalm, run.isRepaired, position.next == .fail {
            throw Violation("a retry resets the step that has failed", "\(run.id): \(position.name) at \(head)")
        }
        let mayBranch = splits.mayBranch(run, cluster)
        cluster.statistics.add(.journalCommits)
        if !mayBranch { cluster.statistics.add(.singleLineCommits) }
        try run.noteCommit(head, outcomes: position.outcomes, floor: floor, mayBranch: mayBranch)
    }

    /// The final check comes too late for this, because moving a caller's details to a blob stops its calls too.
    private func checkCallsHaveEnded(of run: FunctionRun) {
        for id in run.children.sorted() {
            send(.get("/api/executions/\(id)")) { (response) throws(Violation) in
                guard response.json["status"]?.text == "running" else { return }
                throw Violation("without faults, calls end with their caller", "\(response.json)")
            }
        }
    }

    /// Checks the outcomes that the nodes have supplied.
    func checkOutcomes(_ outcomes: [String], of run: FunctionRun) throws(Violation) {
        var before = DurableFunction.Position()
        for (operation, outcome) in zip(run.function.operations, outcomes) {
            defer { before.outcomes.append(outcome) }
            if outcome == "cancelled", run.isCancelled { return }
            switch operation {
            case .call where outcome == "failed" && (cluster.hadHoles || cluster.hasSkippedABackdatedWeek): break
            case .call:
                let results = run.callResults[before.arguments, default: []]
                guard results.contains(outcome) else {
                    throw Violation(
                        "a call's outcome is a result of its agent", "\(run.id): \(outcomes), not \(results)")
                }
                guard isCalm, results.count > 1 else { break }
                throw Violation("without faults, a call runs once", "\(run.id): \(results)")
            case .receive where !outcome.hasPrefix(DurableFunction.messagePrefix), .endlessWait:
                throw Violation("a receive ends with a message of its topic", "\(run.id): \(outcomes)")
            default: break
            }
        }
    }

    func settle() throws(Violation) {
        // A cleanup has no timeout, so a claim that a fault has kept from its worker lasts for the default lease.
        let leaseMs: UInt64 = !isCalm && runs.contains { $0.isCancelled && !$0.hasEnded } ? 300_000 : 0
        let limitMs = 300_000 + leaseMs + cluster.clockSpreadMs
        try cluster.eventually("each function and each of its calls ends", withinMs: limitMs) {
            (cluster) throws(Violation) in
            guard let unfinished = try findUnfinished() else { return nil }
            for _ in 0..<10 {
                work()
                try cluster.run(milliseconds: 300)
            }
            return unfinished
        }
    }

    private func findUnfinished() throws(Violation) -> String? {
        for node in cluster.nodes where node.takesClients {
            for run in runs.reversed() {
                let shown = try cluster.awaitRead(run.path, at: node)
                run.hasEnded = shown.status == 404 || run.mayEnd(as: shown.json["status"]?.text)
                guard run.hasEnded else { return "\(run.function.operations) after \(run.acknowledged): \(shown.json)" }
            }
            for run in runs {
                let listed = try cluster.awaitRead("/api/executions?status=running&parent_id=\(run.id)", at: node).json
                if let child = listed.array?.first { return "\(child)" }
                for id in run.children.sorted() where run.host == .postedTask {
                    let child = try cluster.awaitRead("/api/executions/\(id)", at: node).json
                    if child["status"]?.text == "running" { return "\(child)" }
                }
            }
        }
        return nil
    }

    func check() throws(Violation) {
        guard let node = cluster.nodes.first(where: \.takesClients) else { return }
        for run in runs {
            let shown = try cluster.awaitRead(run.path, at: node)
            let mayBeGone = run.start.map { !cluster.survives($0) } ?? true || cluster.hasSkippedABackdatedWeek
            if shown.status == 404, mayBeGone { continue }
            guard run.mayEnd(as: shown.json["status"]?.text) else {
                throw Violation("a function completes unless it is cancelled", "\(run.id): \(shown.json)")
            }
            // A hole may have taken a commit from the middle of the line.
            if !cluster.hadHoles { try checkJournal(of: run, at: node) }
        }
    }

    private func checkJournal(of run: FunctionRun, at node: Node) throws(Violation) {
        let path = "/api/tasks/\(run.task)"
        let entries = try cluster.awaitRead("\(path)/journal", at: node).json["entries"]?.array ?? []
        let task = try cluster.awaitRead(path, at: node).json
        try run.checkEnding(task, entries, mayBranch: splits.mayBranch(run, cluster))
        if run.isCancelled, isCalm || !splits.wasSplit(since: run.startedAt, cluster),
            try run.function.replay(entries).next != .confirmCancellation
        {
            throw Violation("a cancelled function cleans up", "\(task)")
        }
        for view in ["\(path)/journal", "\(path)/steps"] {
            let expected = try cluster.awaitRead(view, at: node).json
            for other in cluster.nodes where other.takesClients && other !== node {
                let found = try cluster.awaitRead(view, at: other).json
                guard found != expected else { continue }
                throw Violation(
                    "all nodes agree about a journal", "\(view) at node \(other.index): \(found), not \(expected)")
            }
        }
    }
}

extension Cluster {
    /// Unlike `response`, it lets a node without a disk wait for its peers.
    func awaitRead(_ path: String, at node: Node) throws(Violation) -> Response {
        var responses: [Response] = []
        send(.get(URLText(stringLiteral: path)), to: node) { responses.append($0) }
        try awaitMoment("a read gets a response") { !responses.isEmpty }
        return responses[0]
    }
}
