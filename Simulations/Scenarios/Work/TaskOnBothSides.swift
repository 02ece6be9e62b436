import Engine
import Gossip
import JSON
import NodeCore
import Work

/// Agents on both sides of a partition claim the same two tasks, and one side completes the second task.
struct TaskOnBothSides: Scenario {
    static let name = "task-on-both-sides"
    static let invariant =
        "Of two claims, a completed one wins, or else the higher token. The conflict is reported."

    func options(_ rng: inout SeededRandom) -> Options { .twoSides(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.setUpAgents()
        for task in ["one", "two"] {
            let body =
                #"{"id":"\#(task)","created_by":"agent-0","description":"d","skills_required":["\#(AgentAction.skill)"],"#
                + #""lease_ms":900000}"#
            let (status, response) = try cluster.response(
                .post("/api/tasks"), Array(body.utf8), at: Int(cluster.faults.below(UInt64(cluster.nodes.count)))
            )
            guard status == 201 else { throw Violation("a task is posted", "\(status) \(response)") }
            try cluster.run(milliseconds: 1_000)
        }
        let minority = cluster.drawMinority()
        let (one, other) = Cluster.ends(minority, of: cluster.nodes.count)
        try cluster.isolate(minority)

        var tokens: [Int] = []
        for (agent, node) in [(1, one), (2, other)] {
            let claim = try cluster.act(.claim(task: "one", agent), at: node)
            tokens.append(claim["token"]?.number.flatMap { Int(exactly: $0) } ?? 0)
            try cluster.run(milliseconds: 500)
        }
        let first = try cluster.act(.claim(task: "two", 1), at: one)
        try cluster.act(.claim(task: "two", 2), at: other)
        let token = first["token"]?.number.flatMap { Int(exactly: $0) } ?? 0
        try cluster.act(.complete(task: "two", 1, token: token), at: one, place: 7)

        try cluster.healAndCheck()
        try cluster.everywhere("the claim with the higher token wins", .get("/api/tasks/one")) {
            _, task in
            guard task["status"]?.text == "claimed", tokens[0] != tokens[1] else {
                return task["status"]?.text == "claimed"
            }
            return task["assigned_to"] == .array([.string(AgentAction.name(tokens[0] < tokens[1] ? 2 : 1))])
        }
        try cluster.everywhere("a completed task stays completed", .get("/api/tasks/two")) { _, task in
            task["status"]?.text == "completed" && task["result"] == .number(7)
                && task["assigned_to"] == .array([.string(AgentAction.name(1))])
        }
        try cluster.expectConflict("double_claim", of: "one")
        try cluster.expectConflict("double_claim", of: "two")
    }
}
