import Gossip
import JSON
import NodeCore
import Work

/// An agent completes its steps at one node. Later it reports the same steps as failed to a clone of that node.
struct ClonedResults: Scenario {
    static let name = "cloned-results"
    static let invariant = "A disk image does not overwrite the results that its original has accepted."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        let workflow = SumWorkflow(&cluster.faults)
        func claim() throws(Violation) -> [SumWorkflow.Work] {
            var claimed: [SumWorkflow.Work] = []
            cluster.send(.post("/api/tasks/claim"), SumWorkflow.claim, to: cluster.nodes[0]) {
                (response) throws(Violation) in
                for task in response.json.array ?? [] { claimed.append(try SumWorkflow.Work(task)) }
            }
            try cluster.run(milliseconds: 1_000)
            return claimed
        }
        func report(_ steps: [SumWorkflow.Work], fails: Bool, at node: Int) throws(Violation) {
            for (request, body) in steps.map({ $0.report(fails: fails) }) {
                try cluster.expect(200..<300, "a step is reported", request, Array(body.utf8), at: node)
            }
        }
        try cluster.startTogether()
        cluster.send(.put("/api/workflows/w"), workflow.definition(timeoutMs: 600_000), to: cluster.nodes[0])
        cluster.send(.post("/api/workflows/w/execute?wait_ms=0"), #"{"id":"run0"}"#, to: cluster.nodes[0])
        try cluster.run(milliseconds: 1_000)
        let first = try claim()
        cluster.cut(Cut.between([0, 1], [2]))
        cluster.inject(.clone(of: 0, on: 2))
        try report(first, fails: false, at: 0)
        for _ in 0..<10 { try report(try claim(), fails: false, at: 0) }
        try report(first, fails: true, at: 2)
        cluster.heal()
        try cluster.awaitConvergence(trustMs: 60_000, eventsMs: 30_000)
        try cluster.everywhere("an execution keeps the results of its steps", .get("/api/executions/run0")) {
            workflow.isCompleted($1)
        }
    }
}
