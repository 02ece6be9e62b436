import Chats
import Engine
import Gossip
import JSON
import NodeCore
import Work

/// Two durable nodes restart, and each then writes more entries to its new log than to its first log, whose id is also
/// the node's id. Requests that are forwarded to a coordinator must still get a prompt response.
struct RestartedCoordinator: Scenario {
    static let name = "restarted-coordinator"
    static let invariant = "Restarted nodes forward requests to each other without waiting for a timeout."

    func options(_ rng: inout SeededRandom) -> Options { .threeWithDisks(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.setUpAgents()
        try cluster.act(.post(task: "task-1"), at: 1)
        // Use several mailboxes, so that some have a coordinator other than node 2.
        let takes = Collaboration.agents.map { AgentAction.Kind.take($0, most: 1) }
        for take in takes { try cluster.act(take, at: 1) }
        for node in 1...2 {
            try cluster.act(.context(key: 0), at: node)
            cluster.crash(node)
            cluster.start(node)
            try cluster.awaitConvergence(trustMs: 30_000, eventsMs: 3_000)
            for _ in 0..<30 { try cluster.act(.context(key: 0), at: node) }
        }
        for operation in [AgentAction.Kind.claim(task: "task-1", 1)] + takes {
            let (act, sentAt) = (AgentAction(operation: operation), cluster.now)
            let (status, json) = try cluster.response(act.request, act.body(0), at: 2)
            guard status == 200, cluster.now - sentAt < Cluster.ackTimeoutMs * 900 else {
                throw Violation("a forwarded request succeeds before its timeout", "\(operation): \(status) \(json)")
            }
        }
    }
}

/// The disk of a coordinator stops completing writes, while the node keeps answering probes.
struct StuckCoordinator: Scenario {
    static let name = "stuck-coordinator"
    static let invariant = "Healthy nodes take over the tasks, turns and mailboxes of a node whose disk is stuck."

    func options(_ rng: inout SeededRandom) -> Options { .threeWithDisks(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.setUpAgents()
        try ProgressWorkload(cluster, cluster.faults)
            .replaceCoordinator(cluster.nodes[0], after: .disk(0, .stuck(ms: 600_000)))
        cluster.calm()
        try cluster.awaitConvergence(trustMs: 30_000, eventsMs: 10_000)
    }
}

/// The coordinator of a strict task is cut off from the majority of seven nodes.
struct CutOffCoordinator: Scenario {
    static let name = "cut-off-coordinator"
    static let invariant = "A minority stops granting strict requests before the majority takes over."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.twoSides(&rng)
        (options.size, options.statesSize) = (7, false)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.setUpAgents()
        cluster.createTaskAndChat("wire", isStrict: true, slotMs: 1_000, at: cluster.nodes[0]) { _ in }
        func isGranted(at node: Int) throws(Violation) -> Bool {
            try cluster.response(.post("/api/tasks/wire/claim"), Array(#"{"agent_id":"wire"}"#.utf8), at: node).0 == 200
        }
        for round in 0..<6 {
            cluster.heal()
            try cluster.awaitConvergence(trustMs: 30_000, eventsMs: 10_000)
            try cluster.eventually("a connected cluster grants strict requests", withinMs: 10_000) {
                (_) throws(Violation) in
                try isGranted(at: 0) ? nil : "node 0 refuses the claim"
            }
            let minority = Array(0...round % 2)
            cluster.cut(Cut.between(minority, Array(minority.count..<7)))
            try cluster.eventually("the majority takes over", withinMs: 60_000) { (_) throws(Violation) in
                try isGranted(at: 6) ? nil : "node 6 refuses the claim"
            }
            if try isGranted(at: 0) { throw Violation("only one side of a partition grants strict requests") }
        }
    }
}

/// Agents request strict work from a coordinator right around the moment at which it is cut off.
struct StrictAtTheCut: Scenario {
    static let name = "strict-at-the-cut"
    static let invariant =
        "A strict task, turn or step goes to one agent, wherever a partition falls between its messages."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.twoSides(&rng)
        options.size = 3 + 2 * Int(rng.below(2))
        options.disks = rng.oneIn(2) ? Options.allDisks(options.size) : 0
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.setUpAgents()
        let (first, last) = (cluster.nodes[0], cluster.nodes[cluster.nodes.count - 1])
        for round in 0..<4 {
            let name = "wire\(round)"
            // Also create an unrelated task. Requests for it keep the coordinator's lease from the majority current.
            for id in [name, "warm-\(round)"] {
                try cluster.establishTaskAndChat(id, isStrict: true, slotMs: 900_000, at: first)
            }
            cluster.introduce("other", at: first)
            cluster.send(.put("/api/chats/\(name)/members/other"), "{}", to: first)
            let step = #"{"id":"\#(name)","agent_id":"worker","strict":true,"timeout_ms":900000}"#
            cluster.send(
                .post("/api/executions?wait_ms=0"), #"{"id":"run\#(round)","name":"w","steps":[\#(step)]}"#, to: first)
            try cluster.run(milliseconds: 500)
            cluster.send(.post("/api/tasks/\("warm-\(round)")/claim"), #"{"agent_id":"other"}"#, to: first)
            try cluster.run(milliseconds: 2_000)

            let grants = Grants(cluster, name)
            let minority = Array(0..<cluster.nodes.count / 2)
            let cut = Cut.between(minority, Array(minority.count..<cluster.nodes.count))
            if round == 0 { cluster.cut(cut) }
            grants.request(as: name, at: first)
            if round > 0 {
                try cluster.run(milliseconds: cluster.faults.below(1 << UInt64(2 * round)))
                cluster.cut(cut)
            }
            try cluster.run(milliseconds: 30_000)
            grants.request(as: "other", at: last)
            try cluster.run(milliseconds: 10_000)
            if round == 0, grants.holders.count < 3 {
                throw Violation("the majority grants strict requests", "\(grants.holders)")
            }
            cluster.heal()
            try cluster.awaitConvergence(trustMs: 30_000, eventsMs: 10_000)
            grants.request(as: round == 0 ? name : "other", at: first)
            try cluster.run(milliseconds: 10_000)
        }
    }

    /// The holders of the task, the turn and the step with one name.
    private final class Grants {
        private let cluster: Cluster
        private let name: String
        private(set) var holders: [String: String] = [:]

        init(_ cluster: Cluster, _ name: String) { (self.cluster, self.name) = (cluster, name) }

        func request(as agent: String, at node: Node) {
            let body = #"{"agent_id":"\#(agent)"}"#
            cluster.send(.post("/api/tasks/\(name)/claim"), body, to: node) { [self] (response) throws(Violation) in
                if response.isSuccess { try note("task", agent) }
            }
            cluster.send(.post("/api/chats/\(name)/speaker/request"), body, to: node) {
                [self] (response) throws(Violation) in
                if response.json["granted"] == .bool(true) { try note("turn", agent) }
            }
            // This agent is not registered, so it gets no posted tasks.
            let poll = #"{"agent_id":"worker","max":9,"wait_ms":5000}"#
            cluster.send(.post("/api/tasks/claim"), poll, to: node) { [self] (response) throws(Violation) in
                for task in response.json.array ?? [] where task["step"]?.text == name {
                    try note("step", "the request at \(response.source.at) µs")
                }
            }
        }

        private func note(_ subject: String, _ holder: String) throws(Violation) {
            guard let earlier = holders.updateValue(holder, forKey: subject), earlier != holder else { return }
            throw Violation(
                "strict work goes to one agent", "the \(subject) \(name) went to \(earlier) and to \(holder)")
        }
    }
}

extension Options {
    fileprivate static func threeWithDisks(_ rng: inout SeededRandom) -> Options {
        var options = Options.twoSides(&rng)
        options.size = 3
        options.disks = allDisks(3)
        return options
    }
}
