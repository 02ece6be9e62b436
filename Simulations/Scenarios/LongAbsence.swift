import Accounts
import Context
import Engine
import Gossip
import JSON
import NodeCore
import Tasks

/// One of three durable nodes is cut off for a year. Both sides write and delete.
struct LongAbsence: Scenario {
    static let name = "long-absence"
    static let promise = "After a year apart, no write of either side is lost, and no deleted key comes back."

    func options(_ dice: inout Dice) -> Options { .longAbsence(size: 3, &dice) }

    func run(_ cluster: Cluster) throws(Violation) {
        func write(_ key: String, _ value: Int?, at node: Int) throws(Violation) {
            let request = Request.make(value == nil ? .delete : .put, "/api/context/\(SocialAct.namespace)/\(key)")
            let body = value.map { Array(#"{"value":\#($0)}"#.utf8) } ?? []
            try cluster.expect(200..<300, "a partition stops no write", request, body, at: node)
        }
        try cluster.found()
        for key in ["kept", "gone-here", "gone-there", "changed", "made-again"] { try write(key, 1, at: 0) }
        try cluster.becomesWhole(trustMs: 10_000, eventsMs: 3_000)
        try cluster.part([2])
        for (key, value, node) in [
            ("gone-here", nil, 0), ("gone-there", nil, 2), ("changed", 2, 2), ("made-again", nil, 1),
            ("made-again", 3, 1), ("new-here", 4, 0), ("new-there", 5, 2),
        ] {
            try write(key, value, at: node)
        }
        // Both logs drop the entries above, so only a merge of states can bring them.
        for number in 0..<4 * cluster.options.keptEntries { try write("filler", number, at: number % 2 * 2) }
        try cluster.passAYear()
        // The causal context has to outlast a restart.
        let restarted = Int(cluster.faults.below(3))
        cluster.crash(restarted)
        cluster.start(restarted)
        try cluster.run(milliseconds: 10_000)
        try cluster.reunite()
        for (key, value) in [
            ("kept", 1), ("gone-here", nil), ("gone-there", nil), ("changed", 2), ("made-again", 3), ("new-here", 4),
            ("new-there", 5),
        ] {
            let promise = value == nil ? "a deletion stays" : "an acknowledged write stays"
            try cluster.everywhere(promise, .get("/api/context/\(SocialAct.namespace)/\(key)")) {
                status, json in
                value.map { json["value"] == .number(Double($0)) } ?? (status == 404)
            }
        }
    }
}

/// One of three durable nodes is cut off for a year, and then two new nodes join it.
struct LoneMajority: Scenario {
    static let name = "lone-majority"
    static let promise = "Neither time nor new nodes make a second majority."

    func options(_ dice: inout Dice) -> Options { .longAbsence(size: 5, &dice) }

    func run(_ cluster: Cluster) throws(Violation) {
        for node in 0..<3 { cluster.start(node) }
        try cluster.becomesWhole(trustMs: 10_000, eventsMs: 1_000)
        for what in Society.founding { try cluster.act(what, at: 0) }
        let task = #"{"id":"wire","created_by":"agent-0","description":"d","strict":true}"#
        try cluster.expect(201..<202, "a task is posted", .post("/api/tasks"), Array(task.utf8), at: 0)
        try cluster.becomesWhole(trustMs: 10_000, eventsMs: 3_000)
        func claim(_ statuses: Range<Int>, _ promise: String, at node: Int) throws(Violation) {
            try cluster.expect(
                statuses, promise, .post("/api/tasks/wire/claim"), Array(#"{"agent_id":"agent-1"}"#.utf8), at: node)
        }
        cluster.cut(Cut.between([0, 1], [2, 3, 4]))
        try cluster.run(milliseconds: 60_000)
        try cluster.passAYear()
        try claim(503..<504, "time makes no majority", at: 2)
        cluster.crash(2)
        cluster.start(2)
        try cluster.run(milliseconds: 10_000)
        try claim(503..<504, "a restart makes no majority", at: 2)
        try cluster.passAYear()
        cluster.startAll()
        try cluster.run(milliseconds: 30_000)
        for node in 2..<5 { try claim(503..<504, "new nodes make no majority", at: node) }
        try claim(200..<201, "the majority grants a strict claim", at: 0)
        try cluster.reunite()
        try cluster.everywhere("new nodes vote once they have met a majority", .get("/api/cluster")) { _, json in
            json["members"]?.array?.count { $0["roster"] == .string("voter") } == 5
        }
    }
}

/// The node that holds all credits of an account is cut off for a year. Then an operator removes it.
struct WaitingShare: Scenario {
    static let name = "waiting-share"
    static let promise =
        "A share of credits waits for its node until an operator removes that node, which then says so."

    func options(_ dice: inout Dice) -> Options { .longAbsence(size: 3, &dice) }

    func run(_ cluster: Cluster) throws(Violation) {
        func operate(_ request: Request, _ body: String = "", at node: Int) throws(Violation) {
            let claim = cluster.nodes[node].operatorClaim
            try cluster.expect(
                200..<300, "an operator's request is done", request, by: claim, Array(body.utf8), at: node)
        }
        func pay(_ statuses: Range<Int>, _ promise: String, at node: Int) throws(Violation) {
            let body = Array(#"{"to":"agent-2","amount":100}"#.utf8)
            try cluster.expect(statuses, promise, .post("/api/accounts/agent-1/transfers"), body, at: node)
        }
        try cluster.found()
        try operate(.post("/api/accounts/agent-1/grants"), #"{"amount":100}"#, at: 2)
        try cluster.becomesWhole(trustMs: 10_000, eventsMs: 3_000)
        try cluster.part([2])
        try cluster.passAYear()
        for node in 0..<2 { try pay(409..<410, "time moves no share", at: node) }
        try operate(.delete("/api/cluster/members/n2"), at: 0)
        try cluster.run(milliseconds: 5_000)
        try pay(200..<201, "the share of a removed node can be spent", at: 1)
        cluster.heal()
        try cluster.eventually("a removed node says so", withinMs: 120_000) { (cluster) throws(Violation) in
            let health = try cluster.answer(.get("/health"), at: 2).1
            return health["status"] == .string("removed") ? nil : "\(health)"
        }
        try pay(503..<504, "a removed node takes no write", at: 2)
    }
}

extension Cluster {
    /// Asks a node, and expects one of these statuses.
    func expect(
        _ statuses: Range<Int>, _ promise: String, _ request: Request, by caller: Claim = .local, _ body: [UInt8],
        at node: Int
    ) throws(Violation) {
        let (status, json) = try answer(request, by: caller, body, at: node)
        if !statuses.contains(status) { throw Violation(promise, "node \(node) answers \(status) \(json)") }
    }

    /// Lets a year pass, and then enough time for the nodes to act on it.
    func passAYear() throws(Violation) {
        jump(milliseconds: Plan.longestJumpMs)
        try run(milliseconds: 60_000)
    }

    /// The network heals, and all nodes become equal.
    func reunite() throws(Violation) {
        heal()
        try becomesWhole(trustMs: 60_000, eventsMs: 30_000)
        // States are compared a little after the logs are equal.
        try run(milliseconds: 10_000)
    }
}

extension Options {
    /// Durable nodes with short logs, and no workload of their own.
    static func longAbsence(size: Int, _ dice: inout Dice) -> Options {
        var options = Options.twoSides(&dice)
        options.size = size
        options.disks = allDisks(size)
        options.keptEntries = 60
        options.tombstonesMs = 20_000
        options.statesSize = false
        return options
    }
}
