import Gossip
import JSON
import NodeCore

/// A `KeyWorkload` runs while each node in turn restarts gracefully.
struct KeysThroughRestarts: Scenario {
    static let name = "keys-through-restarts"
    static let invariant = "Concurrency keys and the limit of an agent hold during a rolling restart."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3, hasDisks: true, &rng)
        (options.latencyUs, options.jitterUs) = (2_000, 6_000)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        let keys = try KeyWorkload(cluster, cluster.faults, mode: .healthy)
        try keys.run(milliseconds: 5_000)
        for node in cluster.nodes {
            cluster.inject(.disk(node.index, .slow(ms: 200)))
            try keys.run(milliseconds: 100)
            cluster.leave(node.index)
            for _ in 0..<150 where node.isRunning { try keys.run(milliseconds: 100) }
            guard !node.isRunning else { throw Violation("a leaving node exits", "node \(node.index)") }
            cluster.start(node.index)
            try keys.run(milliseconds: 6_000)
        }
        try keys.settle()
    }
}

/// All nodes receive the same ids at once, while each in turn restarts gracefully.
struct IDsThroughRestarts: Scenario {
    static let name = "ids-through-restarts"
    static let invariant = "An id that several nodes receive at once is created once, also during a rolling restart."

    func options(_ rng: inout SeededRandom) -> Options { KeysThroughRestarts().options(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        var (count, created) = (0, Set<Int>())
        func post() throws(Violation) {
            count += 1
            let (id, body) = (count, #"{"id":"once\#(count)","created_by":"agent-0","description":"d"}"#)
            for node in cluster.nodes where node.takesClients {
                cluster.send(.post("/api/tasks"), body, to: node) { (response) throws(Violation) in
                    if response.status == 201, !created.insert(id).inserted {
                        throw Violation(Self.invariant, "once\(id)")
                    }
                }
            }
            try cluster.run(milliseconds: 1 + cluster.faults.below(20))
        }
        try cluster.startTogether()
        for node in cluster.nodes {
            try cluster.run(milliseconds: 6_000)
            try post()
            cluster.leave(node.index)
            for _ in 0..<10 { try post() }
            try cluster.run(milliseconds: 15_000)
            cluster.start(node.index)
            for _ in 0..<20 { try post() }
        }
        try cluster.run(milliseconds: 6_000)
        guard created.count > count / 2 else { throw Violation("ids are accepted", "\(created.count) of \(count)") }
    }
}

/// A strict `KeyWorkload` runs while each node in turn is cut off or killed.
struct StrictKeys: Scenario {
    static let name = "strict-keys"
    static let invariant =
        "For strict work, concurrency keys and the limit of an agent hold through partitions and crashes."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3, hasDisks: true, &rng)
        (options.profile, options.statesSize) = (.fast, true)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        let keys = try KeyWorkload(cluster, cluster.faults, mode: .strict)
        for node in cluster.nodes.indices {
            try keys.run(milliseconds: 5_000)
            let faultMs = 1_000 + cluster.faults.below(20_000)
            if cluster.faults.oneIn(3) {
                cluster.inject(.crash(node, downMs: faultMs))
            } else {
                cluster.cut(Cut.between([node], cluster.nodes.indices.filter { $0 != node }))
            }
            try keys.run(milliseconds: faultMs)
            cluster.heal()
        }
        try keys.settle()
    }
}
