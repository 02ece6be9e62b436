import Accounts
import CRDT
import Engine
import Gossip
import JSON
import NodeCore
import Work

/// Grants and transfers are repeated, a node leaves with a share, and two nodes race for the share of a removed one.
struct CreditShares: Scenario {
    static let name = "credit-shares"
    static let invariant = "A repeated request moves credits once, and each share passes to exactly one other node."

    func options(_ rng: inout SeededRandom) -> Options { .credits(size: 4, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.setUpAgents()
        let (grant, transfer) = (PostedID(&cluster.faults).text, PostedID(&cluster.faults).text)
        for node in [3, 3, 0] {
            try cluster.act(.grant(0, id: grant), at: node)
            try cluster.act(.pay(0, 1, amount: 5, id: transfer), at: node)
            try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 3_000)
            try cluster.expectBalances([Collaboration.grant - 5, 5], "a repeated grant or transfer moves credits once")
        }

        // Moves the payee's credits into the share of the node that leaves.
        for (payer, payee) in [(1, 0), (0, 1)] {
            cluster.pay(from: payer, to: payee, amount: 5, at: 3)
            try cluster.run(milliseconds: 3_000)
        }
        cluster.leave(3)
        try cluster.run(milliseconds: 20_000)
        cluster.pay(from: 1, to: 0, amount: 5, at: 2)
        try cluster.run(milliseconds: 3_000)
        try cluster.expectBalances([Collaboration.grant, 0], "a node that leaves gives its shares away")

        // Received credits go into the share of the node that makes the transfer.
        cluster.pay(from: 0, to: 1, amount: Collaboration.grant, at: 2)
        try cluster.run(milliseconds: 3_000)
        cluster.start(3)
        try cluster.awaitConvergence(trustMs: 30_000, eventsMs: 3_000)
        cluster.crash(2)
        try cluster.run(milliseconds: 30_000)
        cluster.send(.delete("/api/cluster/members/n2"), to: cluster.nodes[0])
        try cluster.run(milliseconds: 5_000)
        for node in [0, 1, 3] { cluster.pay(from: 1, to: 2, amount: Collaboration.grant, at: node) }
        try cluster.run(milliseconds: 3_000)
        try cluster.expectBalances([0, 0, Collaboration.grant], "the share of a removed node has one heir")
    }
}

/// A node leaves during a partition, and its peer spends the shares that it was given. The other side learns of the
/// leave by gossip before it reads those entries.
struct ShareOfALeaver: Scenario {
    static let name = "share-of-a-leaver"
    static let invariant = "No node inherits a share that its owner has given away."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3, &rng)
        (options.bytesPerMs, options.forgetMs) = (100, 4_000)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.setUpAgents()
        for agent in 0..<3 { try cluster.grant(agent, at: 1) }
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 3_000)
        try cluster.isolate([0])
        try cluster.run(milliseconds: 300_000)
        for number in 0..<200 { try cluster.writeKey("filler", number, at: 2) }
        cluster.leave(1)
        try cluster.run(milliseconds: 20_000)
        for agent in 0..<3 { cluster.pay(from: agent, to: 3, amount: Collaboration.grant, at: 2) }
        try cluster.run(milliseconds: 1_000)
        cluster.heal()
        for _ in 0..<300 {
            for agent in 0..<3 { cluster.pay(from: agent, to: 3, amount: Collaboration.grant, at: 0) }
            try cluster.run(milliseconds: 100)
        }
        try cluster.expectBalances([0, 0, 0, 3 * Collaboration.grant], "a share is spent once")
    }
}

/// A node and an image of its disk spend the same share on two sides of a partition.
struct ClonedShare: Scenario {
    static let name = "cloned-share"
    static let invariant = "A disk image can overdraw an account, but it creates no credits and loses no transfer."

    func options(_ rng: inout SeededRandom) -> Options { .credits(size: 3, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.setUpAgents()
        try cluster.grant(0, at: 0)
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 3_000)
        cluster.cut(Cut.between([0, 1], [2]))
        cluster.inject(.clone(of: 0, on: 2))
        try cluster.run(milliseconds: 10_000)
        cluster.pay(from: 0, to: 1, amount: 15, at: 0)
        cluster.pay(from: 0, to: 2, amount: 10, at: 2)
        try cluster.run(milliseconds: 1_000)
        cluster.heal()
        try cluster.awaitConvergence(trustMs: 60_000, eventsMs: 30_000)
        try cluster.expectBalances([Collaboration.grant - 25, 15, 10], "both copies of a node keep their transfers")
    }
}

/// A node and an image of its disk pay the same reward to different agents.
struct ClonedReward: Scenario {
    static let name = "cloned-reward"
    static let invariant = "A reward that is paid twice creates no credits."

    func options(_ rng: inout SeededRandom) -> Options { .credits(size: 2, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.setUpAgents()
        try cluster.grant(0, at: 0)
        // Without an id, the task and its reward stay at the node that will be cloned.
        let terms = #"{"created_by":"\#(AgentAction.name(0))","description":"d","reward":\#(Collaboration.reward)}"#
        let task = try cluster.response(.post("/api/tasks"), Array(terms.utf8), at: 0).1["id"]?.text ?? ""
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 3_000)
        cluster.cut(Cut.between([0], [1]))
        cluster.inject(.clone(of: 0, on: 1))
        try cluster.run(milliseconds: 60_000)
        for node in 0..<2 {
            let agent = AgentAction.name(node + 1)
            cluster.send(.post("/api/tasks/\(task)/claim"), #"{"agent_id":"\#(agent)"}"#, to: cluster.nodes[node]) {
                response in
                let body = #"{"agent_id":"\#(agent)","token":\#(Int(response.json["token"]?.number ?? 0)),"result":1}"#
                cluster.send(.post("/api/tasks/\(task)/complete"), body, to: cluster.nodes[node])
            }
        }
        try cluster.run(milliseconds: 3_000)
        try cluster.healAndConverge()
        try cluster.expectBalances(
            [Collaboration.grant - 2 * Collaboration.reward, Collaboration.reward, Collaboration.reward], Self.invariant
        )
    }
}

/// A node is cut off, makes a grant and a transfer, and is killed. The client repeats both at the other nodes.
struct PaidTwice: Scenario {
    static let name = "paid-twice"
    static let invariant = "A payment that both sides made under one id is reported, and reversed once."

    func options(_ rng: inout SeededRandom) -> Options { .credits(size: 3, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        let (grant, transfer) = (PostedID(&cluster.faults).text, PostedID(&cluster.faults).text)
        try cluster.setUpShares()
        try cluster.isolate([2])
        for node in [2, 0] {
            try cluster.act(.pay(0, 1, amount: 5, id: transfer), at: node)
            try cluster.act(.grant(2, id: grant), at: node)
            try cluster.run(milliseconds: 1_000)
            if node == 2 { cluster.crash(2) }
        }
        cluster.start(2)
        try cluster.healAndConverge()
        try cluster.expectBalances([3 * Collaboration.grant - 5, 5, Collaboration.grant], Self.invariant)
        for id in [grant, transfer] { try cluster.expectReports(1, "double_payment", of: id) }
        for (agent, amounts) in [(1, [-5, 5, 5]), (2, [-20, 20, 20])] {
            try cluster.everywhere(Self.invariant, .get("/api/accounts/\(AgentAction.name(agent))/statement")) {
                $1.array?.map { Int($0["amount"]?.number ?? 0) } == amounts
            }
        }
    }
}

/// Three sides make the same transfer. While they merge, links fail again and nodes are killed.
struct InterruptedReversal: Scenario {
    static let name = "interrupted-reversal"
    static let invariant = "Partitions and crashes neither repeat nor prevent the reversal of a duplicate payment."

    func options(_ rng: inout SeededRandom) -> Options { .credits(size: 3, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        let transfer = PostedID(&cluster.faults).text
        try cluster.setUpShares()
        // The payee has credits at every node, so that any of them could reverse a payment.
        for node in 0..<3 { try cluster.grant(1, at: node) }
        cluster.cut(Cut.between([0], [1, 2]) + Cut.between([1], [2]))
        try cluster.run(milliseconds: 60_000)
        for node in 0..<3 { try cluster.act(.pay(0, 1, amount: 5, id: transfer), at: node) }
        func reads() -> [VersionVector] { cluster.nodes.map(\.read) }
        for _ in 0..<4 {
            cluster.heal()
            let before = reads()
            for _ in 0..<10_000 where reads() == before { try cluster.run(milliseconds: 1) }
            try cluster.run(milliseconds: cluster.faults.below(5))
            let node = Int(cluster.faults.below(3))
            cluster.cut(Cut.between([node], [0, 1, 2].filter { $0 != node }))
            if cluster.faults.oneIn(2) { try cluster.restartNow(node) }
            try cluster.run(milliseconds: 20_000)
        }
        try cluster.healAndConverge()
        try cluster.expectBalances([3 * Collaboration.grant - 5, 3 * Collaboration.grant + 5], Self.invariant)
        try cluster.expectReports(2, "double_payment", of: transfer)
    }
}

extension Cluster {
    /// Starts the nodes, and gives the first agent a share at each.
    fileprivate func setUpShares() throws(Violation) {
        try setUpAgents()
        for node in nodes.indices { try grant(0, at: node) }
        try awaitConvergence(trustMs: 10_000, eventsMs: 3_000)
    }

    /// Adds credits to the share of this node. A request with an id would run at its coordinator instead.
    fileprivate func grant(_ agent: Int, at node: Int) throws(Violation) {
        let body = #"{"amount":\#(Collaboration.grant)}"#
        let request = Request.post("/api/accounts/\(AgentAction.name(agent))/grants")
        let (status, json) = try response(request, Array(body.utf8), at: node)
        guard status == 200 else { throw Violation("a grant succeeds at node \(node)", "\(status) \(json)") }
    }

    fileprivate func pay(from payer: Int, to payee: Int, amount: Int, at node: Int) {
        let body = #"{"to":"\#(AgentAction.name(payee))","amount":\#(amount)}"#
        send(.post("/api/accounts/\(AgentAction.name(payer))/transfers"), body, to: nodes[node])
    }

    /// Checks the balances of the first agents at every running node.
    fileprivate func expectBalances(_ balances: [Int], _ invariant: String) throws(Violation) {
        for (agent, balance) in balances.enumerated() {
            try everywhere(invariant, .get("/api/accounts/\(AgentAction.name(agent))")) {
                $1["balance"] == .number(Double(balance))
            }
        }
    }
}

extension Options {
    fileprivate static func credits(size: Int, _ rng: inout SeededRandom) -> Options {
        var options = Options.twoSides(&rng)
        options.size = size
        options.disks = allDisks(size)
        return options
    }
}
