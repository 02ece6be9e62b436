import Engine
import Gossip
import JSON
import NodeCore

/// A laptop is cut off from two servers. The servers' operator removes the laptop, and its user removes the servers.
struct RemovedByMinority: Scenario {
    static let name = "removed-by-minority"
    static let invariant = "A removal without a majority needs force, and never stops the majority."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.run(milliseconds: 10_000)
        try cluster.isolate([2])
        // The majority does not depend on having removed the laptop.
        let isMutual = cluster.faults.below(2) == 0
        if isMutual { try cluster.removeMember(2, at: 0) }
        try cluster.removeMember(0, at: 2, expecting: 409)
        try cluster.removeMember(0, at: 2, force: true)
        try cluster.removeMember(1, at: 2, force: true)
        try cluster.healAndExpect(writers: isMutual ? [0, 1] : [0, 1, 2], Self.invariant)
    }
}

/// Four nodes split into halves, and each half removes the other by force.
struct RemovedByBothHalves: Scenario {
    static let name = "removed-by-both-halves"
    static let invariant = "Two sides that have removed each other by force both accept writes after the heal."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 4, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.run(milliseconds: 10_000)
        try cluster.isolate([0, 1])
        for node in 0..<4 {
            try cluster.removeMember((node + 2) % 4, at: node, force: true)
            try cluster.run(milliseconds: 1_000)
        }
        try cluster.healAndExpect(writers: [0, 1, 2, 3], Self.invariant)
    }
}

/// Two of three nodes are down, and the operator removes them by force. They return one after the other.
struct ReturnAfterForce: Scenario {
    static let name = "return-after-force"
    static let invariant = "A forced removal holds for a node that returns alone, and ends once a majority is back."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.run(milliseconds: 10_000)
        for node in [0, 1] { cluster.crash(node) }
        try cluster.run(milliseconds: 30_000)
        for node in [0, 1] { try cluster.removeMember(node, at: 2, force: true) }
        cluster.start(0)
        try cluster.healAndExpect(writers: [2], Self.invariant)
        cluster.start(1)
        try cluster.healAndExpect(writers: [0, 1, 2], Self.invariant)
    }
}

extension Cluster {
    /// Heals the network, and checks that exactly these nodes accept writes and are on their rosters. Then restarts the
    /// running nodes, and checks the same.
    fileprivate func healAndExpect(writers: [Int], _ guarantee: String) throws(Violation) {
        heal()
        for restarts in [false, true] {
            if restarts { for node in running { try restartNow(node.index) } }
            try run(milliseconds: 40_000)
            for node in running.map(\.index) {
                try expect(
                    writers.contains(node) ? 200..<300 : 503..<504, guarantee,
                    .put("/api/context/\(AgentAction.namespace)/\("key")"), Array(#"{"value":1}"#.utf8), at: node)
            }
            for node in writers {
                let members = try response(.get("/api/cluster"), at: node).1["members"]?.array ?? []
                let voters = members.filter { $0["roster"]?.text == "voter" }.compactMap { $0["name"]?.text }.sorted()
                guard voters != writers.map({ "n\($0)" }) else { continue }
                throw Violation("all nodes agree on the roster", "node \(node) has the voters \(voters)")
            }
        }
    }
}
