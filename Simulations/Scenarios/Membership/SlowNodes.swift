import Engine
import Gossip
import JSON
import NodeCore

/// One node reads its links more slowly than its peers write, and falls ever further behind.
struct SlowNode: Scenario {
    static let name = "slow-node"
    static let invariant = "A slow node reports it, leaves its keys to the others, and returns once it has caught up."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3 + Int(rng.below(2)), &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        let slow = Int(cluster.faults.below(UInt64(cluster.nodes.count)))
        let others = cluster.nodes.indices.filter { $0 != slow }
        func statuses(_ status: String) -> [String] { cluster.nodes.indices.map { $0 == slow ? status : "ok" } }

        try cluster.writeSteadily(at: others, seconds: 3, expecting: statuses("ok"))
        cluster.network.readBytesPerMs[slow] = Cluster.steadyBytesPerMs * 3 / 4
        try cluster.writeSteadily(at: others, seconds: 8, expecting: nil)
        var successes = 0
        // Some of these keys would have the slow node as their coordinator.
        for key in 0..<24 {
            let request = Request.make(.put, "/api/context/progress/lock-\(key)", headers: ["If-None-Match": "*"])
            cluster.send(request, #"{"value":1}"#, to: cluster.nodes[others[key % others.count]]) {
                if $0.isSuccess { successes += 1 }
            }
        }
        try cluster.writeSteadily(at: others, seconds: 4, expecting: statuses("lagging"))
        guard successes == 24 else {
            throw Violation("conditional writes succeed beside a slow node", "\(successes) of 24")
        }

        cluster.network.readBytesPerMs[slow] = nil
        try cluster.writeSteadily(at: others, seconds: 15, expecting: nil)
        try cluster.writeSteadily(at: others, seconds: 3, expecting: statuses("ok"))
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 10_000)
    }
}

/// All nodes write, and all read their links too slowly.
struct AllNodesSlow: Scenario {
    static let name = "all-nodes-slow"
    static let invariant = "If all nodes are equally far behind, none steps back."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        let all = Array(cluster.nodes.indices)
        try cluster.writeSteadily(at: all, seconds: 3, expecting: all.map { _ in "ok" })
        for node in all { cluster.network.readBytesPerMs[node] = Cluster.steadyBytesPerMs * 3 / 4 }
        try cluster.writeSteadily(at: all, seconds: 10, expecting: all.map { _ in "ok" })
        cluster.network.readBytesPerMs = [:]
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 20_000)
    }
}

extension Cluster {
    /// What each writer of `writeSteadily` sends to each peer.
    fileprivate static let steadyBytesPerMs: UInt64 = 400

    /// Writes ten values a second at each writer, and checks the statuses of all nodes after each second.
    fileprivate func writeSteadily(at writers: [Int], seconds: Int, expecting wanted: [String]?) throws(Violation) {
        let body = #"{"value":"\#(String(repeating: "x", count: Int(Self.steadyBytesPerMs) * 100))"}"#
        for _ in 0..<seconds {
            for _ in 0..<10 {
                for node in writers { try submit(.put("/api/context/progress/load-\(node)"), body, at: node) }
                try run(milliseconds: 100)
            }
            guard let wanted else { continue }
            var found: [String] = []
            for node in nodes.indices { found.append(try response(.get("/health"), at: node).1["status"]?.text ?? "") }
            guard found == wanted else {
                throw Violation("only a node that is slower than its peers is lagging", "\(found) at \(now / 1_000) ms")
            }
        }
    }
}
