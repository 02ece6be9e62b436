import Chats
import Engine
import Gossip
import JSON
import NodeCore
import Work

extension Cluster {
    /// Posts a task with a lease of 90 seconds at node 0.
    fileprivate func postLeasedTask(_ id: String, _ terms: String) throws(Violation) {
        let body = #"{"id":"\#(id)","created_by":"agent-0","description":"d","lease_ms":90000,\#(terms)}"#
        try expect(201..<202, "a task is posted", .post("/api/tasks"), Array(body.utf8), at: 0)
    }

    /// Claims or renews tasks for agent 1, and returns the tokens.
    @discardableResult
    fileprivate func renew(_ tasks: [String], at node: Int) throws(Violation) -> [Int] {
        var tokens: [Int] = []
        for task in tasks { tokens.append(Int(try act(.claim(task: task, 1), at: node)["token"]?.number ?? 0)) }
        return tokens
    }
}

/// An agent renews its claims on one side of a partition. The other side has no clients and sees the leases run out.
struct RenewedLeases: Scenario {
    static let name = "renewed-leases"
    static let invariant = "A side that has missed a renewal, a claim or a cancellation does not undo it by its timers."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.twoSides(&rng)
        options.size = 3
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.setUpAgents()
        let terms = [
            ("strict-once", #""strict":true,"max_attempts":1"#), ("strict", #""strict":true"#),
            ("once", #""max_attempts":1"#), ("plain", #""strict":false"#),
        ]
        for (id, terms) in terms { try cluster.postLeasedTask(id, terms) }
        try cluster.postLeasedTask("cancelled", #""strict":false"#)
        try cluster.postLeasedTask("auction", #""choose":"bids","bid_ms":70000"#)
        let held = terms.map(\.0)
        try cluster.renew(held + ["cancelled"], at: 0)
        try cluster.run(milliseconds: 2_000)
        try cluster.isolate([2])
        try cluster.expect(200..<300, "a task is cancelled", .delete("/api/tasks/cancelled"), Array("{}".utf8), at: 0)
        var tokens = try cluster.renew(held, at: 0)
        for _ in 0..<2 {
            try cluster.run(milliseconds: 30_000)
            tokens = try cluster.renew(held + ["auction"], at: 0)
        }
        let late = AgentAction(operation: .complete(task: "strict", 1, token: tokens[1]))
        try cluster.expect(
            409..<504, "a minority accepts no result after a strict lease", late.request, late.body(0), at: 2)

        try cluster.healAndCheck()
        for (task, token) in zip(held + ["auction"], tokens) {
            try cluster.everywhere("a renewed claim survives the heal", .get("/api/tasks/\(task)")) { _, task in
                task["status"]?.text == "claimed" && task["token"] == .number(Double(token))
            }
            try cluster.act(.complete(task: task, 1, token: token), at: 2)
        }
        try cluster.everywhere("a cancelled task stays cancelled", .get("/api/tasks/cancelled")) { _, task in
            task["status"]?.text == "cancelled"
        }
        try cluster.everywhere(
            "a renewed lease does not count as a failure", .get("/api/agents/\(AgentAction.name(1))/reputation")
        ) {
            _, counts in
            counts["failed"] == .number(0)
        }
    }
}

/// A strict lease expires at a coordinator that has not contacted its majority for a while, and then at an isolated
/// one.
struct LapsedStrictLease: Scenario {
    static let name = "lapsed-strict-lease"
    static let invariant = "A strict lease that has run out ends as soon as its coordinator has a majority."

    func options(_ rng: inout SeededRandom) -> Options { RenewedLeases().options(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        func expect(_ status: String, _ guarantee: String) throws(Violation) {
            try cluster.everywhere(guarantee, .get("/api/tasks/one")) { _, task in task["status"]?.text == status }
        }
        try cluster.setUpAgents()
        try cluster.postLeasedTask("one", #""strict":true,"retry_ms":0"#)
        try cluster.renew(["one"], at: 0)
        try cluster.run(milliseconds: 93_000)
        try expect("open", "a strict lease expires on time")

        try cluster.renew(["one"], at: 0)
        try cluster.run(milliseconds: 2_000)
        cluster.cut(Cut.between([0], [1, 2]) + Cut.between([1], [2]))
        try cluster.run(milliseconds: 95_000)
        try expect("claimed", "no strict lease ends without a majority")
        try cluster.healAndCheck()
        try expect("open", "an overdue strict lease ends after the heal")
    }
}

/// One side renews a claim. The other sees it run out and gives the task to another agent.
struct RenewedAndClaimed: Scenario {
    static let name = "renewed-and-claimed"
    static let invariant = "A renewal that loses to a claim of the other side is reported as a conflict."

    func options(_ rng: inout SeededRandom) -> Options { RenewedLeases().options(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.setUpAgents()
        try cluster.postLeasedTask("one", #""strict":false"#)
        try cluster.renew(["one"], at: 0)
        try cluster.run(milliseconds: 2_000)
        try cluster.isolate([2])
        try cluster.renew(["one"], at: 0)
        try cluster.run(milliseconds: 35_000)
        try cluster.act(.claim(task: "one", 2), at: 2)
        try cluster.healAndCheck()
        try cluster.expectConflict("double_claim", of: "one")
    }
}

/// The majority passes a turn to the next agent. At the isolated node, the old turn expires or is released.
struct PassedTurn: Scenario {
    static let name = "passed-turn"
    static let invariant = "The end of a turn on one side does not end the next turn, which the other side has granted."

    func options(_ rng: inout SeededRandom) -> Options { RenewedLeases().options(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.setUpAgents()
        let chats = ["lab", "court"]
        for chat in chats {
            let rules = Array(#"{"slot_ms":90000,"strict":true}"#.utf8)
            try cluster.expect(200..<201, "rules are set", .patch("/api/chats/\(chat)/speaker"), rules, at: 0)
            for agent in 1...2 { try cluster.act(.ask(chat: chat, agent), at: 0) }
        }
        try cluster.run(milliseconds: 2_000)
        try cluster.isolate([2])
        for chat in chats { try cluster.act(.release(chat: chat, 1), at: 0) }
        try cluster.act(.release(chat: "lab", 1), at: 2)
        try cluster.run(milliseconds: 35_000)
        try cluster.healAndCheck()
        for chat in chats {
            try cluster.everywhere("a granted turn survives the heal", .get("/api/chats/\(chat)/speaker")) {
                _, speaker in
                speaker["current_speaker"] == .string(AgentAction.name(2))
            }
        }
    }
}

/// While the coordinator of a strict task is cut off, its successor proposes a claim, and is cut off itself before any
/// peer stores the proposal. The first coordinator returns and grants the task in its old term.
struct StrandedProposal: Scenario {
    static let name = "stranded-proposal"
    static let invariant = "A proposal that no majority had stored does not replace a later grant of an earlier term."

    func options(_ rng: inout SeededRandom) -> Options { RenewedLeases().options(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.setUpAgents()
        for (task, proposedAgent) in [("claimed", 2), ("renewed", 1)] {
            let terms = #"{"id":"\#(task)","created_by":"agent-0","description":"d","lease_ms":600000,"strict":true}"#
            try cluster.expect(201..<202, "a task is posted", .post("/api/tasks"), Array(terms.utf8), at: 0)
            if proposedAgent == 1 { try cluster.renew([task], at: 0) }
            try cluster.run(milliseconds: 2_000)
            let successor = try strandProposal(for: proposedAgent, task, cluster)
            try cluster.isolate([successor])
            let token = try cluster.renew([task], at: 0)[0]
            try cluster.healAndCheck()
            try cluster.everywhere("an acknowledged claim survives the heal", .get("/api/tasks/\(task)")) { _, task in
                task["status"]?.text == "claimed" && task["token"] == .number(Double(token))
            }
            try cluster.act(.complete(task: task, 1, token: token), at: successor)
        }

        // If no other node has granted the task in the meantime, the stranded proposal is confirmed after the heal.
        // Only then can its lease expire.
        let terms = #"{"id":"kept","created_by":"agent-0","description":"d","lease_ms":200000,"strict":true}"#
        try cluster.expect(201..<202, "a task is posted", .post("/api/tasks"), Array(terms.utf8), at: 0)
        try cluster.run(milliseconds: 2_000)
        _ = try strandProposal(for: 2, "kept", cluster)
        try cluster.healAndCheck()
        for status in ["claimed", "open"] {
            try cluster.everywhere("another node's proposal is confirmed", .get("/api/tasks/kept")) { _, task in
                task["status"]?.text == status
            }
            try cluster.run(milliseconds: 230_000)
        }
    }

    /// Cuts off the coordinator, node 0, and makes its successor propose a claim that no peer can store. Returns the
    /// successor's index.
    private func strandProposal(for agent: Int, _ task: String, _ cluster: Cluster) throws(Violation) -> Int {
        cluster.cut(Cut.between([0], [1, 2]))
        try cluster.run(milliseconds: 30_000)
        cluster.cut(Cut.between([0], [1, 2]) + Cut.between([1], [2]))
        var successor: Int?
        for node in 1...2 {
            cluster.send(
                .post("/api/tasks/\(task)/claim"), #"{"agent_id":"\#(AgentAction.name(agent))"}"#,
                to: cluster.nodes[node]
            ) {
                if "\($0.json)".split(separator: " ").contains("stored") { successor = node }
            }
        }
        try cluster.run(milliseconds: 30_000)
        guard let successor else { throw Violation("a successor makes a proposal", "none waits for a majority") }
        return successor
    }
}

/// Two nodes without a link between them create strict tasks with the same ids, so each takes itself for their coordinator.
/// Both reach a majority through the third node, and each gets a claim for another agent.
struct StrictTwins: Scenario {
    static let name = "strict-twins"
    static let invariant = "Two nodes that have created one strict task do not both grant it."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.setUpAgents()
        cluster.cut(Cut.between([1], [2]))
        try cluster.run(milliseconds: 10_000)
        for round in 0..<20 {
            let task = "twin-\(round)"
            let terms = #"{"id":"\#(task)","created_by":"agent-0","description":"d","lease_ms":600000,"strict":true}"#
            var holders: Set<Int> = []
            func claim(by agent: Int, at node: Int) {
                let body = #"{"agent_id":"\#(AgentAction.name(agent))"}"#
                cluster.send(.post("/api/tasks/\(task)/claim"), body, to: cluster.nodes[node]) {
                    if $0.isSuccess { holders.insert(agent) }
                }
            }
            for node in 1...2 {
                cluster.send(.post("/api/tasks"), terms, to: cluster.nodes[node]) { _ in claim(by: node, at: node) }
                try cluster.run(milliseconds: cluster.faults.below(10))
            }
            try cluster.run(milliseconds: 5_000)
            // Entries take a second over the third node, so both claims may have got 503.
            for agent in 1...2 { claim(by: agent, at: 0) }
            try cluster.run(milliseconds: 2_000)
            guard holders.count == 1 else {
                throw Violation("a strict task has one holder", "\(task) has \(holders.count)")
            }
        }
        try cluster.healAndCheck()
    }
}

/// A cut-off node ends two auctions with the bids that it has, and gives a third task to an agent.
struct IdleAuction: Scenario {
    static let name = "idle-auction"
    static let invariant = "An award yields to a claim on the other side, and every claim yields to a cancellation."

    func options(_ rng: inout SeededRandom) -> Options { RenewedLeases().options(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        func bid(_ task: String, by agent: Int, price: Int) throws(Violation) {
            let body = #"{"agent_id":"\#(AgentAction.name(agent))","price":\#(price)}"#
            try cluster.expect(200..<300, "an agent bids", .post("/api/tasks/\(task)/bids"), Array(body.utf8), at: 0)
        }
        try cluster.setUpAgents()
        for task in ["cancelled", "won"] {
            try cluster.postLeasedTask(task, #""choose":"bids","bid_ms":70000"#)
            try bid(task, by: 2, price: 0)
        }
        try cluster.postLeasedTask("claimed", #""strict":false"#)
        try cluster.run(milliseconds: 2_000)
        try cluster.isolate([2])
        for task in ["cancelled", "claimed"] {
            try cluster.expect(200..<300, "a task is cancelled", .delete("/api/tasks/\(task)"), Array("{}".utf8), at: 0)
        }
        try cluster.run(milliseconds: 15_000)
        try cluster.renew(["claimed"], at: 2)
        let token = Int(try cluster.act(.claim(task: "won", 2), at: 0)["token"]?.number ?? 0)
        try cluster.healAndCheck()
        for task in ["cancelled", "claimed"] {
            try cluster.everywhere("a cancelled task stays cancelled", .get("/api/tasks/\(task)")) { _, task in
                task["status"]?.text == "cancelled"
            }
        }
        try cluster.act(.complete(task: "won", 2, token: token), at: 2)
    }
}
