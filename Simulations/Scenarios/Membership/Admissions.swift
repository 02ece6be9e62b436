import Context
import Engine
import Gossip
import JSON
import NodeCore
import Work

/// Eleven voters are split six to five. Two nodes join the five before those suspect any peer.
struct JoinAtTheCut: Scenario {
    static let name = "join-at-the-cut"
    static let invariant = "Nodes that join a minority right after the cut do not vote."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 13, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        for node in 0..<11 { cluster.start(node) }
        try cluster.expectVoters(withinMs: 20_000)
        for operation in Collaboration.setup { try cluster.act(operation, at: 0) }
        let task = #"{"id":"wire","created_by":"agent-0","description":"d","strict":true}"#
        try cluster.expect(201..<202, "a task is posted", .post("/api/tasks"), Array(task.utf8), at: 0)
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 3_000)
        cluster.cut(Cut.between(Array(0..<6), Array(6..<13)))
        cluster.startAll()
        try cluster.run(milliseconds: 90_000)
        var granted: [Int] = []
        for node in [6, 11, 0] {
            cluster.send(.post("/api/tasks/wire/claim"), #"{"agent_id":"agent-1"}"#, to: cluster.nodes[node]) {
                if $0.isSuccess { granted.append(node) }
            }
            try cluster.run(milliseconds: 5_000)
        }
        guard granted == [0] else { throw Violation("only the majority grants a strict claim", "nodes \(granted)") }
        try cluster.healAndConverge()
        try cluster.expectVoters(withinMs: 10_000)
    }
}

/// Five voters are cut three to two, and two nodes join the two. Writes wait for a majority before and after that.
struct CopiesAtTheCut: Scenario {
    static let name = "copies-at-the-cut"
    static let invariant = "Copies at pending nodes do not make a minority acknowledge `ack=majority`."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 7, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        for node in 0..<5 { cluster.start(node) }
        try cluster.expectVoters(withinMs: 20_000)
        try cluster.run(milliseconds: 5_000)
        cluster.cut(Cut.between([0, 1, 2], [3, 4, 5, 6]))
        var acknowledged: Set<Int> = []
        for round in 0..<40 {
            if round == 1 { cluster.startAll() }
            for node in [0, 3] {
                cluster.send(
                    .put("/api/context/\(AgentAction.namespace)/\("k\(round)")"), #"{"value":1}"#, ack: .majority,
                    to: cluster.nodes[node]
                ) { if $0.isSuccess { acknowledged.insert(node) } }
            }
            try cluster.run(milliseconds: 500)
        }
        guard acknowledged == [0] else { throw Violation("only the majority acknowledges", "nodes \(acknowledged)") }
    }
}

extension Cluster {
    /// Waits until every running node counts all running nodes as voters.
    fileprivate func expectVoters(withinMs: UInt64) throws(Violation) {
        try eventually("all nodes become voters", withinMs: withinMs) { cluster in
            cluster.running.first { node in
                node.core?.engine.kernel.cluster.roster.members.count { !$0.isPending } != cluster.running.count
            }.map { "not at node \($0.index)" }
        }
    }
}
