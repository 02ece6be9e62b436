import Engine
import Gossip
import JSON
import NodeCore

/// Runs workflows as code, as the Python SDK does. Each makes a chain of calls whose names depend on the previous result,
/// suspends itself at random, and starts from the beginning in each attempt. The called agent returns a new number every time.
///
/// Each workflow also starts a call that never ends, which the cluster has to cancel.
final class CallWorkload: Workload {
    private final class Attempt {
        let run: String, token: Int
        var position = 0, previous = 0
        var isWaiting = false, isOver = false

        init(run: String, token: Int) { (self.run, self.token) = (run, token) }

        var call: String { "\(position)-\(previous)" }
    }

    private static let runs = 12, length = 5

    private unowned let cluster: Cluster
    private var random: SeededRandom
    private let isCalm: Bool
    private var started: [String: Acknowledgement] = [:]
    private var attempts: [Attempt] = []
    private var count = 0
    /// By run and call: the results that the agent has sent, and the outcome that the workflow has received.
    private var results: [[String]: Set<Int>] = [:], outcomes: [[String]: Int] = [:]
    /// The call for which each run was last suspended.
    private var suspensions: [String: String] = [:]
    /// The tasks that the called agent has not reported yet.
    private var held: [JSON] = []

    init(_ cluster: Cluster, _ random: SeededRandom, isCalm: Bool) {
        (self.cluster, self.random, self.isCalm) = (cluster, random, isCalm)
    }

    /// Subscribers expect the events of workflows with this prefix.
    private var name: String { "\(RandomWorkflow.name)-calls\(isCalm ? "-calm" : "")" }

    private func send(
        _ path: String, _ body: String, _ handle: @escaping (Response) throws(Violation) -> Void = { _ in }
    ) {
        if let node = cluster.anyNode(&random) {
            cluster.send(.post(URLText(stringLiteral: path)), body, to: node, handle)
        }
    }

    func step() {
        if started.count < Self.runs, random.oneIn(4) {
            count += 1
            let run = "\(name)-\(count)"
            let step = #"{"id":"run","agent_id":"caller","timeout_ms":20000,"retry":{"attempts":1000,"delays_ms":[0]}}"#
            send("/api/executions?wait_ms=0", #"{"id":"\#(run)","name":"\#(name)","steps":[\#(step)]}"#) { [self] in
                if $0.isSuccess { started[run] = $0.source }
            }
        }
        work()
    }

    private func work() {
        send("/api/tasks/claim", #"{"agent_id":"caller","max":50,"wait_ms":100}"#) {
            [self] (response) throws(Violation) in
            for task in response.json.array ?? [] {
                guard let run = task["execution_id"]?.text, let token = task["token"]?.number else { continue }
                if isCalm, let call = suspensions.removeValue(forKey: run), results[[run, call]] == nil {
                    throw Violation("a suspended step is not offered before its call has ended", "\(call): \(task)")
                }
                attempts.append(Attempt(run: run, token: Int(token)))
            }
        }
        send("/api/tasks/claim", #"{"agent_id":"callee","max":50,"wait_ms":100}"#) { [self] in
            held += $0.json.array ?? []
        }
        for task in exchange(&held, with: []) { if random.oneIn(3) { complete(task) } else { held.append(task) } }
        attempts.removeAll(where: \.isOver)
        for attempt in attempts where !attempt.isWaiting { advance(attempt) }
    }

    private func complete(_ task: JSON) {
        guard let id = task["id"]?.text, let token = task["token"]?.number, let run = task["execution_id"]?.text,
            let call = task["input"]?.text
        else { return }
        count += 1
        results[[run, call], default: []].insert(count)
        send("/api/tasks/\(id)/complete", #"{"agent_id":"callee","token":\#(Int(token)),"result":\#(count)}"#)
    }

    /// An attempt whose request gets no response is abandoned, like that of a crashed worker.
    private func advance(_ attempt: Attempt) {
        let (path, holder) = ("/api/tasks/\(attempt.run):run", #""agent_id":"caller","token":\#(attempt.token)"#)
        guard attempt.position < Self.length else {
            attempt.isOver = true
            return send("\(path)/complete", #"{\#(holder),"result":\#(attempt.previous)}"#)
        }
        let step =
            #"{"id":"s","agent_id":"callee","input":"{{input}}","timeout_ms":20000,"retry":{"attempts":1000,"delays_ms":[0]}}"#
        let calls =
            #"{"name":"\#(attempt.call)","steps":[\#(step)],"input":"\#(attempt.call)"},{"name":"never","steps":[{"id":"s","wait":{"topic":"never"}}]}"#
        attempt.isWaiting = true
        send("\(path)/calls", #"{\#(holder),"calls":[\#(calls)],"until":["\#(attempt.call)"],"wait_ms":300}"#) {
            [self] (response) throws(Violation) in
            attempt.isWaiting = false
            // The node may not have read the claim yet.
            guard response.isSuccess else { return attempt.isOver = random.oneIn(4) }
            guard let ended = response.json["calls"]?.array?.first else {
                guard random.oneIn(2) else { return }
                (attempt.isOver, suspensions[attempt.run]) = (true, attempt.call)
                return send("\(path)/suspend", #"{\#(holder),"until":["\#(attempt.call)"]}"#)
            }
            try receive(ended, in: attempt)
        }
    }

    private func receive(_ call: JSON, in attempt: Attempt) throws(Violation) {
        let key = [attempt.run, attempt.call]
        guard let output = call["output"]?.number.map({ Int($0) }), results[key]?.contains(output) == true else {
            throw Violation("a call's outcome is a result of its agent", "\(key): \(call)")
        }
        let earlier = outcomes.updateValue(output, forKey: key) ?? output
        guard !isCalm || earlier == output && results[key]?.count == 1 else {
            throw Violation("without faults, a call runs once and keeps its outcome", "\(key): \(call)")
        }
        (attempt.position, attempt.previous) = (attempt.position + 1, output)
        advance(attempt)
    }

    func settle() throws(Violation) {
        try cluster.eventually("each workflow and each of its calls ends", withinMs: 300_000) {
            (cluster) throws(Violation) in
            let queries = ["workflow=\(name)"] + started.keys.sorted().map { "parent_id=\($0)" }
            for node in cluster.nodes where node.takesClients {
                for query in queries {
                    let running = try cluster.response(
                        .get("/api/executions?status=running&\(encoded: query)"), at: node.index
                    )
                    .1
                    guard let id = running.array?.first?["id"]?.text else { continue }
                    let shown = try cluster.response(.get("/api/executions/\(id)"), at: node.index).1
                    work()
                    try cluster.run(milliseconds: 500)
                    return "\(shown)"
                }
            }
            return nil
        }
    }

    func check() throws(Violation) {
        for (run, source) in started.sorted(by: { $0.key < $1.key }) where cluster.survives(source) {
            let (node, list) = (cluster.running[0].index, Request.get("/api/tasks/\(run):run/calls"))
            let (execution, calls) = (
                try cluster.response(.get("/api/executions/\(run)"), at: node).1, try cluster.response(list, at: node).1
            )
            guard execution["status"]?.text == "completed" else {
                throw Violation("a workflow whose calls succeed completes", "\(execution)")
            }
            try cluster.everywhere("all nodes agree about the calls of a step", list) { $1 == calls }
        }
    }
}
