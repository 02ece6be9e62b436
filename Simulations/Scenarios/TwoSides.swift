import CRDT
import Engine
import Events
import Gossip
import JSON
import NodeCore
import ServiceKit

/// Building blocks for scenarios with a partition: set up agents and chats, isolate some nodes, heal, and check.
extension Cluster {
    /// Starts all nodes, creates the agents and chats, and waits until all nodes have them.
    func setUpAgents() throws(Violation) {
        startAll()
        try awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        for operation in Collaboration.setup { try act(operation, at: 0) }
        try awaitConvergence(trustMs: 10_000, eventsMs: 3_000)
    }

    /// Partitions these nodes from the rest for 60 s, and checks that each side has declared the other dead.
    func isolate(_ minority: [Int]) throws(Violation) {
        cut(Cut.between(minority, nodes.indices.filter { !minority.contains($0) }))
        statistics.add(.partitions)
        try run(milliseconds: 60_000)
        try check(self, "each side declares the other dead") { (cluster) throws(Violation) in
            try cluster.mutuallyDead(minority, cluster.nodes.indices.filter { !minority.contains($0) })
        }
    }

    /// Heals the network, waits for convergence and for the `cluster.healed` event, and runs the final checks.
    func healAndCheck() throws(Violation) {
        heal()
        try awaitConvergence(trustMs: 20_000, eventsMs: 10_000)
        try run(milliseconds: 10_000)
        try awaitConvergence(trustMs: 10_000, eventsMs: 3_000)
        try checkFinalState()
    }

    /// Performs an action at a node, and throws unless it succeeds.
    @discardableResult
    func act(_ operation: AgentAction.Kind, at node: Int, place: Int = 0) throws(Violation) -> JSON {
        let act = AgentAction(operation: operation)
        let (status, response) = try response(act.request, act.body(place), at: node)
        guard status < 300 else { throw Violation("\(operation) succeeds at node \(node)", "\(status) \(response)") }
        return response
    }

    /// Sends a request to a node, and returns the status and the parsed body.
    func response(
        _ request: Request, by caller: Credential = .local, _ body: [UInt8] = [], at node: Int
    ) throws(Violation) -> (Int, JSON) {
        let (status, bytes) = try ask(nodes[node], request, by: caller, body)
        return (Int(status), (try? JSONReader.parse(bytes)) ?? .null)
    }

    /// Sends a request to every running node, and throws unless each response satisfies `isRight`.
    func everywhere(
        _ invariant: String, _ request: Request, by caller: Credential = .local, _ isRight: (Int, JSON) -> Bool
    ) throws(Violation) {
        for node in running {
            let (status, json) = try response(request, by: caller, at: node.index)
            guard isRight(status, json) else { throw Violation(invariant, "node \(node.index): \(status) \(json)") }
        }
    }

    /// The conflicts in all `cluster.healed` events.
    func reportedConflicts() throws(Violation) -> [JSON] {
        let (_, events) = try response(.get("/api/events/topic/hypha.cluster?limit=100"), at: 0)
        return (events.array ?? []).flatMap { $0["data"]?["conflicts"]?.array ?? [] }
    }

    /// Checks that a `cluster.healed` event reports a conflict of this kind.
    func expectConflict(_ kind: String, of subject: String) throws(Violation) {
        let conflicts = try reportedConflicts()
        let isThere = conflicts.contains {
            $0["kind"]?.text == kind && ($0["subject"]?.text ?? "").hasSuffix(subject)
        }
        if !isThere {
            throw Violation("a cluster.healed event reports the conflict", "\(kind) of \(subject): \(conflicts)")
        }
    }

    /// The first node of each side.
    static func ends(_ minority: [Int], of size: Int) -> (one: Int, other: Int) {
        (minority[0], (0..<size).first { !minority.contains($0) } ?? 0)
    }

    /// Chooses a random minority of the nodes.
    func drawMinority() -> [Int] {
        var left = Array(nodes.indices)
        var minority: [Int] = []
        for _ in 0..<max(1, (nodes.count - 1) / 2) {
            minority.append(left.remove(at: Int(faults.below(UInt64(left.count)))))
        }
        return minority
    }
}

/// Options for partition scenarios: three to five nodes, and no roaming or resuming clients.
extension Options {
    static func twoSides(_ rng: inout SeededRandom) -> Options {
        var options = Options()
        options.size = 3 + Int(rng.below(3))
        options.agents = 1
        options.roamers = 0
        options.clients = 0
        options.skewMs = rng.below(400)
        return options
    }
}
