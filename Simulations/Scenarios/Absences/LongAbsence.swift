import Accounts
import Context
import Engine
import Gossip
import JSON
import NodeCore
import Work

/// One of three durable nodes is cut off for a year. Both sides write and delete.
struct LongAbsence: Scenario {
    static let name = "long-absence"
    static let invariant = "After a year apart, no write of either side is lost, and no deleted key comes back."

    func options(_ rng: inout SeededRandom) -> Options { .longAbsence(size: 3, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.setUpAgents()
        for key in ["kept", "gone-here", "gone-there", "changed", "made-again"] { try cluster.writeKey(key, 1, at: 0) }
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 3_000)
        try cluster.isolate([2])
        for (key, value, node) in [
            ("gone-here", nil, 0), ("gone-there", nil, 2), ("changed", 2, 2), ("made-again", nil, 1),
            ("made-again", 3, 1), ("new-here", 4, 0), ("new-there", 5, 2),
        ] {
            try cluster.writeKey(key, value, at: node)
        }
        // Write filler on both sides until retention has dropped the entries above. They can then be replicated only by
        // merging the nodes' states.
        for number in 0..<4 * cluster.options.keptEntries { try cluster.writeKey("filler", number, at: number % 2 * 2) }
        try cluster.passAYear()
        // Restart a node: its record of the writes that it has seen, which a merge needs to tell a deleted key from a
        // new one, must survive that.
        let restarted = Int(cluster.faults.below(3))
        cluster.crash(restarted)
        cluster.start(restarted)
        try cluster.run(milliseconds: 10_000)
        try cluster.healAndConverge()
        for (key, value) in [
            ("kept", 1), ("gone-here", nil), ("gone-there", nil), ("changed", 2), ("made-again", 3), ("new-here", 4),
            ("new-there", 5),
        ] {
            let invariant = value == nil ? "a deletion stays" : "an acknowledged write stays"
            try cluster.everywhere(invariant, .get("/api/context/\(AgentAction.namespace)/\(key)")) {
                status, json in
                value.map { json["value"] == .number(Double($0)) } ?? (status == 404)
            }
        }
    }
}

/// One of three durable nodes is cut off for a year, and then two new nodes join it.
struct LoneMajority: Scenario {
    static let name = "lone-majority"
    static let invariant = "Neither a long absence nor new nodes create a second majority."

    func options(_ rng: inout SeededRandom) -> Options { .longAbsence(size: 5, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        for node in 0..<3 { cluster.start(node) }
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        for operation in Collaboration.setup { try cluster.act(operation, at: 0) }
        let task = #"{"id":"wire","created_by":"agent-0","description":"d","strict":true}"#
        try cluster.expect(201..<202, "a task is posted", .post("/api/tasks"), Array(task.utf8), at: 0)
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 3_000)
        func claim(_ statuses: Range<Int>, _ invariant: String, at node: Int) throws(Violation) {
            try cluster.expect(
                statuses, invariant, .post("/api/tasks/wire/claim"), Array(#"{"agent_id":"agent-1"}"#.utf8), at: node)
        }
        cluster.cut(Cut.between([0, 1], [2, 3, 4]))
        try cluster.run(milliseconds: 60_000)
        try cluster.passAYear()
        try claim(503..<504, "a long absence does not create a majority", at: 2)
        cluster.crash(2)
        cluster.start(2)
        try cluster.run(milliseconds: 10_000)
        try claim(503..<504, "a restart does not create a majority", at: 2)
        try cluster.passAYear()
        cluster.startAll()
        try cluster.run(milliseconds: 30_000)
        for node in 2..<5 { try claim(503..<504, "new nodes do not create a majority", at: node) }
        try claim(200..<201, "the majority grants a strict claim", at: 0)
        try cluster.healAndConverge()
        try cluster.everywhere("new nodes vote once they have met a majority", .get("/api/cluster")) { _, json in
            json["members"]?.array?.count { $0["roster"] == .string("voter") } == 5
        }
    }
}

/// The node that holds all credits of an account is cut off for a year. Then an operator removes it.
struct WaitingShare: Scenario {
    static let name = "waiting-share"
    static let invariant =
        "A share of credits stays with an absent node until an operator removes it. It then refuses "
        + "writes."

    func options(_ rng: inout SeededRandom) -> Options { .longAbsence(size: 3, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        func operate(_ request: Request, _ body: String = "", at node: Int) throws(Violation) {
            let credential = cluster.nodes[node].operatorCredential
            try cluster.expect(
                200..<300, "an operator's request succeeds", request, by: credential, Array(body.utf8), at: node)
        }
        func pay(_ statuses: Range<Int>, _ invariant: String, at node: Int) throws(Violation) {
            let body = Array(#"{"to":"agent-2","amount":100}"#.utf8)
            try cluster.expect(statuses, invariant, .post("/api/accounts/agent-1/transfers"), body, at: node)
        }
        try cluster.setUpAgents()
        try operate(.post("/api/accounts/agent-1/grants"), #"{"amount":100}"#, at: 2)
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 3_000)
        try cluster.isolate([2])
        try cluster.passAYear()
        for node in 0..<2 { try pay(409..<410, "a long absence does not move a share", at: node) }
        try cluster.removeMember(2, at: 0)
        try cluster.run(milliseconds: 5_000)
        try pay(200..<201, "the share of a removed node can be spent", at: 1)
        cluster.heal()
        try cluster.eventually("a removed node reports its removal", withinMs: 120_000) { (cluster) throws(Violation) in
            let health = try cluster.response(.get("/health"), at: 2).1
            return health["status"] == .string("removed") ? nil : "\(health)"
        }
        try pay(503..<504, "a removed node accepts no write", at: 2)
    }
}

extension Cluster {
    /// Sends a request, and throws unless the status is in `statuses`.
    func expect(
        _ statuses: Range<Int>, _ invariant: String, _ request: Request, by caller: Credential = .local,
        _ body: [UInt8],
        at node: Int
    ) throws(Violation) {
        let (status, json) = try response(request, by: caller, body, at: node)
        if !statuses.contains(status) { throw Violation(invariant, "node \(node) returns \(status) \(json)") }
    }

    /// Lets a year pass, and then enough time for the nodes to act on it.
    func passAYear() throws(Violation) {
        jump(milliseconds: Plan.longestJumpMs)
        try run(milliseconds: 60_000)
    }

    /// Heals the network and waits until the nodes have converged.
    func healAndConverge() throws(Violation) {
        heal()
        try awaitConvergence(trustMs: 60_000, eventsMs: 30_000)
        // Nodes compare their states shortly after their logs have converged.
        try run(milliseconds: 10_000)
    }
}

extension Options {
    /// Durable nodes with short logs, and no workload of their own.
    static func longAbsence(size: Int, _ rng: inout SeededRandom) -> Options {
        var options = Options.twoSides(&rng)
        options.size = size
        options.disks = allDisks(size)
        options.keptEntries = 60
        options.tombstonesMs = 20_000
        options.statesSize = false
        return options
    }
}
