import CRDT
import Engine
import Gossip
import JSON
import NodeCore
import Work

/// An agent executes workflows while durable nodes are killed and partitioned. The results are compared with
/// `SumWorkflow`.
struct ExecutionsUnderFaults: Scenario {
    static let name = "executions-under-faults"
    static let invariant =
        "Every execution completes with the correct results despite crashes and partitions."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.durable(3 + Int(rng.below(2)), &rng)
        options.agents = 1
        options.roamers = 0
        options.clients = 0
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        func roll(_ bound: Int) -> Int { Int(cluster.faults.below(UInt64(bound))) }
        let workflow = SumWorkflow(&cluster.faults)
        let definition = Array(workflow.definition(timeoutMs: 20_000).utf8)
        let (status, response) = try cluster.response(.put("/api/workflows/w"), definition, at: 0)
        guard status == 201 else { throw Violation("a workflow is accepted", "\(status) \(response)") }
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 3_000)

        var (begun, held) = ([String](), [SumWorkflow.Work]())
        for _ in 0..<60 {
            schedule(cluster, roll(14), roll(cluster.nodes.count))
            if begun.count < ClientPool.executions.count, roll(4) == 0, let node = try randomNode(cluster, roll) {
                let id = ClientPool.executions[begun.count]
                let (status, _) = try cluster.response(
                    .post("/api/workflows/w/execute?wait_ms=0"), Array(#"{"id":"\#(id)"}"#.utf8), at: node)
                if status < 300 { begun.append(id) }
            }
            try work(cluster, &held, roll)
            try cluster.run(milliseconds: UInt64(roll(3_000)))
        }
        cluster.heal()
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 30_000, eventsMs: 30_000)
        for id in begun {
            var rounds = 0
            while try cluster.response(.get("/api/executions/\(id)"), at: 0).1["status"]?.text == "running" {
                guard rounds < 200 else {
                    throw Violation(
                        "each execution ends", "\(try cluster.response(.get("/api/executions/\(id)"), at: 0).1)")
                }
                rounds += 1
                try work(cluster, &held, roll)
                try cluster.run(milliseconds: 500)
            }
        }
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 5_000)
        for id in begun {
            try cluster.everywhere("an execution has the results of its steps", .get("/api/executions/\(id)")) {
                workflow.isCompleted($1)
            }
        }
        try cluster.checkFinalState()
    }

    /// Kills a node, starts one, cuts one off, or heals the network.
    private func schedule(_ cluster: Cluster, _ choice: Int, _ node: Int) {
        switch choice {
        case 0 where cluster.running.count > 1: cluster.crash(node)
        case 1, 2: cluster.startAll()
        case 3: cluster.cut(Cut.between([node], cluster.nodes.indices.filter { $0 != node }))
        case 4, 5: cluster.heal()
        default: break
        }
    }

    private func randomNode(_ cluster: Cluster, _ roll: (Int) -> Int) throws(Violation) -> Int? {
        let there = cluster.running.filter { $0.state == .up }
        return there.isEmpty ? nil : there[roll(there.count)].index
    }

    /// Claims steps at a random node, and reports up to three held steps at random nodes.
    private func work(_ cluster: Cluster, _ held: inout [SumWorkflow.Work], _ roll: (Int) -> Int) throws(Violation) {
        if let node = try randomNode(cluster, roll) {
            let (_, tasks) = try cluster.response(.post("/api/tasks/claim"), Array(SumWorkflow.claim.utf8), at: node)
            for task in tasks.array ?? [] { held.append(try SumWorkflow.Work(task)) }
        }
        for _ in 0..<3 {
            guard !held.isEmpty, let node = try randomNode(cluster, roll) else { return }
            let work = held[roll(held.count)]
            let (request, body) = work.report(fails: roll(8) == 0)
            let (status, _) = try cluster.response(request, Array(body.utf8), at: node)
            // Keep the step for a retry if the node does not know it yet or is unavailable.
            if status < 300 || status == 409 { held.removeAll { $0 == work } }
        }
    }
}
